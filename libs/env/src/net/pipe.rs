//! A connected pair of byte streams in memory, with the readiness calls sockets have. Bound: the capacity per direction.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One end of a memory stream.
pub struct Pipe {
    incoming: Arc<Mutex<Direction>>,
    outgoing: Arc<Mutex<Direction>>,
}

#[derive(Default)]
struct Direction {
    bytes: VecDeque<u8>,
    capacity: usize,
    /// The writer will write no more.
    ended: bool,
    /// The reader is gone: writes fail.
    refused: bool,
    discards_on_close: bool,
    waiting: Vec<Waker>,
}

impl Direction {
    fn wait(&mut self, context: &Context<'_>) {
        if !self.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            self.waiting.push(context.waker().clone());
        }
    }

    fn wake(&mut self) {
        self.waiting.drain(..).for_each(Waker::wake);
    }

    fn is_readable(&self) -> bool {
        !self.bytes.is_empty() || self.ended || self.refused
    }

    fn is_writable(&self) -> bool {
        self.bytes.len() < self.capacity || self.ended || self.refused
    }
}

impl Pipe {
    pub(super) fn pair(capacity: usize) -> (Self, Self) {
        let [one, other] =
            [(); 2].map(|()| Arc::new(Mutex::new(Direction { capacity: capacity.max(1), ..Direction::default() })));
        (Self { incoming: Arc::clone(&one), outgoing: Arc::clone(&other) }, Self { incoming: other, outgoing: one })
    }

    pub(super) fn try_read(&self, into: &mut [u8]) -> io::Result<usize> {
        let mut direction = self.incoming.lock();
        if direction.refused {
            return Ok(0);
        }
        if direction.bytes.is_empty() {
            return if direction.ended { Ok(0) } else { Err(io::ErrorKind::WouldBlock.into()) };
        }
        let mut count = 0;
        while count < into.len() && !direction.bytes.is_empty() {
            count += direction.bytes.read(&mut into[count..])?;
        }
        direction.wake();
        Ok(count)
    }

    pub(super) fn try_write(&self, from: &[u8]) -> io::Result<usize> {
        let mut direction = self.outgoing.lock();
        if direction.refused || direction.ended {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let count = from.len().min(direction.capacity - direction.bytes.len().min(direction.capacity));
        if count == 0 && !from.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        direction.bytes.extend(&from[..count]);
        direction.wake();
        Ok(count)
    }

    fn try_write_vectored(&self, from: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut total = 0;
        for piece in from.iter().filter(|piece| !piece.is_empty()) {
            match self.try_write(piece) {
                Ok(count) if count == piece.len() => total += count,
                Ok(count) => return Ok(total + count),
                Err(_) if total > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(total)
    }

    fn poll_ready(
        direction: &Mutex<Direction>,
        context: &Context<'_>,
        is_ready: impl Fn(&Direction) -> bool,
    ) -> Poll<io::Result<()>> {
        let mut direction = direction.lock();
        if is_ready(&direction) {
            return Poll::Ready(Ok(()));
        }
        direction.wait(context);
        Poll::Pending
    }

    pub(super) async fn readable(&self) -> io::Result<()> {
        poll_fn(|context| Self::poll_ready(&self.incoming, context, Direction::is_readable)).await
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        poll_fn(|context| Self::poll_ready(&self.outgoing, context, Direction::is_writable)).await
    }

    pub(super) fn finish_writing(&self) {
        let mut direction = self.outgoing.lock();
        direction.ended = true;
        direction.wake();
    }

    pub(super) fn discard_on_close(&self) {
        self.outgoing.lock().discards_on_close = true;
    }

    /// Whether the other end has closed after [`Stream::discard_on_close`](super::Stream::discard_on_close). A simulated
    /// network then stops retransmitting its bytes.
    pub fn is_discarded(&self) -> bool {
        let direction = self.incoming.lock();
        direction.ended && direction.discards_on_close
    }

    pub(super) fn cut(&self) {
        self.finish_writing();
        let mut direction = self.incoming.lock();
        direction.refused = true;
        direction.wake();
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.cut();
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(Self::poll_ready(&self.incoming, context, Direction::is_readable))?;
        Poll::Ready(self.try_read(into.initialize_unfilled()).map(|count| into.advance(count)))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(from)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(Self::poll_ready(&self.outgoing, context, Direction::is_writable))?;
        Poll::Ready(self.try_write_vectored(from))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish_writing();
        Poll::Ready(Ok(()))
    }
}
