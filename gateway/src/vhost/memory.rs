//! A guest's memory, as its QEMU shares it. The guest may change it at any moment, so whatever is read of it is copied first.

use super::message::Region;
use std::collections::VecDeque;
use xsan_env::shared::{SharedFile, SharedMemory};

/// Why a request cannot be followed: an address that the guest does not have.
#[derive(Debug)]
pub(super) struct Outside;

/// The most regions of a guest. Each takes a file descriptor.
pub(super) const REGIONS_MAX: usize = 256;

/// All of it.
#[derive(Default)]
pub(super) struct Ram {
    regions: Vec<(Region, SharedMemory)>,
    /// QEMU changes a region by removing it and adding its replacements, while the guest keeps using the disk. A removed
    /// region therefore stays usable until [`Self::release_removed`].
    removed: VecDeque<(Region, SharedMemory)>,
}

impl Ram {
    /// Maps what QEMU has sent.
    ///
    /// # Errors
    /// For people.
    pub(super) fn new(regions: Vec<Region>, files: Vec<SharedFile>) -> Result<Self, String> {
        if regions.len() != files.len() {
            return Err(format!("received {} memory regions but {} file descriptors", regions.len(), files.len()));
        }
        let mut ram = Self::default();
        regions.into_iter().zip(files).try_for_each(|(region, file)| ram.add(region, file))?;
        Ok(ram)
    }

    /// Maps another region.
    pub(super) fn add(&mut self, region: Region, file: SharedFile) -> Result<(), String> {
        if self.regions.len() == REGIONS_MAX {
            return Err(format!("the guest has more than {REGIONS_MAX} memory regions"));
        }
        if !file.cannot_shrink() {
            let text = "guest memory is in a file that can shrink; add `<source type='memfd'/>` to `<memoryBacking>`";
            return Err(text.to_owned());
        }
        let mapped = file.map(region.offset, region.bytes);
        self.regions.push((region, mapped.map_err(|error| format!("cannot map guest memory: {error}"))?));
        Ok(())
    }

    /// The offset does not identify a region: QEMU sends 0.
    pub(super) fn remove(&mut self, region: Region) -> Result<(), String> {
        let found = self.regions.iter().position(|(known, _)| Region { offset: region.offset, ..*known } == region);
        let found = found.ok_or("REM_MEM_REG names an unknown memory region")?;
        self.removed.truncate(REGIONS_MAX - 1);
        self.removed.push_front(self.regions.remove(found));
        Ok(())
    }

    /// Unmaps the removed regions. Only then does the host get the memory of an unplugged DIMM back.
    pub(super) fn release_removed(&mut self) {
        self.removed.clear();
    }

    /// Newer regions take precedence over removed ones.
    fn usable(&self) -> impl Iterator<Item = &(Region, SharedMemory)> {
        self.regions.iter().chain(&self.removed)
    }

    /// The address in the guest of what QEMU knows by one of its own.
    pub(super) fn guest_address(&self, user: u64) -> Option<u64> {
        let within = |region: &Region| user.checked_sub(region.user).filter(|at| *at < region.bytes);
        self.usable().find_map(|(region, _)| within(region)?.checked_add(region.guest))
    }

    /// Where an address lies, and how many bytes follow there.
    fn place(&self, guest: u64) -> Result<(&SharedMemory, usize, usize), Outside> {
        let within = |region: &Region| guest.checked_sub(region.guest).filter(|at| *at < region.bytes);
        let found = self.usable().find_map(|(region, mapped)| Some((mapped, within(region)?, region.bytes)));
        found.map(|(mapped, at, bytes)| (mapped, at as usize, (bytes - at) as usize)).ok_or(Outside)
    }

    /// Copies what the guest has.
    pub(super) fn read(&self, mut guest: u64, mut into: &mut [u8]) -> Result<(), Outside> {
        while !into.is_empty() {
            let (mapped, at, space) = self.place(guest)?;
            let (now, later) = into.split_at_mut(space.min(into.len()));
            mapped.read(at, now).map_err(|_| Outside)?;
            guest = guest.wrapping_add(now.len() as u64);
            into = later;
        }
        Ok(())
    }

    /// Gives the guest these bytes.
    pub(super) fn write(&self, mut guest: u64, mut from: &[u8]) -> Result<(), Outside> {
        while !from.is_empty() {
            let (mapped, at, space) = self.place(guest)?;
            let (now, later) = from.split_at(space.min(from.len()));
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
