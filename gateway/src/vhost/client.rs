//! The other end, for tests and measurements: what QEMU and a guest's driver do with a virtio disk, without a guest.

use std::future::poll_fn;
use std::io;
use std::path::Path;
use std::sync::atomic::{Ordering, fence};
use xsan_env::Stream;
use xsan_env::shared::{Event, SharedFile, SharedMemory, Signal};

/// Requests at a time.
pub const SLOTS: u16 = 64;
/// Longest read or write.
pub const DATA_BYTES_MAX: usize = 256 << 10;

/// Each request has three descriptors: header, data, status.
const QUEUE: u16 = 256;
const AVAILABLE: usize = 0x2000;
const USED: usize = 0x3000;
const HEADERS: usize = 0x4000;
const DATA: usize = 0x10000;
const MEMORY: usize = DATA + SLOTS as usize * DATA_BYTES_MAX;
/// Bytes of a header, and of the status behind it.
const HEADER: usize = 32;
/// Where QEMU has the guest's memory.
const USER: u64 = 1 << 40;

/// A guest's memory, with its requests. It outlives the connection.
pub struct Guest {
    file: SharedFile,
    memory: SharedMemory,
    under_way: Option<(Vec<u8>, SharedFile)>,
    available: u16,
    used: u16,
}

/// A disk that it uses.
pub struct VirtioDisk {
    guest: Guest,
    stream: Stream,
    kick: Signal,
    call: Event,
    /// Bytes.
    pub size: u64,
}

fn message(code: u32, payload: &[u8]) -> Vec<u8> {
    [&code.to_ne_bytes(), &1_u32.to_ne_bytes(), &(payload.len() as u32).to_ne_bytes(), payload].concat()
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

fn halves(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

async fn send_message(stream: &Stream, code: u32, payload: &[u8], file: Option<&SharedFile>) -> io::Result<()> {
    stream.writable().await?;
    stream.write_with_file(&message(code, payload), file)
}

async fn ask(stream: &Stream, code: u32, payload: &[u8]) -> io::Result<(Vec<u8>, Vec<SharedFile>)> {
    send_message(stream, code, payload, None).await?;
    let (mut answer, mut files) = (vec![0; 12], Vec::new());
    let mut have = 0;
    while have < answer.len() {
        let read = poll_fn(|context| stream.poll_read_with_files(context, &mut answer[have..], &mut files)).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        have += read;
        if have == 12 {
            let length = u32::from_ne_bytes([answer[8], answer[9], answer[10], answer[11]]);
            answer.resize(12 + length as usize, 0);
        }
    }
    Ok((answer.split_off(12), files))
}

impl Guest {
    /// With memory of its own.
    ///
    /// # Errors
    /// Those of the operating system.
    pub fn new() -> io::Result<Self> {
        let file = SharedFile::memory(c"guest", MEMORY as u64)?;
        let memory = file.try_clone()?.map(0, MEMORY as u64)?;
        Ok(Self { file, memory, under_way: None, available: 0, used: 0 })
    }

    /// Connects to the socket of a volume. What was not answered over the connection before is answered over this one.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn connect(mut self, socket: &Path) -> io::Result<VirtioDisk> {
        let stream = Stream::connect_unix(socket).await?;
        let (features, _) = ask(&stream, 1, &[]).await?;
        send_message(&stream, 2, &features, None).await?;
        let (protocol, _) = ask(&stream, 15, &[]).await?;
        send_message(&stream, 16, &protocol, None).await?;
        let (config, _) = ask(&stream, 24, &[halves(&[0, 60, 0]), vec![0; 60]].concat()).await?;
        let sectors = config[12..20].iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        if self.under_way.is_none() {
            let queues = [words(&[0, 0]), [1, QUEUE].iter().flat_map(|half| half.to_ne_bytes()).collect(), vec![0; 4]];
            let (reported, mut files) = ask(&stream, 31, &queues.concat()).await?;
            self.under_way = files.pop().map(|file| (reported, file));
        }
        if let Some((reported, file)) = &self.under_way {
            send_message(&stream, 32, reported, Some(file)).await?;
        }
        send_message(&stream, 5, &[halves(&[1, 0]), words(&[0, MEMORY as u64, USER, 0])].concat(), Some(&self.file))
            .await?;
        send_message(&stream, 8, &halves(&[0, QUEUE.into()]), None).await?;
        send_message(&stream, 10, &halves(&[0, self.used.into()]), None).await?;
        let places = words(&[USER, USER + USED as u64, USER + AVAILABLE as u64, 0]);
        send_message(&stream, 9, &[halves(&[0, 0]), places].concat(), None).await?;
        let (kick, call) = (SharedFile::event()?, SharedFile::event()?);
        send_message(&stream, 13, &words(&[0]), Some(&call)).await?;
        send_message(&stream, 12, &words(&[0]), Some(&kick)).await?;
        send_message(&stream, 18, &halves(&[0, 1]), None).await?;
        Ok(VirtioDisk { guest: self, stream, kick: Signal::new(kick)?, call: Event::new(call)?, size: sectors * 512 })
    }

    fn set<const N: usize>(&self, at: usize, value: [u8; N]) {
        self.memory.write(at, &value).expect("within its memory");
    }

    fn get<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        self.memory.read(at, &mut bytes).expect("within its memory");
        bytes
    }

    fn number(&self, at: usize) -> u16 {
        self.memory.load(at).expect("within its memory")
    }
}

impl VirtioDisk {
    /// The connection ends. The guest has its memory, and what is under way.
    pub fn disconnect(self) -> Guest {
        self.stream.cut();
        self.guest
    }

    /// Stops the queue, as QEMU does when its guest is paused. Answers how many requests the disk has ever taken from it.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn stop(&mut self) -> io::Result<u16> {
        send_message(&self.stream, 18, &halves(&[0, 0]), None).await?;
        let (answer, _) = ask(&self.stream, 11, &halves(&[0, 0])).await?;
        Ok(u16::from_ne_bytes([answer[4], answer[5]]))
    }

    /// Begins a request: 0 reads, 1 writes, 4 flushes.
    pub fn begin(&mut self, slot: u16, kind: u32, offset: u64, length: usize, data: &[u8]) {
        let guest = &mut self.guest;
        let (header, place) = (HEADERS + HEADER * usize::from(slot), DATA + DATA_BYTES_MAX * usize::from(slot));
        guest.set(header, kind.to_le_bytes());
        guest.set(header + 8, (offset / 512).to_le_bytes());
        guest.set(header + 16, [0xff]);
        guest.memory.write(place, data).expect("within its memory");
        let pieces = [(header, 16, 0), (place, length, if kind == 0 { 2 } else { 0 }), (header + 16, 1, 2_u16)];
        let pieces: Vec<_> = pieces.into_iter().filter(|(_, length, _)| *length > 0).collect();
        for (at, (address, length, flags)) in pieces.iter().enumerate() {
            let (descriptor, is_last) = (3 * slot + at as u16, at + 1 == pieces.len());
            let entry = 16 * usize::from(descriptor);
            guest.set(entry, (*address as u64).to_le_bytes());
            guest.set(entry + 8, (*length as u32).to_le_bytes());
            guest.set(entry + 12, (flags | u16::from(!is_last)).to_le_bytes());
            guest.set(entry + 14, (descriptor + 1).to_le_bytes());
        }
        guest.set(AVAILABLE + 4 + 2 * usize::from(guest.available % QUEUE), (3 * slot).to_le_bytes());
        fence(Ordering::SeqCst);
        let before = guest.available;
        guest.available = before.wrapping_add(1);
        guest.memory.store(AVAILABLE + 2, guest.available).expect("within its memory");
        fence(Ordering::SeqCst);
        // The device says at which entry it wants to be woken.
        let wanted = guest.number(USED + 4 + 8 * usize::from(QUEUE));
        if wanted == before {
            self.kick.notify();
        }
    }

    /// Waits for any request. Answers its slot, and whether it was done.
    ///
    /// # Errors
    /// Those of the connection.
    pub async fn answered(&mut self) -> io::Result<(u16, bool)> {
        loop {
            let used = self.guest.number(USED + 2);
            if used != self.guest.used {
                fence(Ordering::SeqCst);
                let head = u32::from_le_bytes(self.guest.get(USED + 4 + 8 * usize::from(self.guest.used % QUEUE)));
                let slot = head as u16 / 3;
                self.guest.used = self.guest.used.wrapping_add(1);
                let [status] = self.guest.get(HEADERS + HEADER * usize::from(slot) + 16);
                return Ok((slot, status == 0));
            }
            self.guest.set(AVAILABLE + 4 + 2 * usize::from(QUEUE), self.guest.used.to_le_bytes());
            fence(Ordering::SeqCst);
            if self.guest.number(USED + 2) == self.guest.used {
                poll_fn(|context| self.call.poll_happened(context)).await?;
            }
        }
    }

    /// What a read has brought.
    pub fn data(&self, slot: u16, length: usize) -> Vec<u8> {
        let mut data = vec![0; length];
        let place = DATA + DATA_BYTES_MAX * usize::from(slot);
        self.guest.memory.read(place, &mut data).expect("within its memory");
        data
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests make their own runtime")]
    use super::*;
    use crate::memory_export::{MemoryExport, MemoryExports};
    use crate::{Export, Limits, Server};
    use std::sync::Arc;
    use std::time::Duration;
    use xsan_env::net::{Listener, UnixOptions};
    use xsan_env::{BufPool, OsRuntime};

    /// A connected disk, and what keeps its server running.
    async fn served_disk() -> (VirtioDisk, impl Sized) {
        let (env, pool, dir) = (OsRuntime::current(), BufPool::new(0, 0), tempfile::tempdir().expect("a directory"));
        let export: Arc<dyn Export> = Arc::new(MemoryExport::new("v", 1 << 20, true, pool.clone()));
        let server = Server::new(env, pool, Arc::new(MemoryExports::new([export])), Limits::default());
        let socket = dir.path().join("virtio");
        let listening =
            server.listen_for_virtio(Listener::unix(&socket, &UnixOptions::default()).await.expect("a socket"));
        let disk = Guest::new().expect("memory").connect(&socket).await.expect("a connection");
        (disk, (listening, server, dir))
    }

    #[tokio::test]
    async fn a_guest_has_hundreds_of_memory_regions_and_its_disk_works_while_one_is_replaced() {
        let (mut disk, _server) = served_disk().await;
        let number = |(answer, _): (Vec<u8>, _)| u64::from_ne_bytes(answer.try_into().expect("a word"));
        assert_ne!(number(ask(&disk.stream, 15, &[]).await.expect("features")) & 1 << 15, 0);
        let slots = number(ask(&disk.stream, 36, &[]).await.expect("the limit"));
        assert_eq!(slots, 256);
        let dimm = SharedFile::memory(c"dimm", 4096).expect("memory");
        for slot in 1..slots {
            let region = words(&[0, slot << 32, 4096, USER + (slot << 32), 0]);
            send_message(&disk.stream, 37, &region, Some(&dimm)).await.expect("sent");
            ask(&disk.stream, 1, &[]).await.expect("it was accepted");
        }
        let (main, file) = (words(&[0, 0, MEMORY as u64, USER, 0]), disk.guest.file.try_clone().expect("a copy"));
        for (code, file) in [(38, None), (37, Some(&file))] {
            send_message(&disk.stream, code, &main, file).await.expect("sent");
            ask(&disk.stream, 1, &[]).await.expect("it was accepted");
            disk.begin(0, 1, 0, 4096, &[7; 4096]);
            let answered = OsRuntime::current().timeout(Duration::from_secs(30), disk.answered()).await;
            assert_eq!(answered.expect("in time").expect("an answer"), (0, true));
        }
        send_message(&disk.stream, 37, &words(&[0, 1 << 50, 4096, 0, 0]), Some(&dimm)).await.expect("sent");
        assert!(ask(&disk.stream, 1, &[]).await.is_err(), "one region too many");
    }

    #[tokio::test]
    async fn a_new_connection_repeats_the_interrupt_and_offers_no_cache_mode() {
        let (env, (disk, _server)) = (OsRuntime::current(), served_disk().await);
        let interrupt = poll_fn(|context| disk.call.poll_happened(context));
        assert!(env.timeout(Duration::from_secs(30), interrupt).await.is_some(), "no interrupt");
        let (features, _) = ask(&disk.stream, 1, &[]).await.expect("features");
        assert_eq!(u64::from_ne_bytes(features.try_into().expect("a word")) & 1 << 11, 0);
    }
}
