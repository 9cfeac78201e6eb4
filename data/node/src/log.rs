//! The device log: frames in one half of the log region, a fresh snapshot in the other when it is full.

use crate::bad_sectors::{Image, read_around};
use crate::clean_stop::StopRecord;
use crate::error::NodeOpenError;
use crate::format::{Frame, LogRecord, SUPERBLOCK_OFFSETS, Superblock, Unreadable};
use crate::mirror;
use crate::shard_index::LogPosition;
use futures::future::join_all;
use std::io;
use std::sync::Arc;
use xsan_env::{BufPool, Disk, Env};

/// Bytes of one frame of a snapshot at most, about.
const SNAPSHOT_RECORDS: usize = 256;
/// With more bad sectors in its log, the disk as a whole counts as unreadable.
const UNREADABLE_MAX: usize = 256;

/// The newest readable superblock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Newest {
    pub(crate) block: Superblock,
    pub(crate) has_mirror: bool,
    /// Where it was read; the later place if both have it.
    pub(crate) offset: u64,
}

/// Writes frames; owned behind an async mutex, one writer at a time.
pub(crate) struct Log {
    disk: Arc<dyn Disk>,
    buffers: BufPool,
    pub(crate) superblock: Superblock,
    has_mirror: bool,
    /// A copy that has it. The other one may be damaged, or older.
    good_copy: u64,
    /// Next byte in the half.
    position: u64,
    /// Next frame.
    sequence: u64,
}

/// What a log held.
pub(crate) struct Replay {
    pub(crate) log: Log,
    pub(crate) records: Vec<LogRecord>,
    pub(crate) has_bad_sectors: bool,
    pub(crate) stop: StopRecord,
}

/// The frames at the beginning of a half that follow each other.
struct Frames {
    records: Vec<LogRecord>,
    stop: StopRecord,
    /// The byte behind them.
    position: usize,
    /// How many they are.
    sequence: u64,
}

impl Frames {
    fn read(image: &[u8], superblock: &Superblock) -> Result<Self, NodeOpenError> {
        let mut found = Self { records: Vec::new(), stop: StopRecord::default(), position: 0, sequence: 0 };
        while found.position < image.len() {
            match Frame::decode(&image[found.position..], superblock.device, superblock.log_epoch, superblock.sector) {
                Ok((frame, length)) if frame.sequence == found.sequence => {
                    found.records.extend(frame.records);
                    if let Some(stop) = StopRecord::decode(Frame::trailer(&image[found.position..])) {
                        found.stop = stop;
                    }
                    found.position += length;
                    found.sequence += 1;
                }
                Err(Unreadable::Version(version)) => {
                    return Err(NodeOpenError::Version { device: superblock.device, version });
                }
                _ => break,
            }
        }
        Ok(found)
    }
}

impl Log {
    /// Reads the active half back.
    pub(crate) async fn open(disk: Arc<dyn Disk>, buffers: BufPool, newest: Newest) -> Result<Replay, NodeOpenError> {
        let Newest { block: superblock, has_mirror, offset: good_copy } = newest;
        let bytes = superblock.log_half_bytes;
        let half = superblock.half_offset(superblock.active_half);
        let io = |source| NodeOpenError::Io { device: superblock.device, source };
        let Image { bytes: mut image, mut unreadable } =
            read_around(&disk, &buffers, (half, bytes), UNREADABLE_MAX).await.map_err(io)?;
        let has_bad_sectors = !unreadable.is_empty();
        if has_mirror {
            mirror::merge(&superblock, &mut image, &mut unreadable);
        }
        let Frames { records, stop, position, sequence } = Frames::read(&image, &superblock)?;
        let sector = superblock.sector as usize;
        // The log ends here only if the place of the next frame is readable. That frame may have been flushed.
        let next = Frame::lengths(&image[position..], superblock.device, superblock.log_epoch, superblock.sector);
        let next = position..position.saturating_add(next.map_or(1, |(_, length)| length));
        if let Some(at) = unreadable.iter().map(|bad| bad.start).find(|at| next.contains(at)) {
            return Err(io(io::Error::other(format!("cannot read the log at byte {}", half + at as u64))));
        }
        // A later frame that says this one was flushed: not a torn tail but damage.
        for at in (position..image.len()).step_by(sector) {
            let frame = Frame::decode(&image[at..], superblock.device, superblock.log_epoch, superblock.sector);
            if let Ok((frame, _)) = frame
                && frame.flushed > sequence
            {
                return Err(NodeOpenError::LogDamaged { device: superblock.device, offset: half + position as u64 });
            }
        }
        let log = Self { disk, buffers, superblock, has_mirror, good_copy, position: position as u64, sequence };
        Ok(Replay { log, records, has_bad_sectors, stop })
    }

    /// Where the copies of the frames begin.
    pub(crate) fn copies(&self) -> impl Iterator<Item = u64> + use<> {
        let half = self.superblock.half_offset(self.superblock.active_half);
        std::iter::once(half).chain(self.has_mirror.then_some(half + mirror::distance(&self.superblock)))
    }

    /// Grows with every half begun.
    pub(crate) fn epoch(&self) -> u64 {
        self.superblock.log_epoch
    }

    /// How far it is written.
    pub(crate) fn position(&self) -> LogPosition {
        LogPosition { epoch: self.epoch(), frames: self.sequence }
    }

    /// Whether the disk still has what was written so far: all copies of the superblock and the frames. The log may go on meanwhile.
    pub(crate) fn is_on_disk(&self, env: &Env) -> impl Future<Output = bool> + use<> {
        let (env, disk, buffers) = (env.clone(), Arc::clone(&self.disk), self.buffers.clone());
        let Self { superblock, has_mirror, position, sequence, .. } = *self;
        let copies = self.copies();
        async move {
            let block = superblock.encode_with(has_mirror);
            for offset in SUPERBLOCK_OFFSETS {
                if !disk.read(offset, buffers.get(block.len())).await.is_ok_and(|found| *found == *block) {
                    return false;
                }
            }
            if position == 0 {
                return true;
            }
            for start in copies {
                let Ok(image) = disk.read(start, buffers.get(position as usize)).await else { return false };
                let is_intact = move || Frames::read(&image, &superblock).is_ok_and(|found| found.sequence == sequence);
                if !env.behind(is_intact).await {
                    return false;
                }
            }
            true
        }
    }

    /// Learns which superblock is left after damage, if one is.
    pub(crate) async fn find_good_copy(&mut self) {
        if let Ok(Ok(newest)) = read_superblock(&self.disk, &self.buffers).await {
            self.good_copy = newest.offset;
        }
    }

    /// Writes records and a trailer as one frame. `false`: the half is full, the caller flips first.
    pub(crate) async fn append(&mut self, records: &[LogRecord], trailer: &[u8], flushed: u64) -> io::Result<bool> {
        let Superblock { device, log_epoch, sector, .. } = self.superblock;
        let frame = Frame { sequence: self.sequence, flushed, records: records.to_vec() };
        self.write(&frame.encode_with(device, log_epoch, sector, trailer)).await
    }

    async fn write(&mut self, bytes: &[u8]) -> io::Result<bool> {
        let space = if self.has_mirror { mirror::distance(&self.superblock) } else { self.superblock.log_half_bytes };
        if self.position + bytes.len() as u64 > space {
            return Ok(false);
        }
        let frame = self.buffers.copy_of(bytes);
        let writes = self.copies().map(|start| self.disk.write(start + self.position, frame.clone()));
        // Also after an error, no write may outlive the call.
        join_all(writes).await.into_iter().collect::<io::Result<()>>()?;
        self.position += bytes.len() as u64;
        self.sequence += 1;
        Ok(true)
    }

    pub(crate) fn has_mirror(&self) -> bool {
        self.has_mirror
    }

    /// Whether a half that begins with `snapshot` would have a mirror.
    pub(crate) fn could_mirror(&self, snapshot: &[LogRecord], sector: u32) -> bool {
        first_frames(&Superblock { sector, ..self.superblock }, snapshot, &[]).1
    }

    /// Goes over to the other half: snapshot, flush, superblocks, flush. A crash in between leaves the old half valid.
    /// The frames of the new half are padded to `sector`. `pending` will be appended next.
    pub(crate) async fn flip(&mut self, snapshot: &[LogRecord], pending: &[LogRecord], sector: u32) -> io::Result<()> {
        let mut next = Superblock { sector, ..self.superblock };
        next.active_half ^= 1;
        next.log_epoch += 1;
        let (frames, has_mirror) = first_frames(&next, snapshot, pending);
        if !has_mirror {
            tracing::warn!(device = %next.device, "the device log has no space for its second copy");
        }
        let (disk, buffers, good_copy) = (Arc::clone(&self.disk), self.buffers.clone(), SUPERBLOCK_OFFSETS[1]);
        let mut fresh = Self { disk, buffers, superblock: next, has_mirror, good_copy, position: 0, sequence: 0 };
        for frame in &frames {
            if !fresh.write(frame).await? {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "the device log is too small for the state"));
            }
        }
        self.disk.flush().await?;
        write_superblocks(&self.disk, &self.buffers, &next.encode_with(has_mirror), self.good_copy).await?;
        *self = fresh;
        Ok(())
    }
}

/// The frames with which a half begins, and whether they and `pending` leave space for a mirror.
fn first_frames(block: &Superblock, snapshot: &[LogRecord], pending: &[LogRecord]) -> (Vec<Vec<u8>>, bool) {
    let encode = |(records, sequence): (&[LogRecord], u64)| {
        Frame { sequence, flushed: 0, records: records.to_vec() }.encode(block.device, block.log_epoch, block.sector)
    };
    let frames: Vec<Vec<u8>> = snapshot.chunks(SNAPSHOT_RECORDS).zip(0..).map(encode).collect();
    let bytes = frames.iter().map(Vec::len).sum::<usize>() + encode((pending, 0)).len();
    // With less space left, the half would change every few frames.
    (frames, bytes as u64 <= mirror::distance(block) / 4 * 3)
}

/// Writes both copies, the one at `good_copy` when the other is flushed: one is whole at any moment.
pub(crate) async fn write_superblocks(
    disk: &Arc<dyn Disk>,
    buffers: &BufPool,
    block: &[u8],
    good_copy: u64,
) -> io::Result<()> {
    let mut offsets = SUPERBLOCK_OFFSETS;
    offsets.sort_by_key(|offset| *offset == good_copy);
    for offset in offsets {
        disk.write(offset, buffers.copy_of(block)).await?;
        disk.flush().await?;
    }
    Ok(())
}

/// Reads both copies. Fails if none is valid and one cannot be read: that one may be.
pub(crate) async fn read_superblock(disk: &Arc<dyn Disk>, buffers: &BufPool) -> io::Result<Result<Newest, Unreadable>> {
    let bytes = disk.geometry().bytes;
    let mut best: Result<Newest, Unreadable> = Err(Unreadable::Absent);
    let mut failure = None;
    for offset in SUPERBLOCK_OFFSETS {
        if offset + 4096 > bytes {
            continue;
        }
        let image = match disk.read(offset, buffers.get(4096)).await {
            Ok(image) => image,
            Err(error) => {
                failure = Some(error);
                continue;
            }
        };
        match Superblock::decode(&image) {
            Ok(block) if !block.is_sound(bytes) => best = best.or(Err(Unreadable::Damaged)),
            Ok(block) => match &best {
                Ok(known) if known.block.log_epoch >= block.log_epoch && known.block != block => {}
                _ => best = Ok(Newest { block, has_mirror: Superblock::has_mirror(&image), offset }),
            },
            Err(why) => {
                if best == Err(Unreadable::Absent) {
                    best = Err(why);
                }
            }
        }
    }
    failure.filter(|_| best.is_err()).map_or(Ok(best), Err)
}
