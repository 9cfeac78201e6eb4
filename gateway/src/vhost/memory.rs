//! A guest's memory, as its QEMU shares it. The guest may change it at any moment, so whatever is read of it is copied first.

use super::message::Region;
use xsan_env::shared::{SharedFile, SharedMemory};

/// Why a request cannot be followed: an address that the guest does not have.
#[derive(Debug)]
pub(super) struct Outside;

/// All of it.
#[derive(Default)]
pub(super) struct Ram(Vec<(Region, SharedMemory)>);

impl Ram {
    /// Maps what QEMU has sent.
    ///
    /// # Errors
    /// For people.
    pub(super) fn new(regions: Vec<Region>, files: Vec<SharedFile>) -> Result<Self, String> {
        if regions.len() != files.len() {
            return Err(format!("received {} memory regions but {} file descriptors", regions.len(), files.len()));
        }
        let map = |(region, file): (Region, SharedFile)| {
            if !file.cannot_shrink() {
                return Err(
                    "guest memory is in a file that can shrink; add `<source type='memfd'/>` to `<memoryBacking>`"
                        .to_owned(),
                );
            }
            let mapped = file.map(region.offset, region.bytes);
            Ok((region, mapped.map_err(|error| format!("cannot map guest memory: {error}"))?))
        };
        regions.into_iter().zip(files).map(map).collect::<Result<_, _>>().map(Self)
    }

    /// The address in the guest of what QEMU knows by one of its own.
    pub(super) fn guest_address(&self, user: u64) -> Option<u64> {
        let within = |region: &Region| user.checked_sub(region.user).filter(|at| *at < region.bytes);
        self.0.iter().find_map(|(region, _)| within(region)?.checked_add(region.guest))
    }

    /// Where an address lies, and how many bytes follow there.
    fn place(&self, guest: u64) -> Result<(&SharedMemory, usize, usize), Outside> {
        let within = |region: &Region| guest.checked_sub(region.guest).filter(|at| *at < region.bytes);
        let found = self.0.iter().find_map(|(region, mapped)| Some((mapped, within(region)?, region.bytes)));
        found.map(|(mapped, at, bytes)| (mapped, at as usize, (bytes - at) as usize)).ok_or(Outside)
    }

    /// Copies what the guest has.
    pub(super) fn read(&self, mut guest: u64, mut into: &mut [u8]) -> Result<(), Outside> {
        while !into.is_empty() {
            let (mapped, at, room) = self.place(guest)?;
            let (now, later) = into.split_at_mut(room.min(into.len()));
            mapped.read(at, now).map_err(|_| Outside)?;
            guest = guest.wrapping_add(now.len() as u64);
            into = later;
        }
        Ok(())
    }

    /// Gives the guest these bytes.
    pub(super) fn write(&self, mut guest: u64, mut from: &[u8]) -> Result<(), Outside> {
        while !from.is_empty() {
            let (mapped, at, room) = self.place(guest)?;
            let (now, later) = from.split_at(room.min(from.len()));
            mapped.write(at, now).map_err(|_| Outside)?;
            guest = guest.wrapping_add(now.len() as u64);
            from = later;
        }
        Ok(())
    }

    /// A number that the guest changes meanwhile.
    pub(super) fn load(&self, guest: u64) -> Result<u16, Outside> {
        let (mapped, at, _) = self.place(guest)?;
        mapped.load(at).map_err(|_| Outside)
    }

    /// The same, told to the guest behind all that was written before.
    pub(super) fn store(&self, guest: u64, value: u16) -> Result<(), Outside> {
        let (mapped, at, _) = self.place(guest)?;
        mapped.store(at, value).map_err(|_| Outside)
    }
}
