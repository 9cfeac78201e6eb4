//! Rules of the protocol that are broken on purpose, between a gateway and those it asks. The simulator must see each
//! by the harm it does, or it proves nothing. `C` and `H` number the counterexamples of `tests/sim/model/README.md`.

use raft_meta::{Command, MetaError, MetaState, Outcome, SafeguardCommand, Volume};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use xsan_env::Buf;
use xsan_env::memory::mix;
use xsan_types::{
    Appended, BLOCK_BYTES, ClosedMember, DeviceId, MemberRef, MemberState, RegisterChange, RegisterError, SegmentName,
    SetId, ShardId, UNIT_BYTES, VolumeId,
};
use xsan_wire::node::{NodeApi, NodeError, NodeResult, PutShard, ShardInfo};

use crate::link::Seen;
use crate::mix::Fault;
use crate::run::Failure;
use crate::shape::Shape;

/// Which rule is broken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Canary {
    /// None.
    #[default]
    Off,
    /// P4: some records are answered by all members without being written (C1, C12).
    AppendLies,
    /// P4: a flush is answered without being done.
    FlushLies,
    /// P4: every append counts as flushed, as if no disk had a volatile cache.
    CacheIsIgnored,
    /// P3: a member that was started again answers flushes as if it were the one before (C4).
    RestartedFlushes,
    /// P3, P10: a member that lost power is taken for one that has all it acknowledged (C2).
    FlushedIsWhole,
    /// P10: a member that does not know its set any more is taken for one with an empty log (C3).
    LostIsEmpty,
    /// P5: what is copied to a new set before it is registered is not there (C5, C6).
    CopyLies,
    /// P10: a member that is closed answers appends as if it took them (C7).
    ClosedTakes,
    /// P10: a node that does not answer is taken for one that has no shard (C11).
    OfflineIsAbsent,
    /// P2: a change of the register that was refused is taken for done (C13, C18).
    RefusedIsDone,
    /// P6: a segment counts as sealed though some of its shards were not stored (C14).
    SealLies,
    /// P7: a name that is listed is deleted.
    DeletesListed,
    /// P7: a checkpoint counts as registered and is not. What the registered one lists is deleted, the sources of the cleaner
    /// among it.
    FreesEarly,
    /// P7: the sources of the cleaner go, and no node has their copy.
    CopyForgotten,
    /// P8: a member confirms reads though it is closed (C17).
    ConfirmLies,
    /// P10: all members show zeroes in the place of some records (H9).
    ReplicaLies,
    /// What a lost device held counts as rebuilt, and is not (docs/design/placement.md#rebuild).
    RebuiltLies,
    /// A helper says that it has filled positions, and has not (docs/design/placement.md#helpers).
    HelperLies,
    /// P7: an owner hears nothing of pins, and keeps nothing for them.
    PinsForgotten,
    /// Pinned segments are deleted, and no node has their pack (docs/design/space.md#packs).
    PackForgotten,
    /// No node has space for a pack, so snapshots retain garbage (docs/design/space.md#packs).
    NeverPacks,
    /// P13: a segment is called cold, and the bucket does not have it any more.
    BucketForgets,
    /// P9: positions answer bands that begin within a row, and store zeroes.
    BandLies,
    /// The positions of a device that was given up are not remembered (docs/design/disks.md#returning-disks).
    PositionsForgotten,
    /// A rebuild goes on though its device has returned (docs/design/placement.md#the-planner).
    NeverReverts,
    /// Data stays on its way to a full device though a new one has space (docs/design/placement.md#the-planner).
    NeverDiverts,
    /// P11: a shard with a wrong block is taken for one that is not there, so nothing is salvaged.
    DamagedIsAbsent,
    /// No write ever seems old, so a disk whose writes hang is taken for well (docs/design/disks.md#stalled-disks).
    WritesNeverAge,
    /// Nobody probes a disk (docs/design/disks.md#detection).
    NeverProbes,
    /// Devices that were given up are taken for away (docs/design/disks.md#giving-up).
    GivenUpIsOffline,
    /// A hold on the feature version has no effect (docs/design/metadata.md#holding-the-feature-version).
    HoldIsIgnored,
    /// R7: a read that fails returns zeroes.
    ErrorsAreZeroes,
    /// R4: a salvage does not list its doubtful ranges.
    SalvageHidesDoubts,
    /// Shards that status relies on do not survive a restart (docs/design/management.md#survival).
    ShardsAreVolatile,
    /// Commands discard disks without asking for consent (docs/design/management.md#survival).
    ConsentIsAssumed,
}

impl Canary {
    /// Those that must be seen, and a seed in which each was.
    pub const SEEN: [(Self, u64); 35] = [
        (Self::AppendLies, 1),
        (Self::FlushLies, 6),
        (Self::CacheIsIgnored, 6),
        (Self::CopyLies, 4),
        (Self::ClosedTakes, 1),
        (Self::RefusedIsDone, 0x15),
        (Self::SealLies, 1),
        (Self::DeletesListed, 1),
        (Self::FreesEarly, 1),
        (Self::CopyForgotten, 2),
        (Self::ConfirmLies, 3),
        (Self::ReplicaLies, 1),
        (Self::RestartedFlushes, 3),
        (Self::FlushedIsWhole, 3),
        (Self::LostIsEmpty, 4),
        (Self::OfflineIsAbsent, 1),
        (Self::RebuiltLies, 0x6a),
        (Self::HelperLies, 1),
        (Self::PinsForgotten, 3),
        (Self::PackForgotten, 3),
        (Self::NeverPacks, 1),
        (Self::BucketForgets, 3),
        (Self::BandLies, 1),
        (Self::PositionsForgotten, 0xc),
        (Self::NeverReverts, 1),
        (Self::NeverDiverts, 1),
        (Self::DamagedIsAbsent, 0x5),
        (Self::WritesNeverAge, 1),
        (Self::NeverProbes, 1),
        (Self::GivenUpIsOffline, 1),
        (Self::HoldIsIgnored, 1),
        (Self::ErrorsAreZeroes, 1),
        (Self::SalvageHidesDoubts, 1),
        (Self::ShardsAreVolatile, 1),
        (Self::ConsentIsAssumed, 1),
    ];

    /// Whether only whole daemons have the rule.
    #[must_use]
    pub fn is_of_daemons(self) -> bool {
        matches!(self, Self::WritesNeverAge | Self::NeverProbes | Self::GivenUpIsOffline | Self::HoldIsIgnored)
            || self.is_beyond()
    }

    /// Whether the rule matters only when whole daemons lose more than the pool tolerates.
    #[must_use]
    pub fn is_beyond(self) -> bool {
        matches!(self, Self::ErrorsAreZeroes | Self::ShardsAreVolatile) || self.needs_loss()
    }

    /// Whether the rule matters only when data is lost. Its runs always destroy two data disks.
    #[must_use]
    pub fn needs_loss(self) -> bool {
        matches!(self, Self::SalvageHidesDoubts | Self::ConsentIsAssumed)
    }

    /// What has to happen for the rule to matter, if chance hardly ever brings it about.
    #[must_use]
    pub fn ordeal(self) -> Option<Fault> {
        match self {
            Self::FlushLies | Self::CacheIsIgnored => Some(Fault::Blackout),
            Self::RestartedFlushes => Some(Fault::LateFlush),
            Self::RefusedIsDone | Self::ConfirmLies | Self::ClosedTakes => Some(Fault::SecondGateway),
            Self::FlushedIsWhole | Self::LostIsEmpty | Self::OfflineIsAbsent => Some(Fault::OneMember),
            _ => None,
        }
    }

    /// Whether the rule matters in such a cluster at all.
    #[must_use]
    pub fn matters_in(self, shape: &Shape) -> bool {
        match self {
            Self::RebuiltLies | Self::PositionsForgotten => shape.rebuild_after.is_some(),
            // Guests soon overwrite what the rebuild of their own volumes waits for.
            Self::NeverReverts => shape.rebuild_after.is_some() && !shape.idle.is_empty(),
            Self::NeverDiverts => shape.rebuild_after.is_some() && shape.can_spare_two() && !shape.idle.is_empty(),
            Self::FlushLies | Self::CacheIsIgnored => shape.write_through == 0,
            Self::DamagedIsAbsent => shape.scrub_every.is_some(),
            _ => true,
        }
    }

    /// Whether a run failed by what the rule is there to prevent. Mostly that is harm to guests' data.
    #[must_use]
    pub fn is_seen_in(self, failure: &Failure) -> bool {
        match self {
            Self::PositionsForgotten => {
                ["positions again", "sent it again"].iter().any(|sign| failure.what.contains(sign))
            }
            Self::HelperLies => failure.what.contains("not on all positions"),
            Self::NeverPacks => failure.what.contains("the space does not settle"),
            Self::NeverReverts => failure.what.contains("does not turn back"),
            Self::NeverDiverts => failure.what.contains("is not diverted"),
            Self::DamagedIsAbsent => failure.what.contains("is not mended"),
            Self::WritesNeverAge => {
                ["is not called down", "sees an error"].iter().any(|sign| failure.what.contains(sign))
            }
            Self::NeverProbes => failure.what.contains("is taken for well"),
            Self::GivenUpIsOffline => failure.what.contains("are still waited for"),
            Self::HoldIsIgnored => failure.what.contains("the held feature version has risen"),
            Self::ErrorsAreZeroes => failure.what.contains("returns wrong data"),
            Self::SalvageHidesDoubts => failure.what.contains("differs from the report of its salvage"),
            Self::ShardsAreVolatile => failure.what.contains("is reported as readable, and is not after a restart"),
            Self::ConsentIsAssumed => failure.what.contains("no command has asked for consent"),
            _ => failure.is_of_data(),
        }
    }
}

/// Lies for a canary, to all gateways alike.
#[derive(Default)]
pub struct Liar {
    /// What it lies about.
    pub canary: Canary,
    /// The registers, as somebody saw them last.
    seen: OnceLock<Seen>,
    last_shard: Mutex<Option<SegmentName>>,
    /// What cleaners have written, if that is to be forgotten.
    copies: Mutex<BTreeSet<SegmentName>>,
}

/// True for one of `of` places, the same for everybody who asks.
fn is_chosen(segment: SegmentName, offset: u64, of: u64) -> bool {
    mix(segment.number ^ offset.rotate_left(32)).is_multiple_of(of)
}

impl Liar {
    /// One that breaks this rule.
    #[must_use]
    pub fn new(canary: Canary) -> Arc<Self> {
        Arc::new(Self { canary, ..Self::default() })
    }

    pub(crate) fn knows(&self, seen: &Seen) {
        // Told once a run.
        let _ = self.seen.set(Arc::clone(seen));
    }

    fn registered(&self, volume: VolumeId) -> Option<SetId> {
        let seen = Arc::clone(&self.seen.get()?.lock().unwrap_or_else(PoisonError::into_inner));
        seen.volumes.get(&volume).and_then(|volume| volume.register().set.as_ref().map(|set| set.id))
    }

    /// Of a record that one member has nothing is lost, so all are told the same.
    pub(crate) fn drops_append(&self, segment: SegmentName, offset: u64) -> bool {
        self.canary == Canary::AppendLies && is_chosen(segment, offset, 20)
    }

    /// What a member gets of a record: nothing but zeroes while its set is not registered.
    pub(crate) fn copies(&self, member: &MemberRef, data: Buf) -> Buf {
        let is_copy = || self.registered(member.volume).is_some_and(|set| set < member.set);
        if self.canary == Canary::CopyLies && is_copy() { Buf::copied(&vec![0; data.len()]) } else { data }
    }

    /// What a position stores of what is appended to its shard. Footers, which end anywhere, begin with a row.
    pub(crate) fn bands(&self, offset: u64, data: Vec<Buf>) -> Vec<Buf> {
        let zeroes = |piece: &Buf| Buf::copied(&vec![0; piece.len()]);
        let lies = self.canary == Canary::BandLies && !offset.is_multiple_of(UNIT_BYTES);
        if lies { data.iter().map(zeroes).collect() } else { data }
    }

    pub(crate) fn takes(&self, answer: Result<Appended, NodeError>, end: u64) -> Result<Appended, NodeError> {
        match answer {
            Err(NodeError::Closed) if self.canary == Canary::ClosedTakes => Ok(Appended::unflushed(end)),
            Ok(appended) if self.canary == Canary::CacheIsIgnored => Ok(Appended { is_flushed: true, ..appended }),
            answer => answer,
        }
    }

    pub(crate) fn drops_flush(&self) -> bool {
        self.canary == Canary::FlushLies
    }

    pub(crate) fn has_flushed(&self, answer: Result<(), NodeError>) -> Result<(), NodeError> {
        match answer {
            Err(NodeError::NotLive { .. } | NodeError::Closed) if self.canary == Canary::RestartedFlushes => Ok(()),
            answer => answer,
        }
    }

    pub(crate) fn vouches(&self, volume: VolumeId, mut members: Vec<ClosedMember>) -> Vec<ClosedMember> {
        match self.canary {
            Canary::FlushedIsWhole => members.iter_mut().for_each(|member| member.state = MemberState::Whole),
            Canary::LostIsEmpty if members.is_empty() => {
                members.extend(self.registered(volume).map(|set| ClosedMember {
                    set,
                    state: MemberState::Whole,
                    manifest: Vec::new(),
                    replicas: Vec::new(),
                }));
            }
            _ => {}
        }
        members
    }

    pub(crate) fn hides_record(&self, segment: SegmentName, offset: u64) -> bool {
        self.canary == Canary::ReplicaLies && is_chosen(segment, offset, 4)
    }

    pub(crate) fn drops_shard(&self, shard: ShardId) -> bool {
        *self.last_shard.lock().unwrap_or_else(PoisonError::into_inner) = Some(shard.segment);
        self.canary == Canary::SealLies && is_chosen(shard.segment, u64::from(shard.index.0), 2)
    }

    fn forgotten(&self) -> MutexGuard<'_, BTreeSet<SegmentName>> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the cleaner is data that a serving owner seals, and that no manifest names.
    pub(crate) fn notes_shard(&self, put: &PutShard) {
        let segment = put.shard.segment;
        // Pages and roots of the index begin so (docs/format/index.md).
        let is_index = || put.data.first().is_some_and(|bytes| bytes.starts_with(b"XI"));
        let serves = || self.registered(segment.volume).is_some_and(|set| set.generation == segment.generation);
        if self.canary == Canary::CopyForgotten && put.shard.index.0 == 0 && !is_index() && serves() {
            self.forgotten().insert(segment);
        }
        // Only a pack has a page of maps (docs/format/segment.md).
        let has_map = |bytes: &Buf| bytes.chunks(BLOCK_BYTES as usize).any(|page| page.starts_with(b"XMAP"));
        if matches!(self.canary, Canary::PackForgotten | Canary::NeverPacks) && put.data.iter().any(has_map) {
            self.forgotten().insert(segment);
        }
    }

    pub(crate) fn refuses_shard(&self, shard: ShardId) -> bool {
        self.canary == Canary::NeverPacks && self.has_forgotten(shard.segment)
    }

    pub(crate) fn notes_in_manifest(&self, segment: SegmentName) {
        self.forgotten().remove(&segment);
    }

    pub(crate) fn has_forgotten(&self, segment: SegmentName) -> bool {
        self.forgotten().contains(&segment)
    }

    pub(crate) fn looks_for<T>(&self, answer: Result<T, NodeError>) -> Result<T, NodeError> {
        match answer {
            Err(NodeError::Unavailable) if self.canary == Canary::OfflineIsAbsent => Err(NodeError::NotFound),
            answer => answer,
        }
    }

    /// What a node says of a shard.
    pub(crate) fn tells_of(&self, node: &dyn NodeApi, device: DeviceId, shard: ShardId) -> NodeResult<ShardInfo> {
        let info = node.shard_info(device, shard);
        if self.canary != Canary::DamagedIsAbsent {
            return info;
        }
        let verified = node.verify_shard(device, shard);
        Box::pin(async move {
            if verified.await == Err(NodeError::Corrupt) { Err(NodeError::NotFound) } else { info.await }
        })
    }

    pub(crate) fn deletes_too(&self) -> Option<SegmentName> {
        let last = *self.last_shard.lock().unwrap_or_else(PoisonError::into_inner);
        last.filter(|_| self.canary == Canary::DeletesListed)
    }

    /// What the register is asked for in the place of `command`.
    pub(crate) fn asks_for(&self, mut command: Command, seen: &MetaState) -> Command {
        if self.canary == Canary::FreesEarly
            && let Command::ChangeRegister { volume, change: RegisterChange::Checkpoint(checkpoint), .. } = &mut command
            && let Some(before) = seen.volumes.get(volume).and_then(|volume| volume.register().checkpoint)
        {
            *checkpoint = before;
        }
        // An older version of the metadata, which knows no such rule.
        match (self.canary, command) {
            (
                Canary::PositionsForgotten,
                Command::RaiseVersion { .. } | Command::Safeguard(SafeguardCommand::Enable),
            ) => Command::AllowBands,
            (Canary::NeverReverts, Command::RaiseVersion { .. } | Command::Safeguard(SafeguardCommand::Enable)) => {
                Command::RememberPositions
            }
            (_, command) => command,
        }
    }

    /// The register as the writer wanted it, though somebody else has it.
    pub(crate) fn is_done(
        &self,
        asked: &Command,
        mut answer: Result<Outcome, MetaError>,
        seen: &MetaState,
    ) -> Result<Outcome, MetaError> {
        if let (Canary::PinsForgotten, Ok(Outcome::Register(register))) = (self.canary, &mut answer) {
            register.pins.clear();
        }
        let Command::ChangeRegister { volume, generation, version, change, .. } = asked else { return answer };
        if self.canary != Canary::RefusedIsDone
            || !matches!(answer, Err(MetaError::Register(RegisterError::NewerOwner { .. })))
        {
            return answer;
        }
        let Some(mut register) = seen.volumes.get(volume).map(Volume::register).cloned() else { return answer };
        (register.generation, register.version) = (*generation, *version + 1);
        match change {
            RegisterChange::Set(set) => register.set.clone_from(set),
            RegisterChange::Checkpoint(checkpoint) => register.checkpoint = Some(*checkpoint),
            RegisterChange::Commit { set, checkpoint } => {
                (register.set, register.checkpoint) = (Some(set.clone()), *checkpoint);
            }
            _ => return answer,
        }
        Ok(Outcome::Register(register))
    }
}
