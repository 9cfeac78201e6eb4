//! Journal members on one device (P3-P6, P10).

use crate::allocator::Usage;
use crate::counters::count;
use crate::device::{Device, Inner};
use crate::finish::spawned;
use crate::format::{LogRecord, ReplicaId};
use crate::sharing::Append;
use crate::state::{Member, map_range, sets_of};
use futures::future::Either;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use xsan_env::Buf;
use xsan_types::{
    Appended, ClosedMember, FlushRequest, Generation, MemberRef, MemberState, OpenReplica, RegisterView,
    SEGMENT_BYTES_MAX, SealedSegment, SegmentName, SetId, VolumeId,
};
use xsan_wire::node::{CreateMember, CreatedMember, NodeError, NodeResult, SpaceClass};

/// An open replica is at most this long: records of a segment with headers and rows.
const REPLICA_BYTES_MAX: u64 = 2 * SEGMENT_BYTES_MAX;

type Calls<T> = Result<T, NodeError>;

impl Device {
    pub(crate) fn create_member(self: &Arc<Self>, request: CreateMember) -> NodeResult<CreatedMember> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            let made = CreatedMember { incarnation: device.incarnation, sector: device.sector() };
            let key = (request.volume, request.set);
            let known = {
                let inner = device.lock();
                if inner.closed_below.get(&request.volume).is_some_and(|&below| request.set.generation < below) {
                    return Err(NodeError::Closed);
                }
                match inner.state.members.get(&key) {
                    Some(member)
                        if member.incarnation == device.incarnation
                            && !member.closed
                            && member.manifest == request.manifest
                            && member.replicas.is_empty() =>
                    {
                        true
                    }
                    // A name of a set is used once (P1): what is there belongs to another process.
                    Some(_) => return Err(NodeError::Closed),
                    None => false,
                }
            };
            if !known {
                let record = LogRecord::MemberCreated {
                    volume: request.volume,
                    set: request.set,
                    boot: device.boot,
                    incarnation: device.incarnation,
                    manifest: request.manifest,
                };
                let _ = device.commit(vec![record]).await?;
            }
            // Also for a known one: the call that made it may still be waiting for its flush.
            device.flush().await?;
            Ok(made)
        })
    }

    /// The member, if it is live and not closed.
    fn live<'a>(&self, inner: &'a mut Inner, at: &MemberRef) -> Calls<&'a mut Member> {
        if at.incarnation != self.incarnation {
            return Err(NodeError::NotLive { current: self.incarnation });
        }
        let member = inner.state.members.get_mut(&(at.volume, at.set)).ok_or(NodeError::NotFound)?;
        if member.closed || member.incarnation != self.incarnation {
            return Err(NodeError::Closed);
        }
        Ok(member)
    }

    pub(crate) fn append(
        self: &Arc<Self>,
        at: MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> NodeResult<u64> {
        count(&self.counters.appends, 1);
        self.start_in_order(data, move |device, data| device.start_append(&at, segment, offset, data, space))
    }

    /// Everything up to the start of the device write happens in the caller's turn, so that appends stay in order.
    fn start_append(
        self: &Arc<Self>,
        at: &MemberRef,
        segment: SegmentName,
        offset: u64,
        data: Buf,
        space: SpaceClass,
    ) -> Calls<NodeResult<u64>> {
        let bytes = data.len() as u64;
        let end = offset.checked_add(bytes).filter(|&end| end <= REPLICA_BYTES_MAX).ok_or(NodeError::Invalid)?;
        // The logical sector: a 512e disk can replace a member whose records are padded to 512 bytes.
        let sector = u64::from(self.disk.geometry().sector);
        if bytes == 0 || !offset.is_multiple_of(sector) || !bytes.is_multiple_of(sector) {
            return Err(NodeError::Invalid);
        }
        let (volume, set) = (at.volume, at.set);
        let id = ReplicaId { volume, set, segment };
        let (route, awaits_log) = {
            let mut inner = self.lock();
            // Under the lock: a repeat must not overtake the failure of its batch.
            self.check_writable()?;
            let member = self.live(&mut inner, at)?;
            let (reserved, contiguous) =
                member.replicas.get(&segment).map_or((0, 0), |replica| (replica.reserved(), replica.contiguous));
            if end <= contiguous {
                // A repeat of what is there.
                return Ok(Box::pin(async move { Ok(contiguous) }));
            }
            let grown = Self::grow(&mut inner, Usage::Replica, reserved, offset, end, space)?;
            let member = self.live(&mut inner, at)?;
            let replica = member.replicas.entry(segment).or_default();
            replica.grow(grown.clone());
            let ranges = map_range(&replica.extents, offset, bytes).ok_or(NodeError::Invalid)?;
            let is_repeat = replica.accept(offset, end);
            member.in_flight += 1;
            *inner.appending.entry(id).or_default() += 1;
            // A repeat may be in extents that another append has reserved, and whose record is not written yet.
            let awaits_log = is_repeat || !grown.is_empty();
            if !grown.is_empty() {
                Self::log_next(&mut inner, LogRecord::ReplicaGrew { volume, set, segment, extents: grown });
            }
            let append = Append { replica: id, offset, data, is_repeat };
            match inner.sharing.accepts(&append, self.sector()) {
                true => (Either::Left(self.enqueue(&mut inner, append)), awaits_log),
                false => (Either::Right((ranges, append.data)), awaits_log),
            }
        };
        let write = match route {
            Either::Left(queued) => Either::Left(queued),
            Either::Right((ranges, data)) => Either::Right(self.start_write(&ranges, vec![data])),
        };
        Ok(self.finish_append(write, awaits_log, move |Inner { appending, state, watermarks, .. }, stored| {
            if let Entry::Occupied(mut appends) = appending.entry(id) {
                *appends.get_mut() -= 1;
                if *appends.get() == 0 {
                    appends.remove();
                }
            }
            let member = state.members.get_mut(&(volume, set)).ok_or(NodeError::Closed)?;
            member.in_flight -= 1;
            stored?;
            let replica = member.replicas.get_mut(&segment).ok_or(NodeError::NotFound)?;
            replica.complete(offset, end);
            let length = replica.contiguous;
            watermarks.appended(state, set, segment, length);
            Ok(length)
        }))
    }

    /// Waits until nothing is being written to such members of a volume.
    async fn wait_for_writes(&self, volume: VolumeId, is_meant: impl Fn(&SetId) -> bool) {
        let is_busy = |((_, set), member): (&(VolumeId, SetId), &Member)| member.in_flight > 0 && is_meant(set);
        self.wait_until(|| !self.lock().state.members.range(sets_of(volume)).any(is_busy)).await;
    }

    pub(crate) fn flush_request(self: &Arc<Self>, request: FlushRequest) -> NodeResult<()> {
        let device = Arc::clone(self);
        // An owner usually flushes what was acknowledged. That needs no task.
        if self.is_complete(&request) == Ok(true) {
            let flushed = self.flush();
            return Box::pin(async move { flushed.await.and_then(|()| device.is_complete(&request).map(|_| ())) });
        }
        spawned(&self.env, async move {
            let mut complete = Ok(false);
            device
                .wait_until(|| {
                    complete = device.is_complete(&request);
                    complete != Ok(false)
                })
                .await;
            complete?;
            device.flush().await?;
            // Closed meanwhile: the flush happened, but a newer owner decides now.
            device.is_complete(&request).map(|_| ())
        })
    }

    /// Follows an append with the flush that its owner would send next, if that `is_wanted` or costs nothing (docs/design/writes.md#commits).
    pub(crate) fn flush_after(
        self: &Arc<Self>,
        append: NodeResult<u64>,
        member: Option<MemberRef>,
        is_wanted: bool,
    ) -> NodeResult<Appended> {
        let flushing = (is_wanted || self.disk.is_write_through()).then(|| Arc::clone(self));
        Box::pin(async move {
            let length = append.await?;
            let Some(device) = flushing else { return Ok(Appended::unflushed(length)) };
            // An append has waited for the log records that it needs. The group flush would also wait for all others.
            if device.disk.is_write_through() {
                device.flush_alone().await?
            } else {
                device.flush().await?
            }
            // A close does not wait for the flush, and nothing may succeed after it (C7).
            member.iter().try_for_each(|at| device.confirm(at))?;
            Ok(Appended { length, is_flushed: true })
        })
    }

    /// Whether everything a flush names is complete on the device.
    fn is_complete(&self, request: &FlushRequest) -> Calls<bool> {
        self.check_writable()?;
        if request.incarnation != self.incarnation {
            return Err(NodeError::NotLive { current: self.incarnation });
        }
        let mut inner = self.lock();
        if let Some(at) = &request.member {
            let member = self.live(&mut inner, at)?;
            for (segment, length) in &request.replicas {
                match member.replicas.get(segment) {
                    Some(replica) if replica.contiguous < *length => return Ok(false),
                    Some(_) => {}
                    // Sealed in between: its seal flushed it.
                    None if member.manifest.iter().any(|line| line.name == *segment) => {}
                    None => return Err(NodeError::NotFound),
                }
            }
        }
        for (shard, length) in &request.shards {
            if let Some(open) = inner.state.open_shards.get(shard)
                && open.incarnation == self.incarnation
                && open.space.contiguous.saturating_sub(crate::format::SHARD_HEADER_BYTES as u64) < *length
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(crate) fn confirm(&self, at: &MemberRef) -> Calls<()> {
        self.check_alive()?;
        let mut inner = self.lock();
        self.live(&mut inner, at).map(|_| ())
    }

    /// P10, step 2.
    pub(crate) fn close_members(
        self: &Arc<Self>,
        volume: VolumeId,
        generation: Generation,
    ) -> NodeResult<Vec<ClosedMember>> {
        let device = Arc::clone(self);
        Box::pin(async move {
            device.check_alive()?;
            device.wait_until_verified().await?;
            {
                let mut inner = device.lock();
                let below = inner.closed_below.entry(volume).or_insert(generation);
                if *below > generation {
                    return Err(NodeError::Closed);
                }
                *below = generation;
                for ((_, set), member) in inner.state.members.range_mut(sets_of(volume)) {
                    member.closed |= set.generation < generation;
                }
            }
            // What is in flight ends before the answer: nothing is answered ok after it (C7).
            device.wait_for_writes(volume, |set| set.generation < generation).await;
            device.check_alive()?;
            let inner = device.lock();
            let mut closed: Vec<ClosedMember> = inner
                .state
                .members
                .range(sets_of(volume))
                .filter(|((_, set), _)| set.generation < generation)
                .map(|(&(_, set), member)| ClosedMember {
                    set,
                    state: device.member_state(member),
                    manifest: member.manifest.clone(),
                    replicas: member
                        .replicas
                        .iter()
                        .map(|(&segment, replica)| {
                            let complete = match device.member_state(member) {
                                MemberState::Flushed => 0,
                                _ => replica.contiguous.max(inner.watermarks.length(set, segment)),
                            };
                            OpenReplica { segment, length: replica.reserved(), complete }
                        })
                        .collect(),
                })
                .collect();
            closed.sort_by_key(|member| std::cmp::Reverse(member.set));
            Ok(closed)
        })
    }

    fn member_state(&self, member: &Member) -> MemberState {
        if member.boot != self.boot {
            MemberState::Flushed
        } else if member.incarnation == self.incarnation {
            MemberState::Live
        } else {
            MemberState::Whole
        }
    }

    pub(crate) fn read_replica(
        self: &Arc<Self>,
        volume: VolumeId,
        set: SetId,
        segment: SegmentName,
        offset: u64,
        length: u32,
    ) -> NodeResult<Buf> {
        let device = Arc::clone(self);
        Box::pin(async move {
            let replica = ReplicaId { volume, set, segment };
            let locate = || {
                let inner = device.lock();
                inner.state.replica(&replica).ok_or(NodeError::NotFound)?;
                inner.state.locate(&replica, offset, length.into()).ok_or(NodeError::Invalid)
            };
            let sector = u64::from(device.disk.geometry().sector);
            loop {
                let ranges = locate()?;
                if ranges.iter().any(|range| !(range.offset | range.bytes).is_multiple_of(sector)) {
                    return Err(NodeError::Invalid);
                }
                let read = device.read_ranges(&ranges).await;
                // A chunk may have been evacuated and reused meanwhile.
                if locate()? == ranges {
                    return read;
                }
            }
        })
    }

    /// P6: the manifest line is durable before the replica's space is free.
    pub(crate) fn sealed(self: &Arc<Self>, at: MemberRef, segment: SealedSegment) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            {
                // In flight, as an append is: a close answers with the line or with the replica, never with one that is about
                // to go.
                let mut inner = device.lock();
                device.live(&mut inner, &at)?.in_flight += 1;
            }
            let entered = device.enter_line(&at, segment).await;
            if let Some(member) = device.lock().state.members.get_mut(&(at.volume, at.set)) {
                member.in_flight -= 1;
            }
            device.progress.notify_waiters();
            entered?;
            let mut inner = device.lock();
            device.live(&mut inner, &at).map(|_| ())
        })
    }

    async fn enter_line(self: &Arc<Self>, at: &MemberRef, segment: SealedSegment) -> Calls<()> {
        let known = {
            let inner = self.lock();
            let member = inner.state.members.get(&(at.volume, at.set)).ok_or(NodeError::NotFound)?;
            member.manifest.iter().any(|line| line.name == segment.name)
        };
        if known {
            return self.flush().await;
        }
        let replica = ReplicaId { volume: at.volume, set: at.set, segment: segment.name };
        let record = LogRecord::Sealed { volume: at.volume, set: at.set, segment };
        let committed = self.commit(vec![record]).await?;
        self.flush().await?;
        // A repeat can be acknowledged while its original is still being written, or the reverse.
        self.wait_until(|| !self.lock().appending.contains_key(&replica)).await;
        self.give_back(&committed.freed);
        Ok(())
    }

    pub(crate) fn trim_manifest(self: &Arc<Self>, at: MemberRef, border: u64, undecided: Vec<u64>) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            {
                let mut inner = device.lock();
                device.live(&mut inner, &at)?;
            }
            let record = LogRecord::ManifestTrimmed { volume: at.volume, set: at.set, border, undecided };
            device.commit(vec![record]).await.map(|_| ())
        })
    }

    /// Frees what the register no longer counts (P2, P5).
    pub(crate) fn registered(self: &Arc<Self>, view: RegisterView) -> NodeResult<()> {
        self.spawn_call(|device| async move {
            device.check_writable()?;
            if view.deleted {
                return device.free_volume(view).await;
            }
            let volume = view.volume;
            let is_old_set = |set: &SetId| match view.set {
                // Of what is newer nothing can be registered any more once a newer owner has taken the volume.
                Some(registered) => *set < registered || (*set != registered && set.generation < view.generation),
                None => set.generation < view.generation,
            };
            let oldest = view.set.map_or(view.generation, |registered| registered.generation);
            let is_old_shard = |segment: SegmentName| segment.volume == view.volume && segment.generation < oldest;
            // Closed first: no append may begin in space that is about to be free.
            {
                let mut inner = device.lock();
                let below = inner.closed_below.entry(view.volume).or_insert(view.generation);
                *below = view.generation.max(*below);
                for ((_, set), member) in inner.state.members.range_mut(sets_of(volume)) {
                    member.closed |= is_old_set(set);
                }
            }
            // Nobody says it again: what their last writes hold would stay.
            device.wait_for_writes(volume, is_old_set).await;
            let records: Vec<LogRecord> = {
                let mut inner = device.lock();
                let members = inner.state.members.range(sets_of(volume));
                let members = members.filter(|((_, set), member)| is_old_set(set) && member.in_flight == 0);
                let mut records: Vec<LogRecord> =
                    members.map(|(&(volume, set), _)| LogRecord::MemberFreed { volume, set }).collect();
                for (&shard, open) in &mut inner.state.open_shards {
                    if is_old_shard(shard.segment) && open.in_flight == 0 {
                        // Nothing is appended to it and nobody finishes it until the record is written.
                        open.finishing = true;
                        records.push(LogRecord::OpenShardFreed { shard });
                    }
                }
                records
            };
            if records.is_empty() || device.postpone_register(view) {
                return Ok(());
            }
            let committed = device.commit(records).await?;
            device.flush().await?;
            device.give_back(&committed.freed);
            Ok(())
        })
    }
}
