//! What is under way, in memory that QEMU keeps for the next process: that one does it again,
//! and nothing twice that was answered.
//! Laid out as the vhost-user specification says ("Inflight I/O tracking").

use super::message::Tracking;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use xsan_env::shared::{SharedFile, SharedMemory};

const VERSION: u16 = 1;
/// Of a queue: features, version, entries, the last one that was answered, and how many were.
const HEAD_BYTES: usize = 16;
/// Of a request: whether it is under way, the one that was answered before, its number.
const ENTRY_BYTES: usize = 16;

fn queue_bytes(size: u16) -> usize {
    HEAD_BYTES + ENTRY_BYTES * usize::from(size)
}

/// The memory of all queues.
#[derive(Clone)]
pub(super) struct Kept(Arc<SharedMemory>, u16);

impl Kept {
    /// New memory, for QEMU to keep. So much takes none before it is used.
    pub(super) fn make(asked: Tracking) -> io::Result<(Tracking, SharedFile)> {
        let bytes = queue_bytes(asked.queue_size) as u64 * u64::from(asked.queues.max(1));
        Ok((Tracking { bytes, offset: 0, ..asked }, SharedFile::memory(c"xsan requests", bytes)?))
    }

    /// What QEMU has kept.
    pub(super) fn open(reported: Tracking, file: SharedFile) -> io::Result<Self> {
        let needed = queue_bytes(reported.queue_size) as u64 * u64::from(reported.queues);
        if reported.bytes < needed {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the inflight region is too small"));
        }
        Ok(Self(Arc::new(file.map(reported.offset, needed)?), reported.queue_size))
    }

    /// A queue of `size` entries that has answered `used` requests so far, and those that were under way, oldest first. `None`:
    /// it has no place here.
    pub(super) fn queue(&self, index: usize, size: u16, used: u16) -> Option<(Tracked, Vec<u16>)> {
        let at = queue_bytes(self.1) * index;
        if size == 0 || size > self.1 || at + queue_bytes(self.1) > self.0.bytes() {
            return None;
        }
        let mut queue = Tracked { kept: self.clone(), at, size, next: 0 };
        let under_way = queue.recover(used);
        Some((queue, under_way))
    }
}

/// One queue of it.
pub(super) struct Tracked {
    kept: Kept,
    at: usize,
    size: u16,
    /// Number of the next request.
    next: u64,
}

impl Tracked {
    fn get<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        self.kept.0.read(self.at + at, &mut bytes).expect("within the queue");
        bytes
    }

    fn number(&self, at: usize) -> u16 {
        u16::from_ne_bytes(self.get(at))
    }

    fn set<const N: usize>(&self, at: usize, value: [u8; N]) {
        self.kept.0.write(self.at + at, &value).expect("within the queue");
    }

    fn entry(&self, head: u16) -> usize {
        HEAD_BYTES + ENTRY_BYTES * usize::from(head % self.size)
    }

    fn recover(&mut self, used: u16) -> Vec<u16> {
        if self.number(8) != VERSION {
            self.set(10, self.size.to_ne_bytes());
            self.set(14, used.to_ne_bytes());
            self.set(8, VERSION.to_ne_bytes());
            return Vec::new();
        }
        if self.number(14) != used {
            // It was answered, and the process ended before it noted that. (One is noted at a time.)
            self.set(self.entry(self.number(12)), [0]);
            self.set(14, used.to_ne_bytes());
        }
        let under_way = (0..self.size).filter(|&head| self.get(self.entry(head)) == [1]);
        let mut under_way: Vec<(u64, u16)> =
            under_way.map(|head| (u64::from_ne_bytes(self.get(self.entry(head) + 8)), head)).collect();
        under_way.sort_unstable();
        self.next = under_way.last().map_or(0, |(number, _)| number.wrapping_add(1));
        under_way.into_iter().map(|(_, head)| head).collect()
    }

    /// A request begins.
    pub(super) fn begin(&mut self, head: u16) {
        self.set(self.entry(head) + 8, self.next.to_ne_bytes());
        self.next = self.next.wrapping_add(1);
        fence(Ordering::SeqCst);
        self.set(self.entry(head), [1]);
    }

    /// It is about to be answered.
    pub(super) fn answers(&self, head: u16) {
        self.set(self.entry(head) + 6, self.get::<2>(12));
        self.set(12, head.to_ne_bytes());
        fence(Ordering::SeqCst);
    }

    /// It was answered, as the last of `used`.
    pub(super) fn answered(&self, head: u16, used: u16) {
        fence(Ordering::SeqCst);
        self.set(self.entry(head), [0]);
        fence(Ordering::SeqCst);
        self.set(14, used.to_ne_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_does_again_what_was_not_answered_in_the_same_order() {
        let asked = Tracking { bytes: 0, offset: 0, queues: 2, queue_size: 8 };
        let (reported, file) = Kept::make(asked).expect("memory");
        let open = || Kept::open(reported, file.try_clone().expect("a copy")).expect("as it was made");
        let (mut first, none) = open().queue(1, 8, 0).expect("there");
        assert!(none.is_empty());
        [5, 2, 7, 1].into_iter().for_each(|head| first.begin(head));
        first.answers(2);
        first.answered(2, 1);
        // The guest has its answer, and nobody noted that.
        first.answers(7);
        drop(first);
        let (mut second, under_way) = open().queue(1, 8, 2).expect("there");
        assert_eq!(under_way, [5, 1]);
        second.begin(5);
        assert_eq!(open().queue(1, 8, 2).expect("there").1, [1, 5], "it has begun again, behind the other");
        assert!(open().queue(0, 8, 0).expect("there").1.is_empty(), "another queue");
        assert!(open().queue(2, 8, 0).is_none());
    }

    #[test]
    fn whatever_number_is_kept_requests_go_on() {
        let (reported, file) = Kept::make(Tracking { bytes: 0, offset: 0, queues: 1, queue_size: 8 }).expect("memory");
        let kept = Kept::open(reported, file).expect("as it was made");
        kept.queue(0, 8, 0).expect("there").0.begin(3);
        kept.0.write(HEAD_BYTES + 3 * ENTRY_BYTES + 8, &u64::MAX.to_ne_bytes()).expect("written");
        let (mut queue, under_way) = kept.queue(0, 8, 0).expect("there");
        assert_eq!(under_way, [3]);
        queue.begin(3);
    }

    #[test]
    fn memory_that_is_too_short_is_refused() {
        let (reported, file) = Kept::make(Tracking { bytes: 0, offset: 0, queues: 1, queue_size: 8 }).expect("memory");
        assert!(Kept::open(Tracking { queue_size: 16, ..reported }, file).is_err());
    }
}
