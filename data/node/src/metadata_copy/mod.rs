//! Stores the copy of the cluster's metadata on a device (docs/design/metadata.md#the-copy-on-the-data-disks).
//! The content is opaque here: a base and a list of updates.
//!
//! A device has two slots. Updates are appended to the current one. A new base goes to the other one, so a crash leaves one complete.

pub mod format;

use self::format::{BLOCK_BYTES, EXTENTS_MAX, Header, Position, SLOT_BYTES, SLOT_OFFSETS};
use self::format::{decode_frame, encode_frame, frame_bytes, payload_bytes};
use crate::allocator::{self, sum};
use crate::bad_sectors::read_around;
use crate::device::Device;
use crate::format::{Extent, LogRecord, Unreadable};
use crate::state::map_range;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use xsan_env::{BufPool, Disk};
use xsan_types::{DeviceId, ErrorKind, Generation, PgId, SegmentName, ShardId, ShardIndex, VolumeId};
use xsan_wire::node::{NodeError, SpaceClass};

/// Largest size of a slot with its extents.
const AREA_BYTES_MAX: u64 = 1 << 30;
/// Bytes of one read or write: guest requests do not wait long behind it.
const REQUEST_BYTES: u64 = 64 << 10;

/// A copy as it was read from a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredCopy {
    /// The position of the last update, or of the base if there is none.
    pub position: Position,
    /// The base.
    pub base: Vec<u8>,
    /// The updates, oldest first.
    pub updates: Vec<Vec<u8>>,
}

/// Reads the newest copy of `device` from its disk, which need not be open as a device. Writes nothing.
///
/// Damage ends a copy early: the result is then an older version, with the position of that version.
///
/// # Errors
/// The copy was written in a newer format; or `Damaged` if the disk fails all reads, which may pass.
pub async fn read(disk: &Arc<dyn Disk>, device: DeviceId) -> Result<Option<StoredCopy>, Unreadable> {
    let mut newest: Option<StoredCopy> = None;
    for slot in 0..SLOT_OFFSETS.len() {
        match read_slot(disk, device, slot).await.map_err(|_| Unreadable::Damaged)?.copy {
            Ok(copy) if newest.as_ref().is_none_or(|known| known.position < copy.position) => newest = Some(copy),
            Err(newer @ Unreadable::Version(_)) => return Err(newer),
            _ => {}
        }
    }
    Ok(newest)
}

/// What a slot holds.
struct Slot {
    copy: Result<StoredCopy, Unreadable>,
    /// It was never used, or its header says [`Header::is_clean`].
    is_clean: bool,
}

/// The error says that the disk fails all reads, so that nothing is known of the slot.
async fn read_slot(disk: &Arc<dyn Disk>, device: DeviceId, slot: usize) -> io::Result<Slot> {
    let buffers = BufPool::new(0, 0);
    let block = read_around(disk, &buffers, (SLOT_OFFSETS[slot], BLOCK_BYTES), usize::MAX).await?;
    let header = match checked_header(&block.bytes, device, disk.geometry().bytes) {
        Ok(header) => header,
        Err(why) => {
            let is_clean = block.unreadable.is_empty() && block.bytes.iter().all(|byte| *byte == 0);
            return Ok(Slot { copy: Err(why), is_clean });
        }
    };
    let (mut image, mut unreadable) = (Vec::new(), 0);
    let mut next_frame = BLOCK_BYTES;
    for request in requests(&area(slot, &header.extents)) {
        let part = read_around(disk, &buffers, (request.offset, request.bytes), usize::MAX).await?;
        image.extend(part.bytes);
        unreadable += part.unreadable.len();
        while let Some(bytes) = image.get(next_frame as usize..).and_then(|rest| payload_bytes(rest, header.salt)) {
            next_frame += frame_bytes(bytes as usize);
        }
        // Beside other work on a hard disk, each request behind the last frame would cost two seeks.
        if next_frame < image.len() as u64 || unreadable > UNREADABLE_MAX {
            break;
        }
    }
    Ok(Slot { copy: decode_area(&image, &header), is_clean: header.is_clean })
}

/// Decodes the header of a slot on a disk that ends at `end`.
fn checked_header(block: &[u8], device: DeviceId, end: u64) -> Result<Header, Unreadable> {
    let header = Header::decode(block)?;
    if header.device != device {
        return Err(Unreadable::Absent);
    }
    let is_inside = |extent: &Extent| extent.bytes <= AREA_BYTES_MAX && extent.offset <= end;
    if !header.extents.iter().all(is_inside) || sum(&header.extents) > AREA_BYTES_MAX {
        return Err(Unreadable::Damaged);
    }
    Ok(header)
}

fn decode_area(image: &[u8], header: &Header) -> Result<StoredCopy, Unreadable> {
    let mut at = BLOCK_BYTES as usize;
    let mut frames = std::iter::from_fn(|| {
        let (position, payload) = decode_frame(image.get(at..)?, header.salt)?;
        at += frame_bytes(payload.len()) as usize;
        Some((position, payload.to_vec()))
    });
    let (position, base) = frames.next().ok_or(Unreadable::Damaged)?;
    let mut copy = StoredCopy { position, base, updates: Vec::new() };
    for (position, update) in frames {
        copy.position = position;
        copy.updates.push(update);
    }
    Ok(copy)
}

/// A slot is not read beyond so many bad sectors.
const UNREADABLE_MAX: usize = 64;

/// The space of a slot: its fixed part, then its extents.
fn area(slot: usize, extents: &[Extent]) -> Vec<Extent> {
    [&[Extent { offset: SLOT_OFFSETS[slot], bytes: SLOT_BYTES }], extents].concat()
}

/// Splits ranges into requests.
fn requests(ranges: &[Extent]) -> Vec<Extent> {
    let split = |&Extent { offset, bytes }: &Extent| {
        let starts = (0..bytes).step_by(REQUEST_BYTES as usize);
        starts.map(move |from| Extent { offset: offset + from, bytes: REQUEST_BYTES.min(bytes - from) })
    };
    ranges.iter().flat_map(split).collect()
}

/// The name under which the device log reserves the extents of a slot: an open shard of volume 0. No volume has that id, so no
/// release lists, moves, scrubs or frees it.
fn reservation(slot: usize) -> ShardId {
    let segment =
        SegmentName { volume: VolumeId(0), generation: Generation(0), number: slot as u64, pg: PgId::default() };
    ShardId { segment, index: ShardIndex(0) }
}

/// Where the next update goes.
struct Tail {
    area: Vec<Extent>,
    salt: u64,
    offset: u64,
}

/// Writes the copy of one device. A device has at most one writer at a time.
pub struct CopyWriter {
    device: Arc<Device>,
    /// The slot with the newest copy, and its position.
    newest: Option<(usize, Position)>,
    /// Both slots were read. Until then, either may hold a newer copy than the caller has.
    has_read: bool,
    /// See [`Slot::is_clean`].
    is_clean: [bool; 2],
    /// `None` until this writer has stored a base, and after an error: nothing is appended behind a frame that may be torn.
    tail: Option<Tail>,
}

impl CopyWriter {
    /// Finds the newest copy on the device.
    pub(crate) async fn open(device: Arc<Device>) -> Self {
        let mut writer = Self { device, newest: None, has_read: false, is_clean: [false; 2], tail: None };
        // The first write tries again.
        drop(writer.find_newest().await);
        writer
    }

    async fn find_newest(&mut self) -> io::Result<()> {
        for slot in 0..SLOT_OFFSETS.len() {
            let Slot { copy, is_clean } = read_slot(&self.device.disk, self.device.id, slot).await?;
            self.is_clean[slot] = is_clean;
            if let Ok(copy) = copy
                && self.position() < Some(copy.position)
            {
                self.newest = Some((slot, copy.position));
            }
        }
        self.has_read = true;
        Ok(())
    }

    /// The position of the newest copy on stable storage; `None` if there is none.
    pub fn position(&self) -> Option<Position> {
        self.newest.map(|(_, position)| position)
    }

    /// Appends an update and flushes it. Returns `false`, without writing, if a new base is needed instead.
    ///
    /// # Errors
    /// The device takes no writes, or the file system below it is full. The previous copy is intact.
    pub async fn append(&mut self, position: Position, update: &[u8]) -> Result<bool, NodeError> {
        let (Some(tail), Some((slot, _))) = (self.tail.take(), self.newest) else { return Ok(false) };
        let bytes = frame_bytes(update.len());
        let Some(ranges) = map_range(&tail.area, tail.offset, bytes) else { return Ok(false) };
        self.device.store_copy(ranges, encode_frame(tail.salt, position, update)).await?;
        self.newest = Some((slot, position));
        self.tail = Some(Tail { offset: tail.offset + bytes, ..tail });
        Ok(true)
    }

    /// Stores a new base and flushes it. `position` is greater than [`CopyWriter::position`]. It also erases what releases up to
    /// 0.3.0 have left in both slots, because they stored secrets.
    ///
    /// # Errors
    /// The device takes no writes, or has no space for the base. The previous copy is intact.
    pub async fn replace(&mut self, position: Position, base: &[u8]) -> Result<(), NodeError> {
        self.tail = None;
        if !self.has_read {
            self.device.check_writable()?;
            self.find_newest().await.map_err(|_| NodeError::Unavailable)?;
            if self.position() >= Some(position) {
                return Ok(());
            }
        }
        let slot = self.newest.map_or(0, |(slot, _)| slot ^ 1);
        self.tail = Some(self.store_base(slot, position, base).await?);
        self.newest = Some((slot, position));
        if !self.is_clean[slot ^ 1] {
            // The copy is stored, and the next base tries again.
            drop(self.store_base(slot ^ 1, position, base).await);
        }
        Ok(())
    }

    async fn store_base(&mut self, slot: usize, position: Position, base: &[u8]) -> Result<Tail, NodeError> {
        let bytes = BLOCK_BYTES + frame_bytes(base.len());
        let extents = self.device.reserve_for_copy(slot, bytes).await?;
        let area = area(slot, &extents);
        let ranges = map_range(&area, 0, bytes).ok_or(NodeError::NoSpace)?;
        if !self.is_clean[slot] {
            // The header stays, so that an interrupted erasure is repeated. A failed one must not keep the copy outdated.
            let rest = sum(&area) - BLOCK_BYTES;
            let ranges = map_range(&area, BLOCK_BYTES, rest).ok_or(NodeError::NoSpace)?;
            self.is_clean[slot] = self.device.store_copy(ranges, vec![0; rest as usize]).await.is_ok();
        }
        let (salt, is_clean) = (self.device.env.random(), self.is_clean[slot]);
        let header = Header { device: self.device.id, salt, extents, is_clean };
        self.device.store_copy(ranges, [header.encode(), encode_frame(salt, position, base)].concat()).await?;
        Ok(Tail { area, salt, offset: bytes })
    }
}

impl Device {
    /// Returns the extents of a slot, after growing them if a base of `bytes` would leave little space for updates. The space for
    /// updates grows with the base, so the cost of new bases is a constant for each update.
    async fn reserve_for_copy(self: &Arc<Self>, slot: usize, bytes: u64) -> Result<Vec<Extent>, NodeError> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            let shard = reservation(slot);
            let known = device.lock().state.open_shards.get(&shard).map(|open| open.space.extents.clone());
            let known = known.unwrap_or_default();
            if known.len() > EXTENTS_MAX {
                return Err(NodeError::Corrupt);
            }
            let size = SLOT_BYTES + sum(&known);
            let may_grow = known.len() + allocator::EXTENTS_MAX <= EXTENTS_MAX && 2 * bytes <= AREA_BYTES_MAX;
            if size >= bytes + bytes / 2 || !may_grow {
                return Ok(known);
            }
            // From the reserve as well: a pool that is full of guest data still needs its metadata.
            let Ok(extents) = device.allocate(2 * bytes - size, SpaceClass::Reserve).await else { return Ok(known) };
            let all = [&known[..], &extents].concat();
            let (boot, incarnation) = (device.boot, device.incarnation);
            device.commit(vec![LogRecord::OpenShardGrew { shard, boot, incarnation, extents }]).await.map(drop)?;
            // No header may name extents that a power loss would free again.
            device.flush().await?;
            Ok(all)
        })
        .await
    }

    /// Writes and flushes bytes of the copy. A failed write does not fail the device: no data depends on it.
    async fn store_copy(self: &Arc<Self>, ranges: Vec<Extent>, bytes: Vec<u8>) -> Result<(), NodeError> {
        self.spawn_call(|device| async move {
            let mut at = 0;
            for request in requests(&ranges) {
                device.check_writable()?;
                if device.unreadable.load(Ordering::Relaxed) {
                    return Err(NodeError::DeviceFailed);
                }
                let data = device.buffers.copy_of(&bytes[at..at + request.bytes as usize]);
                at += data.len();
                device.disk.write(request.offset, data).await.map_err(|error| write_error(&error))?;
            }
            device.flush().await
        })
        .await
    }
}

fn write_error(error: &io::Error) -> NodeError {
    if xsan_env::error::kind(error) == ErrorKind::NoSpace { NodeError::NoSpace } else { NodeError::DeviceFailed }
}
