//! Files that travel over a unix socket beside its bytes.

use super::Stream;
use crate::descriptors::Purpose;
use crate::shared::SharedFile;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Files that come with one message at most; the kernel closes others.
const FILES_MAX: usize = 16;

/// Room for their numbers, as the kernel aligns it.
#[repr(align(8))]
struct Control([u8; 128]);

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
            match stream.try_io(Interest::READABLE, || receive(stream.as_raw_fd(), into, files)) {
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
        let sent = stream.try_io(Interest::WRITABLE, || send(stream.as_raw_fd(), from, file))?;
        if sent == from.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

fn message(part: &mut libc::iovec, control: &mut Control, control_bytes: usize) -> libc::msghdr {
    // SAFETY: a structure of integers and pointers; zeroes are valid.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = part;
    message.msg_iovlen = 1;
    if control_bytes > 0 {
        message.msg_control = control.0.as_mut_ptr().cast();
        message.msg_controllen = control_bytes;
    }
    message
}

fn receive(socket: RawFd, into: &mut [u8], files: &mut Vec<SharedFile>) -> io::Result<usize> {
    let mut control = Control([0; 128]);
    // SAFETY: computes a length.
    let room = unsafe { libc::CMSG_SPACE((FILES_MAX * size_of::<RawFd>()) as u32) } as usize;
    let mut part = libc::iovec { iov_base: into.as_mut_ptr().cast(), iov_len: into.len() };
    let mut message = message(&mut part, &mut control, room);
    // SAFETY: the message points to memory that lives during the call.
    let count = unsafe { libc::recvmsg(socket, &raw mut message, libc::MSG_CMSG_CLOEXEC) };
    if count < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has written a list of headers within `msg_controllen`; descriptors in it are new, and owned by nobody else.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(&raw const message);
        while let Some(found) = header.as_ref() {
            if (found.cmsg_level, found.cmsg_type) == (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
                let bytes = found.cmsg_len - libc::CMSG_LEN(0) as usize;
                let data = libc::CMSG_DATA(header).cast::<RawFd>();
                files.extend(
                    (0..bytes / size_of::<RawFd>())
                        .map(|at| SharedFile(File::from_raw_fd(data.add(at).read_unaligned()))),
                );
            }
            header = libc::CMSG_NXTHDR(&raw const message, header);
        }
    }
    // Without one of its event files a guest would wait forever.
    if message.msg_flags & libc::MSG_CTRUNC != 0 {
        return Err(io::Error::other("cannot receive all files of a message: too many open files"));
    }
    files.iter().try_for_each(|file| Purpose::ConnectedClient.check(file.0.as_raw_fd()))?;
    Ok(count as usize)
}

fn send(socket: RawFd, from: &[u8], file: Option<&SharedFile>) -> io::Result<usize> {
    let mut control = Control([0; 128]);
    // SAFETY: computes a length.
    let room = file.map_or(0, |_| unsafe { libc::CMSG_SPACE(size_of::<RawFd>() as u32) } as usize);
    let mut part = libc::iovec { iov_base: from.as_ptr().cast_mut().cast(), iov_len: from.len() };
    let message = message(&mut part, &mut control, room);
    if let Some(file) = file {
        // SAFETY: `control` has room for one header with one descriptor.
        unsafe {
            let header = libc::CMSG_FIRSTHDR(&raw const message);
            (*header).cmsg_level = libc::SOL_SOCKET;
            (*header).cmsg_type = libc::SCM_RIGHTS;
            (*header).cmsg_len = libc::CMSG_LEN(size_of::<RawFd>() as u32) as usize;
            libc::CMSG_DATA(header).cast::<RawFd>().write_unaligned(file.0.as_raw_fd());
        }
    }
    // SAFETY: the message points to memory that lives during the call; the kernel only reads it.
    let count = unsafe { libc::sendmsg(socket, &raw const message, libc::MSG_NOSIGNAL) };
    if count < 0 { Err(io::Error::last_os_error()) } else { Ok(count as usize) }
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
