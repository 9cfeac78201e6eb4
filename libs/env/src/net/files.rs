//! Files that travel over a unix socket beside its bytes.

use super::Stream;
use crate::descriptors::Purpose;
use crate::shared::SharedFile;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags,
};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Files that come with one message at most; the kernel closes others.
const FILES_MAX: usize = 16;

impl Stream {
    /// Reads what is there, and takes the files that came with it. 0 is the end.
    ///
    /// # Errors
    /// `Unsupported`: not a unix socket; those of the connection.
    pub fn poll_read_with_files(
        &self,
        context: &mut Context<'_>,
        into: &mut [u8],
        files: &mut Vec<SharedFile>,
    ) -> Poll<io::Result<usize>> {
        let Self::Unix(stream) = self else { return Poll::Ready(Err(io::ErrorKind::Unsupported.into())) };
        loop {
            ready!(stream.poll_read_ready(context))?;
            match stream.try_io(Interest::READABLE, || receive(stream, into, files)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return Poll::Ready(result),
            }
        }
    }

    /// A unix socket that another process has sent.
    ///
    /// # Errors
    /// It is none.
    pub fn from_file(SharedFile(file): SharedFile) -> io::Result<Self> {
        let stream = std::os::unix::net::UnixStream::from(OwnedFd::from(file));
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream).map(Self::Unix)
    }

    /// Writes a short message, maybe with a file.
    ///
    /// # Errors
    /// `WouldBlock`: the peer does not read; `Unsupported`: not a unix socket; those of the connection.
    pub fn write_with_file(&self, from: &[u8], file: Option<&SharedFile>) -> io::Result<()> {
        let Self::Unix(stream) = self else { return Err(io::ErrorKind::Unsupported.into()) };
        // Not through the runtime, which does not know yet that a newly registered socket is writable.
        let sent = send(stream, from, file)?;
        if sent == from.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

fn receive(socket: &UnixStream, into: &mut [u8], files: &mut Vec<SharedFile>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(into)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(descriptors) = message {
            files.extend(descriptors.map(|descriptor| SharedFile(descriptor.into())));
        }
    }
    // Without one of its event files a guest would wait forever.
    if received.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("cannot receive all files of a message: too many open files"));
    }
    files.iter().try_for_each(|file| Purpose::ConnectedClient.check(file.0.as_raw_fd()))?;
    Ok(received.bytes)
}

fn send(socket: &UnixStream, from: &[u8], file: Option<&SharedFile>) -> io::Result<usize> {
    let descriptor = file.map(|file| file.0.as_fd());
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if descriptor.is_some() {
        control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
    }
    Ok(rustix::net::sendmsg(socket, &[IoSlice::new(from)], &mut control, SendFlags::NOSIGNAL)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use std::io::Read;

    #[tokio::test]
    async fn a_file_arrives_with_the_bytes_that_it_was_sent_with() {
        let (one, other) = UnixStream::pair().expect("a pair");
        let (one, other) = (Stream::Unix(one), Stream::Unix(other));
        let file = SharedFile::memory(c"test", 4).expect("a file");
        std::os::unix::fs::FileExt::write_all_at(&file.0, b"here", 0).expect("written");
        one.writable().await.expect("room");
        one.write_with_file(b"first", None).expect("sent");
        one.write_with_file(b"second", Some(&file)).expect("sent");
        let (mut bytes, mut files) = ([0; 5], Vec::new());
        let read = poll_fn(|context| other.poll_read_with_files(context, &mut bytes, &mut files)).await;
        assert_eq!((read.expect("read"), files.len()), (5, 0));
        let mut bytes = [0; 16];
        let read = poll_fn(|context| other.poll_read_with_files(context, &mut bytes, &mut files)).await;
        assert_eq!((read.expect("read"), files.len()), (6, 1));
        let mut text = String::new();
        files.remove(0).0.read_to_string(&mut text).expect("readable");
        assert_eq!(text, "here");
    }
}
