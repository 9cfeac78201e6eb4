//! The records of replication (docs/format/replication.md). A changed field is a changed format.

use crate::{Result, invalid, refused};
use raft_meta::{MetaState, PinId, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xsan_api::ReplicationRole;
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId};
use xsan_types::{ErrorKind, NodeId, PoolId, VolumeId};
use xsan_wire::site::Fingerprint;

pub(crate) const VOLUMES_MAX: usize = 32;
pub(crate) const GROUPS_MAX: usize = 1024;
const EVERY_SECONDS_MAX: u32 = 7 * 86_400;
const SELECTOR_BYTES_MAX: usize = 255;
pub(crate) const DEFINITION_BYTES_MAX: usize = 60 << 10;

/// Identifies a volume on both sites.
pub(crate) type Key = u32;
/// Identifies a recovery point on both sites.
pub(crate) type PointId = u64;

/// A record of the cluster whose name has a prefix.
pub(crate) trait Named: Record {
    const PREFIX: &str;
    const NOUN: &str;

    /// Adds the fields that other records store.
    fn completed(self, _view: &MetaState, _name: &str) -> Result<Self> {
        Ok(self)
    }

    fn get(view: &MetaState, name: &str) -> Result<Option<Self>> {
        view.record::<Self>(None, &format!("{}{name}", Self::PREFIX))?.map(|it| it.completed(view, name)).transpose()
    }

    fn find(view: &MetaState, name: &str) -> Result<Self> {
        let message = || format!("{} {name:?} does not exist", Self::NOUN);
        Self::get(view, name)?.ok_or_else(|| refused(ErrorKind::NotFound, message(), "see `xsan replication list`"))
    }

    fn all(view: &MetaState) -> impl Iterator<Item = (&str, Self)> {
        let records = view.records_from::<Self>(None, Self::PREFIX);
        let records = records.map_while(|(name, value)| Some((name.strip_prefix(Self::PREFIX)?, value)));
        records.filter_map(|(name, value)| Some((name, value.ok()?.completed(view, name).ok()?)))
    }

    fn put(&self, view: &MetaState, records: &mut Transaction, name: &str) {
        records.put(view, None, &format!("{}{name}", Self::PREFIX), self);
    }

    fn delete(view: &MetaState, records: &mut Transaction, name: &str) {
        records.delete::<Self>(view, None, &format!("{}{name}", Self::PREFIX));
    }
}

macro_rules! named {
    ($($record:ident $prefix:literal $noun:literal),+) => {$(
        impl Record for $record {
            const TABLE: Table = Table::Replication;
        }

        impl Named for $record {
            const PREFIX: &str = $prefix;
            const NOUN: &str = $noun;
        }
    )+};
}

named!(
    Peer "peer/" "peer",
    AllGuests "all/" "replication group",
    Marks "marks/" "the marks of",
    Guest "guest/" "the definition of",
    // The metadata keeps what has this prefix off the data disks.
    Former "guest/" "the former definition",
    Unfound "unfound/" "the missing guest of"
);

impl Record for Group {
    const TABLE: Table = Table::Replication;
}

impl Named for Group {
    const PREFIX: &str = "group/";
    const NOUN: &str = "replication group";

    fn completed(self, view: &MetaState, name: &str) -> Result<Self> {
        Ok(Self { marks: Marks::get(view, name)?.unwrap_or_default(), ..self })
    }
}

/// Another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Peer {
    /// `None` until an invitation is accepted.
    pub key: Option<Fingerprint>,
    pub addresses: Vec<String>,
    pub invitation: Option<Invited>,
    pub accepts_groups: bool,
    pub pool: Option<PoolId>,
    /// Bytes per second.
    pub limit: Option<u64>,
    /// It has answered the last poll.
    pub is_reached: bool,
    /// Why that poll failed, or why a group that it offers has no replica.
    pub fault: Option<Fault>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invited {
    pub secret_hash: [u8; 32],
    pub expires_millis: u64,
    /// Only the same key can repeat it.
    pub is_used: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub message: String,
    pub next_step: Option<String>,
    /// It does not end by itself.
    pub is_lasting: bool,
}

impl Fault {
    /// Only a success shows that a lasting fault has ended. A passing one, such as a lost connection, merely hides it.
    pub fn after(self, previous: Option<&Self>) -> Self {
        Self { is_lasting: self.is_lasting || previous.is_some_and(|it| it.is_lasting), ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Primary,
    /// `last` is known to equal the volumes.
    Demoted {
        last: Option<PointId>,
    },
    /// `handed_over` is the last point, while the peer may still have to take over from it.
    Replica {
        handed_over: Option<PointId>,
    },
}

impl Role {
    pub const REPLICA: Self = Self::Replica { handed_over: None };

    pub fn shown(self) -> ReplicationRole {
        match self {
            Self::Primary => ReplicationRole::Primary,
            Self::Demoted { .. } => ReplicationRole::Demoted,
            Self::Replica { .. } => ReplicationRole::Replica,
        }
    }

    pub fn is_replica(self) -> bool {
        matches!(self, Self::Replica { .. })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selection {
    /// The members that are selected.
    Volumes,
    Label(String),
    Guest(String),
}

/// What the primary decides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub selection: Selection,
    pub every_seconds: u32,
    pub warn_seconds: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub volume: VolumeId,
    /// Otherwise only older points have it.
    pub is_selected: bool,
    /// A transfer may have written a part of it.
    pub is_torn: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Point {
    pub id: PointId,
    /// When the primary was last known to have this content.
    pub current_millis: u64,
    /// `None` if this site has cut it.
    pub received_millis: Option<u64>,
    pub pins: BTreeMap<Key, PinId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub point: PointId,
    pub base: Option<PointId>,
    /// The bytes of each volume that are durable.
    pub cursors: BTreeMap<Key, u64>,
    pub total_bytes: u64,
    pub eta_seconds: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Promotion {
    /// It waits for the handover.
    Planned,
    Decided {
        point: PointId,
        epoch: u64,
    },
}

/// The group as the peer last reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub role: Role,
    pub epoch: u64,
    /// Its lasting fault.
    pub fault: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub id: u64,
    pub peer: String,
    pub role: Role,
    pub epoch: u64,
    pub settings: Settings,
    pub keep_days: u32,
    pub created_millis: u64,
    pub members: BTreeMap<Key, Member>,
    /// The oldest first.
    pub points: Vec<Point>,
    /// The newest point that both sites are known to have.
    pub common: Option<PointId>,
    /// The first bytes of the cluster's key, if only transfers have changed the volumes since it has had that key.
    pub received_under: Option<u64>,
    pub runner: Option<NodeId>,
    pub transfer: Option<Transfer>,
    pub promotion: Option<Promotion>,
    pub seen: Option<Seen>,
    /// Why the runner's last attempt failed, or why the primary could not cut a point.
    pub fault: Option<Fault>,
    /// Its pool is too full for a round.
    pub is_suspended: bool,
    /// A record of its own, because release 0.3.0 reads this one.
    #[serde(skip)]
    pub marks: Marks,
}

/// What a site knows of a group beyond its points. It is empty before feature version 26.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marks {
    /// Of this site's points, and of the one in transfer.
    pub flaws: BTreeMap<PointId, Flaws>,
    /// The bytes that transfers have written to each member since its last point.
    pub half_written: BTreeMap<Key, u64>,
    /// The members that rounds leave out, each with the bytes that did not suffice for it.
    pub omitted: BTreeMap<Key, u64>,
    /// The volumes of the last offer that a replica cannot receive, each with its name and the cause.
    pub refused: BTreeMap<Key, (String, Fault)>,
    pub alarms: BTreeMap<Key, Alarm>,
    /// The replica's last one.
    pub report: Option<Report>,
    /// The newest point of the replica, if the primary has released its snapshots.
    pub released: Option<Point>,
    /// What the points have of their guest. A received one has only omissions.
    pub descriptions: BTreeMap<PointId, Description>,
    /// The members of a primary that were deleted, each with its last name.
    pub lost: BTreeMap<Key, (VolumeId, String)>,
    /// The starts of the guest at this site before its promotion, until the group has followed that guest.
    pub former_starts: Option<u32>,
    /// For how many months and years a replica keeps the first point of each.
    pub periods: raft_meta::Periods,
}

/// What a point has of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Description {
    /// The guest whose definition of that instant it has.
    pub guest: Option<GuestId>,
    pub has_firmware: bool,
    pub has_tpm: bool,
    /// Why it lacks something.
    pub omissions: Vec<String>,
}

pub(crate) type Flaws = BTreeMap<Key, Flaw>;

/// How a point falls short of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Flaw {
    pub is_omitted: bool,
    /// The volume was suspect, or the primary could not read some blocks.
    pub is_suspect: bool,
    /// This site cannot read some blocks.
    pub is_damaged: bool,
    /// The spans with those blocks, in order. The snapshot is no base for them.
    pub spans: Vec<Range<u64>>,
}

/// The damage that the hosts have reported of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Alarm {
    /// When its newest shard was found that cannot be repaired.
    pub found_millis: u64,
    pub lost_segments: u64,
    /// The offset at which the search for the unreadable blocks continues; `None`: it has ended.
    pub cursor: Option<u64>,
}

/// What a replica says of its newest point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub point: Option<PointId>,
    pub volumes: BTreeSet<Key>,
    pub suspect: BTreeSet<Key>,
    pub is_damaged: bool,
    /// A new point would be better, even with the same content.
    pub wants_point: bool,
}

/// A plan that gives each guest a group of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AllGuests {
    pub peer: String,
    pub excluded: std::collections::BTreeSet<String>,
    pub every_seconds: u32,
    pub warn_seconds: Option<u32>,
    /// The IDs of its groups, each with whether it has these settings.
    pub groups: BTreeMap<u64, bool>,
    /// Why a guest has no group.
    pub fault: Option<String>,
}

/// The guest of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Guest {
    pub definition: String,
    /// Pairs of a target device and a volume.
    pub disks: Vec<(String, Key)>,
}

/// What the [`Guest`] of a group was when these points were cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Former {
    pub points: Vec<PointId>,
    pub guest: Option<Guest>,
}

/// Why the primary's last search for its guest has failed, or what a demoted site could not store of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unfound(pub String);

impl Settings {
    pub fn check(&self) -> Result<()> {
        if !(1..=EVERY_SECONDS_MAX).contains(&self.every_seconds) {
            return invalid("the interval must be between a second and a week", "");
        }
        if self.warn_after_seconds() <= self.every_seconds {
            return invalid(
                "the age from which health warns must exceed the interval",
                "raise that age, or shorten the interval",
            );
        }
        match &self.selection {
            Selection::Label(text) | Selection::Guest(text)
                if text.split(',').any(str::is_empty)
                    || text.len() > SELECTOR_BYTES_MAX
                    || text.contains(char::is_control) =>
            {
                invalid(format!("a label or a guest needs 1 to {SELECTOR_BYTES_MAX} printable characters"), "")
            }
            _ => Ok(()),
        }
    }

    pub fn warn_after_seconds(&self) -> u32 {
        self.warn_seconds.unwrap_or(self.every_seconds.saturating_mul(2).saturating_add(300))
    }
}

impl Group {
    /// The guest that it selects at this site.
    pub fn guest(&self, view: &MetaState) -> Option<(GuestId, GuestRecord)> {
        let Selection::Guest(name) = &self.settings.selection else { return None };
        PlanId::Group(self.id).guest(view, name, &self.selected().map(|(_, volume)| volume).collect())
    }

    /// Whether the guest has neither run here nor been updated since a promotion. Its hypervisor may then have an old state.
    pub fn awaits_guest(&self, view: &MetaState) -> bool {
        self.marks.former_starts.is_some_and(|former| self.guest(view).is_none_or(|(_, it)| it.starts <= former))
    }

    pub fn new(id: u64, peer: &str, role: Role, settings: Settings, now_millis: u64) -> Self {
        Self {
            id,
            peer: peer.to_owned(),
            role,
            epoch: 1,
            settings,
            keep_days: 7,
            created_millis: now_millis,
            members: BTreeMap::new(),
            points: Vec::new(),
            common: None,
            received_under: None,
            runner: None,
            transfer: None,
            promotion: None,
            seen: None,
            fault: None,
            is_suspended: false,
            marks: Marks::default(),
        }
    }

    pub fn point(&self, id: Option<PointId>) -> Option<&Point> {
        self.points.iter().find(|point| Some(point.id) == id)
    }

    pub fn selected(&self) -> impl Iterator<Item = (Key, VolumeId)> + '_ {
        self.members.iter().filter(|(_, member)| member.is_selected).map(|(key, member)| (*key, member.volume))
    }

    /// The names of the members with these keys.
    pub fn names(&self, view: &MetaState, keys: impl IntoIterator<Item = Key>) -> Vec<String> {
        let own = |key| Some(volume_name(view, self.members.get(&key)?.volume)?.to_owned());
        let name = |key| own(key).or_else(|| Some(self.marks.refused.get(&key)?.0.clone()));
        let mut names: Vec<_> = keys.into_iter().filter_map(name).collect();
        names.sort();
        names.dedup();
        names
    }

    /// The points that a failover can use, the oldest first.
    pub fn intact_points<'a>(&'a self, view: &'a MetaState) -> impl Iterator<Item = &'a Point> {
        self.points.iter().filter(|point| point.is_intact(view))
    }
}

impl Point {
    pub fn is_intact(&self, view: &MetaState) -> bool {
        self.pins.values().all(|pin| snapshot_name(view, *pin).is_some())
    }

    /// The name of its snapshots.
    pub fn name(&self, view: &MetaState) -> String {
        self.pins.values().find_map(|pin| snapshot_name(view, *pin)).unwrap_or_default().to_owned()
    }

    /// The name of its snapshot of a member.
    pub fn snapshot<'a>(&self, view: &'a MetaState, key: Key, volume: VolumeId) -> Option<&'a str> {
        snapshot_name(view, *self.pins.get(&key).filter(|pin| pin.volume == volume)?)
    }
}

/// The label of a received snapshot that has the name of its volume at that time.
pub(crate) const NAME_LABEL: &str = "replication/volume";

/// The name that the volume of a snapshot had at the primary.
pub(crate) fn name_at(view: &MetaState, pin: PinId) -> Option<String> {
    let current = volume_name(view, pin.volume)?;
    Some(view.labels(pin.volume, Some(pin.root)).labels.remove(NAME_LABEL).unwrap_or_else(|| current.to_owned()))
}

/// `None` if the volume is deleted or in the trash.
pub(crate) fn volume_name(view: &MetaState, volume: VolumeId) -> Option<&str> {
    view.volume(volume).filter(|_| !view.is_trashed(volume)).map(|volume| volume.name.as_str())
}

fn snapshot_name(view: &MetaState, pin: PinId) -> Option<&str> {
    volume_name(view, pin.volume)?;
    view.snapshots_of(pin.volume).find(|(root, ..)| *root == pin.root).map(|(_, _, snapshot)| snapshot.name.as_str())
}
