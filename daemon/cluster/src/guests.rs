//! The record of each guest (docs/design/guests.md#guest-records). The format is in docs/format/guests.md.
//!
//! The records are in tables of release 0.3.0, under names that it ignores, so schedules can use them during an upgrade.

use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{ApiError, GuestState};
use xsan_types::{NodeId, VolumeId};

const GUESTS: &str = "guests/";
const UNPACKED_BYTES_MAX: usize = 4 << 20;

/// Derived from a guest's identity, so it is the same on every host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GuestId(pub u64);

impl GuestId {
    /// That of the guest with this UUID or other identity.
    pub fn of(identity: &str) -> Self {
        Self(blake3::hash(identity.as_bytes()).as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)))
    }
}

impl std::fmt::Display for GuestId {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:016x}", self.0)
    }
}

/// Everything that holds the state of a guest, besides its definition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parts {
    /// Pairs of a target device and the name of its volume. As in the definition, the name decides.
    pub disks: Vec<(String, String)>,
    /// Its host stores UEFI variables for it.
    pub has_firmware: bool,
    /// It has the state of a TPM, in files or in a volume.
    pub has_tpm: bool,
    /// What XSAN cannot store.
    pub omissions: Vec<String>,
    /// Describes the disks that its definition excludes from recovery points.
    pub exclusions: Vec<String>,
}

impl Parts {
    /// The volumes that exist.
    pub fn volumes<'a>(&'a self, view: &'a MetaState) -> impl Iterator<Item = VolumeId> + 'a {
        self.disks.iter().filter_map(|(_, name)| Some(view.volume_named(name)?.id))
    }
}

/// A guest, as the host on which it ran last has described it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestRecord {
    /// Its name in libvirt, or its number in Proxmox VE.
    pub name: String,
    /// It is a guest of Proxmox VE.
    pub is_proxmox: bool,
    /// That host, even if it no longer defines the guest.
    pub node: NodeId,
    /// Its state there.
    pub state: GuestState,
    /// How often it was seen to start or resume. After the first time, `node` is more than the first host that has found it.
    pub starts: u32,
    /// When it became undefined, in milliseconds since 1970.
    pub undefined_millis: u64,
    /// What holds its state.
    pub parts: Parts,
    /// The other hosts that define it, each with the names of the volumes that it has there.
    pub others: BTreeMap<NodeId, BTreeSet<String>>,
    /// The boot of `node` in which it has its process; 0 without one, or if that host was stopped on purpose.
    pub boot: u64,
    /// The most memory that it can use, in bytes.
    pub memory_bytes: u64,
    /// A hash of what else it needs of a host.
    pub needs: u64,
    /// The highest ID of its volumes. A later volume has only got one of their names.
    pub newest_volume: VolumeId,
    /// Its restarts.
    pub restart: crate::attempts::Restart,
}

impl Record for GuestRecord {
    const TABLE: Table = Table::BackupTasks;
}

/// The records of the cluster whose names begin with `prefix`, each with the rest of its name.
pub fn prefixed<'a, R: Record>(view: &'a MetaState, prefix: &str) -> impl Iterator<Item = (&'a str, R)> + use<'a, R> {
    let (records, prefix) = (view.records_from::<R>(None, prefix), prefix.to_owned());
    let records = records.map_while(move |(name, value)| Some((name.strip_prefix(&prefix)?, value)));
    records.filter_map(|(name, value)| Some((name, value.ok()?)))
}

impl GuestRecord {
    /// The guest with this ID.
    pub fn of(view: &MetaState, id: GuestId) -> Option<Self> {
        view.record(None, &format!("{GUESTS}{id}")).ok()?
    }

    /// All guests, including undefined ones.
    pub fn all(view: &MetaState) -> impl Iterator<Item = (GuestId, Self)> {
        prefixed(view, GUESTS).filter_map(|(id, record)| Some((GuestId(u64::from_str_radix(id, 16).ok()?), record)))
    }

    /// A defined guest other than `id` that uses a volume.
    pub fn other_user(view: &MetaState, id: GuestId, volume: VolumeId) -> Option<Self> {
        let uses = |it: &Self| it.is_defined() && it.parts.volumes(view).any(|it| it == volume);
        Self::all(view).find(|(other, it)| *other != id && uses(it)).map(|(_, it)| it)
    }

    /// The guests that a plan of all guests has.
    pub fn all_but<'a>(
        view: &'a MetaState,
        excluded: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = (GuestId, Self)> + 'a {
        Self::all(view).filter(|(_, it)| it.is_defined() && !it.restart.is_drill && !excluded.contains(&it.name))
    }

    /// The guest with this ID or name.
    ///
    /// # Errors
    /// There is none, or the name is ambiguous.
    pub fn find(view: &MetaState, name: &str) -> Result<(GuestId, Self), ApiError> {
        let all = Vec::from_iter(Self::all(view));
        xsan_api::select_guest(all.iter().map(|it| (it.0.to_string(), it.1.name.as_str(), it.1.state, it)), name)
            .cloned()
    }

    /// Whether any host defines it.
    pub fn is_defined(&self) -> bool {
        self.state != GuestState::Undefined || !self.others.is_empty()
    }

    /// Whether it has a process.
    pub fn is_active(&self) -> bool {
        matches!(self.state, GuestState::Running | GuestState::Paused)
    }

    /// Whether it has a process, or waits for one.
    pub fn should_run(&self) -> bool {
        self.is_active() || self.restart.due.is_some_and(|due| !due.stays_off)
    }

    /// The guests whose records differ from those in `before`.
    pub fn changed<'a>(view: &'a MetaState, before: &'a MetaState) -> impl Iterator<Item = GuestId> + 'a {
        let keys = view.changed_records(before).filter(|key| key.table == Self::TABLE);
        keys.filter_map(|key| u64::from_str_radix(key.name.strip_prefix(GUESTS)?, 16).ok().map(GuestId))
    }

    /// `libvirt` or `proxmox`.
    pub fn hypervisor(&self) -> &'static str {
        if self.is_proxmox { "proxmox" } else { "libvirt" }
    }

    /// Makes a transaction fail if the record changes.
    pub fn require(view: &MetaState, records: &mut Transaction, id: GuestId) {
        records.require::<Self>(view, None, &format!("{GUESTS}{id}"));
    }

    /// Sets or removes a record. If it is unchanged, nothing is added.
    pub fn set(view: &MetaState, records: &mut Transaction, id: GuestId, value: Option<&Self>) {
        records.set(view, None, &format!("{GUESTS}{id}"), value);
    }
}

/// Compressed bytes of a guest. The name of the record makes it a secret, which the data disks never get.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Packed(pub Vec<u8>);

impl Record for Packed {
    const TABLE: Table = Table::Replication;
}

impl Packed {
    pub fn of(bytes: &[u8]) -> Self {
        Self(lz4_flex::block::compress_prepend_size(bytes))
    }

    pub fn unpack(&self) -> Option<Vec<u8>> {
        let (length, block) = self.0.split_first_chunk()?;
        lz4_flex::block::decompress(block, (u32::from_le_bytes(*length) as usize).min(UNPACKED_BYTES_MAX)).ok()
    }
}

/// The stored definition of a guest.
pub struct Definition;

impl Definition {
    /// That of a guest, unless it is too large for a record.
    pub fn of(view: &MetaState, id: GuestId) -> Option<String> {
        String::from_utf8(view.record::<Packed>(None, &format!("guest/~{id}")).ok()??.unpack()?).ok()
    }

    /// Sets or removes it. If it is unchanged, nothing is added.
    pub fn set(view: &MetaState, records: &mut Transaction, id: GuestId, text: Option<&str>) {
        let packed = text.map(|text| Packed::of(text.as_bytes()));
        let fitting = packed.filter(|it| it.0.len() + 8 < raft_meta::records::RECORD_BYTES_MAX);
        records.set(view, None, &format!("guest/~{id}"), fitting.as_ref());
    }
}

/// A plan that names a guest.
#[derive(Clone, Copy, Debug)]
pub enum PlanId {
    /// The schedule with this ID. Its records are removed with it.
    Schedule(u32),
    /// The replication group with this ID.
    Group(u64),
}

/// The guest that a plan has found under a name. The plan keeps it when it is renamed.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Binding {
    name: String,
    guest: GuestId,
}

impl Record for Binding {
    const TABLE: Table = Table::BackupTasks;
}

impl PlanId {
    fn key(self) -> String {
        match self {
            Self::Schedule(id) => format!("{id:08x}/bound"),
            Self::Group(id) => format!("groups/{id:016x}"),
        }
    }

    /// The guest that this plan means by `name`. If that is undefined, a new one with its name and one of its volumes succeeds it.
    ///
    /// A plan of release 0.3.0 and a promoted group are not bound yet. Their guest must have one of their `volumes`.
    pub fn guest(self, view: &MetaState, name: &str, volumes: &BTreeSet<VolumeId>) -> Option<(GuestId, GuestRecord)> {
        let binding = view.record::<Binding>(None, &self.key()).ok().flatten().filter(|it| it.name == name);
        let Some((id, bound)) = binding.and_then(|it| Some((it.guest, GuestRecord::of(view, it.guest)?))) else {
            let named = GuestRecord::all(view).filter(|(id, it)| it.name == name || *id == GuestId::of(name));
            let own = named.filter(|(_, it)| it.parts.volumes(view).any(|volume| volumes.contains(&volume)));
            return own.max_by_key(|(_, it)| it.is_defined());
        };
        let has_volume = |name: &String| bound.parts.disks.iter().any(|(_, other)| other == name);
        let succeeds = |(_, it): &(GuestId, GuestRecord)| it.parts.disks.iter().any(|(_, name)| has_volume(name));
        let successor = (!bound.is_defined()).then(|| GuestRecord::find(view, &bound.name).ok().filter(succeeds));
        Some(successor.flatten().unwrap_or((id, bound)))
    }

    /// Records which guest a name means, or removes that record. If it is unchanged, nothing is added.
    pub fn bind(self, view: &MetaState, records: &mut Transaction, guest: Option<(&str, GuestId)>) {
        let binding = guest.map(|(name, guest)| Binding { name: name.to_owned(), guest });
        records.set(view, None, &self.key(), binding.as_ref());
    }

    /// The guests to which plans are bound.
    pub fn bound(view: &MetaState) -> BTreeSet<GuestId> {
        let keys = view.backup_schedules.values().map(|it| Self::Schedule(it.id).key());
        let of_schedules = keys.filter_map(|key| view.record::<Binding>(None, &key).ok()?);
        of_schedules.chain(prefixed(view, "groups/").map(|(_, it)| it)).map(|it| it.guest).collect()
    }
}

/// The volume whose backup was restored to a volume.
#[derive(Serialize, Deserialize)]
pub struct RestoredFrom(pub VolumeId);

impl Record for RestoredFrom {
    const TABLE: Table = Table::Plans;
}

/// The volume that takes the place of a deleted one in plans: it has its name, and is its complete restore.
pub fn successor(view: &MetaState, deleted: VolumeId, last_name: &str) -> Option<VolumeId> {
    let named = view.volume_named(last_name)?.id;
    let RestoredFrom(original) = view.record(Some(named), "restored").ok()??;
    (original == deleted && view.incomplete(named).is_none()).then_some(named)
}

impl RestoredFrom {
    /// Records it for the volume that a batch creates, unless hosts of release 0.3.0 may still be in the cluster.
    pub fn put(&self, view: &MetaState, records: &mut Transaction) {
        if view.version() >= raft_meta::format::GUESTS_SINCE {
            records.put(view, Some(raft_meta::NEW_VOLUME), "restored", self);
        }
    }
}

/// The volumes that have a label, except those that cannot be in a recovery point yet.
pub fn labeled<'a>(view: &'a MetaState, label: &'a str) -> impl Iterator<Item = VolumeId> + 'a {
    let has_label = move |it: &VolumeId| xsan_api::Labels::from(view.labels(*it, None)).matches(label);
    view.volume_names.values().copied().filter(has_label).filter(|it| view.incomplete(*it).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_have_the_documented_bytes() {
        let (disks, omissions) = (vec![("a".into(), "v".into())], vec!["o".into()]);
        let record = GuestRecord {
            name: "w".into(),
            node: NodeId(2),
            state: GuestState::Running,
            starts: 1,
            undefined_millis: 9,
            parts: Parts { disks, has_firmware: true, has_tpm: false, omissions, exclusions: vec!["e".into()] },
            others: [(NodeId(3), ["x".into()].into())].into(),
            boot: 4,
            memory_bytes: 5,
            needs: 6,
            newest_volume: VolumeId(7),
            ..GuestRecord::default()
        };
        let bytes = b"\x01w\x00\x02\x03\x01\x09\x01\x01a\x01v\x01\x00\x01\x01o\x01\x01e\x01\x03\x01\x01x\x04\x05\x06\x07\0\0\0\0\0";
        assert_eq!(postcard::to_vec(&record).unwrap(), bytes);
        assert_eq!(postcard::to_vec(&Binding { name: "w".into(), guest: GuestId(5) }).unwrap(), b"\x01w\x05");
        assert_eq!(GuestId::of("").to_string(), "a6a1f9f5b94913af");
    }
}
