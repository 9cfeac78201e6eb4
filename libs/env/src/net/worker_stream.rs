//! A socket for a task that changes its worker.

use super::Stream;
use crate::workers::LastWorker;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A [`Stream`] that is watched by the worker that polls it. One task must do all reads and writes.
#[derive(Debug)]
pub struct WorkerStream {
    stream: Stream,
    worker: LastWorker,
}

impl From<Stream> for WorkerStream {
    fn from(stream: Stream) -> Self {
        Self { stream, worker: LastWorker::default() }
    }
}

impl WorkerStream {
    fn here(self: Pin<&mut Self>) -> io::Result<Pin<&mut Stream>> {
        let Self { stream, worker } = self.get_mut();
        if worker.has_changed() {
            stream.register_here()?;
        }
        Ok(Pin::new(stream))
    }
}

impl AsyncRead for WorkerStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_read(context, into)
    }
}

impl AsyncWrite for WorkerStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        self.here()?.poll_write(context, from)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.here()?.poll_write_vectored(context, from)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_shutdown(context)
    }
}
