//! A split virtqueue (virtio 1.1, section 2.6). The guest puts the heads of its requests into one ring,
//! and finds those that are done in
//! the other.

use super::memory::{Outside, Ram};
use std::sync::atomic::{Ordering, fence};

const HAS_NEXT: u16 = 1;
const IS_FOR_DEVICE_TO_WRITE: u16 = 2;
const IS_TABLE: u16 = 4;
const DESCRIPTOR_BYTES: u64 = 16;
/// Pieces of one request; a guest is told of fewer.
const PIECES_MAX: usize = 1024;

/// Some bytes of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub guest: u64,
    pub bytes: u32,
}

/// A request: where it says what it wants, and where the answer goes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Chain {
    pub head: u16,
    pub asked: Vec<Piece>,
    pub answer: Vec<Piece>,
}

/// Where its parts lie in the guest. Nobody has checked that they are there.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub descriptors: u64,
    pub available: u64,
    pub used: u64,
}

pub(super) struct Queue {
    place: Place,
    size: u16,
    /// Both sides say by a number at which entry they want to be told next.
    by_index: bool,
    pub next_available: u16,
    pub next_used: u16,
    /// `next_used` when the guest was told last.
    reported: u16,
}

/// An address behind another: whatever a guest names, it is looked up.
fn behind(address: u64, bytes: u64) -> u64 {
    address.wrapping_add(bytes)
}

impl Queue {
    /// It goes on at `next_available`. What is done stands in the guest.
    pub(super) fn new(
        ram: &Ram,
        place: Place,
        size: u16,
        by_index: bool,
        next_available: u16,
    ) -> Result<Self, Outside> {
        if !size.is_power_of_two() {
            return Err(Outside);
        }
        let next_used = ram.load(behind(place.used, 2))?;
        Ok(Self { place, size, by_index, next_available, next_used, reported: next_used })
    }

    /// The head of the next request.
    pub(super) fn take(&mut self, ram: &Ram) -> Result<Option<u16>, Outside> {
        let waiting = ram.load(behind(self.place.available, 2))?.wrapping_sub(self.next_available);
        if waiting == 0 {
            return Ok(None);
        }
        if waiting > self.size {
            return Err(Outside);
        }
        let head = ram.load(behind(self.place.available, 4 + 2 * u64::from(self.next_available % self.size)))?;
        self.next_available = self.next_available.wrapping_add(1);
        Ok(Some(head))
    }

    /// All pieces of a request.
    pub(super) fn chain(&self, ram: &Ram, head: u16) -> Result<Chain, Outside> {
        let mut chain = Chain { head, ..Chain::default() };
        let (mut table, mut entries, mut at) = (self.place.descriptors, u32::from(self.size), head);
        let mut is_in_table = false;
        for _ in 0..=PIECES_MAX {
            if u32::from(at) >= entries {
                return Err(Outside);
            }
            let mut bytes = [0; DESCRIPTOR_BYTES as usize];
            ram.read(behind(table, DESCRIPTOR_BYTES * u64::from(at)), &mut bytes)?;
            let [address @ .., l0, l1, l2, l3, f0, f1, n0, n1] = bytes;
            let piece = Piece { guest: u64::from_le_bytes(address), bytes: u32::from_le_bytes([l0, l1, l2, l3]) };
            let (flags, next) = (u16::from_le_bytes([f0, f1]), u16::from_le_bytes([n0, n1]));
            if flags & IS_TABLE != 0 {
                if is_in_table {
                    return Err(Outside);
                }
                (is_in_table, table, entries, at) = (true, piece.guest, piece.bytes / DESCRIPTOR_BYTES as u32, 0);
                continue;
            }
            match flags & IS_FOR_DEVICE_TO_WRITE != 0 {
                true => chain.answer.push(piece),
                // What the guest says comes first.
                false if !chain.answer.is_empty() => return Err(Outside),
                false => chain.asked.push(piece),
            }
            if flags & HAS_NEXT == 0 {
                return Ok(chain);
            }
            at = next;
        }
        Err(Outside)
    }

    /// A request is done; `written`: bytes of its answer.
    pub(super) fn give_back(&mut self, ram: &Ram, head: u16, written: u32) -> Result<(), Outside> {
        let entry = [u32::from(head).to_le_bytes(), written.to_le_bytes()].concat();
        ram.write(behind(self.place.used, 4 + 8 * u64::from(self.next_used % self.size)), &entry)?;
        self.next_used = self.next_used.wrapping_add(1);
        ram.store(behind(self.place.used, 2), self.next_used)
    }

    /// Whether the guest wants to be told now of what is done.
    pub(super) fn wants_notification(&mut self, ram: &Ram) -> Result<bool, Outside> {
        fence(Ordering::SeqCst);
        if !self.by_index {
            return Ok(ram.load(self.place.available)? & 1 == 0);
        }
        let wanted = ram.load(behind(self.place.available, 4 + 2 * u64::from(self.size)))?;
        let (now, before) = (self.next_used, std::mem::replace(&mut self.reported, self.next_used));
        Ok(now.wrapping_sub(wanted).wrapping_sub(1) < now.wrapping_sub(before))
    }

    /// Asks to be told of the next request, or not to be. `true`: there is one already.
    pub(super) fn request_notification(&mut self, ram: &Ram, is_wanted: bool) -> Result<bool, Outside> {
        match self.by_index {
            true if is_wanted => {
                ram.store(behind(self.place.used, 4 + 8 * u64::from(self.size)), self.next_available)?;
            }
            true => {}
            false => ram.store(self.place.used, u16::from(!is_wanted))?,
        }
        // The guest looks at it behind its own entry: one of the two sees the other.
        fence(Ordering::SeqCst);
        Ok(ram.load(behind(self.place.available, 2))? != self.next_available)
    }
}
