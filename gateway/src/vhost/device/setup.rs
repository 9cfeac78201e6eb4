//! What QEMU says of a guest and its queues, before and while they are used.

use super::{Device, End, Incoming, QUEUES_MAX, Ring, Running};
use crate::turns::Turn;
use crate::vhost::memory::{Outside, REGIONS_MAX, Ram};
use crate::vhost::message::{HEADER_BYTES, Header, Request, config_changed};
use crate::vhost::queue::{Place, Queue};
use crate::vhost::request::{RANGES_MAX, SECTOR};
use crate::vhost::tracking::Kept;
use std::task::{Context, Poll};
use std::time::Duration;
use xsan_env::Stream;
use xsan_env::shared::{Event, SharedFile, Signal};

/// More files than any message has.
const FILES_MAX: usize = 32;
/// How long a removed memory region stays usable. QEMU adds its replacements at once.
const REMOVED_USABLE_FOR: Duration = Duration::from_secs(5);
/// Longest range that is discarded or zeroed at a time, in sectors.
const RANGE_SECTORS_MAX: u32 = (1 << 30) / SECTOR as u32;

/// Features of virtio and of its block devices, and the one that stands for the protocol's own.
mod feature {
    pub(super) const SEGMENTS: u64 = 1 << 2;
    pub(super) const BLOCK_SIZE: u64 = 1 << 6;
    pub(super) const READ_ONLY: u64 = 1 << 5;
    pub(super) const FLUSH: u64 = 1 << 9;
    pub(super) const TOPOLOGY: u64 = 1 << 10;
    /// Not offered: see [`super::super::cache_mode`].
    pub(super) const WRITE_BACK: u64 = 1 << 11;
    pub(super) const QUEUES: u64 = 1 << 12;
    pub(super) const DISCARD: u64 = 1 << 13;
    pub(super) const WRITE_ZEROES: u64 = 1 << 14;
    pub(super) const TABLES: u64 = 1 << 28;
    pub(super) const BY_INDEX: u64 = 1 << 29;
    pub(super) const PROTOCOL: u64 = 1 << 30;
    pub(super) const VERSION_1: u64 = 1 << 32;
    pub(super) const ALL: u64 = SEGMENTS
        | BLOCK_SIZE
        | FLUSH
        | TOPOLOGY
        | QUEUES
        | DISCARD
        | WRITE_ZEROES
        | TABLES
        | BY_INDEX
        | PROTOCOL
        | VERSION_1;
}

/// The protocol's own: several queues, answers to every message, messages to QEMU, a description of the device,
/// requests that are kept, memory regions one by one.
const PROTOCOL_FEATURES: u64 = 1 | 1 << 3 | 1 << 5 | 1 << 9 | 1 << 12 | 1 << 15;

fn file_of(request: &str, mut files: Vec<SharedFile>) -> Result<SharedFile, End> {
    files.pop().ok_or_else(|| End::Broken(format!("{request} carried no file descriptor")))
}

impl Device {
    pub(super) fn receive(&mut self, context: &mut Context<'_>) -> Result<bool, End> {
        let Incoming { bytes, files } = &mut self.incoming;
        let header = bytes.first_chunk().map(Header::parse).transpose()?;
        let wanted = HEADER_BYTES + header.map_or(0, |header| header.payload_bytes);
        let Some(header) = header.filter(|_| bytes.len() >= wanted) else {
            let have = bytes.len();
            bytes.resize(wanted, 0);
            // Exactly what is missing: the files of the next message come with its first byte.
            let read = self.stream.poll_read_with_files(context, &mut bytes[have..], files);
            let count = if let Poll::Ready(Ok(count)) = read { count } else { 0 };
            bytes.truncate(have + count);
            files.truncate(FILES_MAX);
            return match read {
                Poll::Pending => Ok(false),
                Poll::Ready(Ok(0)) => Err(End::Left),
                Poll::Ready(read) => Ok(read.map(|_| true)?),
            };
        };
        let Incoming { bytes, files } = std::mem::take(&mut self.incoming);
        let request = Request::parse(&header, &bytes[HEADER_BYTES..])?;
        tracing::trace!(?request, files = files.len(), "vhost-user request");
        self.follow(header, request, files)?;
        Ok(true)
    }

    fn reply(&self, header: &Header, payload: &[u8], file: Option<&SharedFile>) -> Result<(), End> {
        Ok(self.stream.write_with_file(&header.reply(payload), file)?)
    }

    fn ring(&mut self, queue: usize) -> Result<&mut Ring, End> {
        self.rings.get_mut(queue).ok_or_else(|| End::Broken(format!("queue {queue} does not exist")))
    }

    fn follow(&mut self, header: Header, request: Request, mut files: Vec<SharedFile>) -> Result<(), End> {
        match request {
            Request::GetFeatures => {
                let features = feature::ALL | if self.is_read_only { feature::READ_ONLY } else { 0 };
                return self.reply(&header, &features.to_ne_bytes(), None);
            }
            Request::GetProtocolFeatures => return self.reply(&header, &PROTOCOL_FEATURES.to_ne_bytes(), None),
            Request::CountQueues => return self.reply(&header, &(QUEUES_MAX as u64).to_ne_bytes(), None),
            Request::CountRegions => return self.reply(&header, &(REGIONS_MAX as u64).to_ne_bytes(), None),
            Request::GetConfig { offset, bytes } => return self.describe(&header, offset, bytes),
            Request::GetTracking(asked) => {
                let (reported, file) = Kept::make(asked)?;
                return self.reply(&header, &reported.payload(), Some(&file));
            }
            Request::StopQueue { queue } => {
                self.ring(queue)?;
                self.stopping = Some((queue, header));
                return Ok(());
            }
            Request::SetFeatures(features) => {
                self.features = features;
                self.cache.can_flush = features & feature::FLUSH != 0;
                self.cache.can_choose = features & feature::WRITE_BACK != 0;
                // The next driver may not flush, although the firmware did.
                self.cache.has_flushed = false;
                if features & feature::PROTOCOL == 0 {
                    self.rings.iter_mut().for_each(|ring| ring.is_on = true);
                }
            }
            Request::SetProtocolFeatures(features) => self.protocol_features = features,
            Request::SetMemory(regions) => self.ram = Ram::new(regions, files).map_err(End::Broken)?,
            Request::AddRegion(region) => self.ram.add(region, file_of("ADD_MEM_REG", files)?).map_err(End::Broken)?,
            Request::RemoveRegion(region) => {
                self.ram.remove(region).map_err(End::Broken)?;
                self.release_timer = Some(self.shared.env.sleep(REMOVED_USABLE_FOR));
            }
            Request::SetTracking(reported) => {
                self.kept = Some(Kept::open(reported, file_of("SET_INFLIGHT_FD", files)?)?)
            }
            Request::SetQueueSize { queue, size } => self.ring(queue)?.size = u16::try_from(size).unwrap_or(0),
            Request::SetQueuePlace { queue, descriptors, used, available } => {
                self.ring(queue)?.place = Some((descriptors, used, available));
            }
            Request::SetQueueNext { queue, next } => self.ring(queue)?.next = next,
            Request::SetCall { queue, has_file } => {
                self.ring(queue)?.call = files.pop().filter(|_| has_file).map(Signal::new).transpose()?;
                self.ring(queue)?.repeat_interrupt();
            }
            Request::SetKick { queue } => {
                let file = files.pop().ok_or_else(|| {
                    End::Broken("SET_VRING_KICK carried no file descriptor; polling is not supported".to_owned())
                })?;
                self.ring(queue)?.kick = Some(Event::new(file)?);
                self.start_queue(queue)?;
            }
            Request::EnableQueue { queue, is_on } => self.ring(queue)?.is_on = is_on,
            Request::SetConfig { offset, value } => {
                if let (32, [is_back]) = (offset, &value[..]) {
                    self.cache.chosen = Some(*is_back == 0);
                }
            }
            Request::SetBackChannel => {
                self.back_channel = files.pop().map(Stream::from_file).transpose()?;
            }
            Request::Noted => {}
            Request::Unknown(code) => return Err(End::Broken(format!("unsupported vhost-user request {code}"))),
        }
        if header.needs_reply && self.protocol_features & 1 << 3 != 0 {
            self.reply(&header, &0_u64.to_ne_bytes(), None)?;
        }
        Ok(())
    }

    pub(super) fn release_removed_memory(&mut self, context: &mut Context<'_>) {
        if self.release_timer.take_if(|timer| timer.as_mut().poll(context).is_ready()).is_some() {
            self.ram.release_removed();
        }
    }

    /// The disk as the guest's driver knows it (`virtio_blk_config`).
    fn describe(&self, header: &Header, offset: u32, bytes: u32) -> Result<(), End> {
        let mut config = [0_u8; 96];
        let mut put = |at: usize, value: &[u8]| config[at..at + value.len()].copy_from_slice(value);
        put(0, &(self.size / SECTOR).to_le_bytes());
        // Pieces of a request, bytes of a sector; eight sectors are written as quickly as one.
        put(12, &126_u32.to_le_bytes());
        put(20, &(SECTOR as u32).to_le_bytes());
        put(24, &[3, 0, 8, 0]);
        put(32, &[u8::from(self.cache.chosen != Some(true)), 0]);
        put(34, &(QUEUES_MAX as u16).to_le_bytes());
        let [sectors, ranges] = [RANGE_SECTORS_MAX, RANGES_MAX as u32].map(u32::to_le_bytes);
        for (at, value) in [(36, sectors), (40, ranges), (44, 8_u32.to_le_bytes()), (48, sectors), (52, ranges)] {
            put(at, &value);
        }
        put(56, &[1]);
        let end = (offset as usize).saturating_add(bytes as usize);
        let found = config
            .get(offset as usize..end)
            .ok_or_else(|| End::Broken("GET_CONFIG reads beyond the configuration space".to_owned()))?;
        let head = [offset, bytes, 0].map(u32::to_ne_bytes).concat();
        self.reply(header, &[&head, found].concat(), None)
    }

    fn start_queue(&mut self, at: usize) -> Result<(), End> {
        let by_index = self.features & feature::BY_INDEX != 0;
        let ring = &mut self.rings[at];
        let (Some((descriptors, used, available)), None) = (ring.place, &ring.running) else { return Ok(()) };
        let inside = |user| self.ram.guest_address(user).ok_or(Outside);
        let place = Place { descriptors: inside(descriptors)?, available: inside(available)?, used: inside(used)? };
        let mut queue = Queue::new(&self.ram, place, ring.size, by_index, ring.next)?;
        let (mut tracked, mut again) = (None, Vec::new());
        if let Some((found, under_way)) = self.kept.as_ref().and_then(|kept| kept.queue(at, ring.size, queue.next_used))
        {
            // QEMU does not know what the process before this one had taken.
            queue.next_available = queue.next_used.wrapping_add(under_way.len() as u16);
            (tracked, again) = (Some(found), under_way);
        }
        ring.running =
            Some(Running { queue, tracked, again: again.into(), turn: Turn::default(), under_way: 0, has_news: false });
        ring.repeat_interrupt();
        // It may have changed while QEMU was not connected.
        self.notify_qemu_of_size()
    }

    pub(super) fn notify_qemu_of_size(&mut self) -> Result<(), End> {
        if let Some(channel) = &self.back_channel {
            channel.write_with_file(&config_changed(), None)?;
        }
        Ok(())
    }

    /// A queue that is to be stopped has nothing under way any more: QEMU is told how far it was.
    pub(super) fn stop_queue(&mut self) -> Result<bool, End> {
        let Some((queue, header)) = self.stopping else { return Ok(false) };
        let ring = &mut self.rings[queue];
        if ring.running.as_ref().is_some_and(|running| running.under_way > 0 || !running.again.is_empty()) {
            return Ok(false);
        }
        if let Some(running) = ring.running.take() {
            ring.next = running.queue.next_available;
        }
        ring.kick = None;
        let next = ring.next;
        self.stopping = None;
        self.reply(&header, &[queue as u32, u32::from(next)].map(u32::to_ne_bytes).concat(), None)?;
        Ok(true)
    }
}
