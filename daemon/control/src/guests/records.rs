//! How what a host has read changes the record of a guest (docs/design/guests.md#guest-records).

use raft_meta::MetaState;
use xsan_api::GuestState;
use xsan_cluster::guests::{GuestRecord, Parts};
use xsan_cluster::maps::answers;
use xsan_types::NodeId;

/// A guest as one host defines it.
#[derive(Clone, Debug, Default)]
pub struct Sighting {
    /// Its name there.
    pub name: String,
    /// It is a guest of Proxmox VE.
    pub is_proxmox: bool,
    /// Its state there.
    pub state: GuestState,
    /// What holds its state there.
    pub parts: Parts,
    /// The boot of that host.
    pub boot: u64,
    /// See [`GuestRecord::memory_bytes`].
    pub memory_bytes: u64,
    /// See [`GuestRecord::needs`].
    pub needs: u64,
}

/// How strong the claim of a host is. Only a running guest shows which definition is current: the target of a migration has it
/// paused, and a fenced one serves no volume. A volume also moves for a snapshot, so that alone decides only until it has run.
fn rank(view: &MetaState, node: NodeId, state: GuestState, parts: &Parts, has_run: bool) -> [bool; 4] {
    let runs = state == GuestState::Running && view.node(node).is_some_and(|it| answers(it.state));
    let serves = parts.volumes(view).any(|id| view.hosts.served.get(&id).is_some_and(|it| it.node == node));
    let is_defined = state != GuestState::Undefined && view.node(node).is_some();
    [runs, is_defined, !has_run && !parts.disks.is_empty(), serves && (runs || !has_run)]
}

/// The record after `node` has seen the guest.
pub fn seen(view: &MetaState, old: Option<GuestRecord>, node: NodeId, new: Sighting) -> GuestRecord {
    let mut record = old.unwrap_or_else(|| GuestRecord { node, ..GuestRecord::default() });
    let names = |parts: &Parts| parts.disks.iter().map(|(_, name)| name.clone()).collect();
    // Only a running guest ends a restart. Until then, any other definition may be outdated.
    if new.state == GuestState::Running && record.restart.due.is_some() {
        record = super::restarts::started(record, node);
    }
    if record.restart.is_imported() || record.restart.due.is_some() && record.node != node {
        record.others.extend((record.node != node).then(|| (node, names(&new.parts))));
        return record;
    }
    if record.node != node {
        let has_run = record.starts > 0;
        if rank(view, node, new.state, &new.parts, has_run)
            <= rank(view, record.node, record.state, &record.parts, has_run)
        {
            record.others.insert(node, names(&new.parts));
            return record;
        }
        record.others.remove(&node);
        // It would resume its copy when it returns.
        if record.restart.is_guarded()
            && record.is_active()
            && view.node(record.node).is_some_and(|it| !answers(it.state))
        {
            record.restart.former.insert(record.node);
        } else if record.state != GuestState::Undefined && view.node(record.node).is_some() {
            record.others.insert(record.node, names(&record.parts));
        }
    }
    let Sighting { name, is_proxmox, state, parts, boot, memory_bytes, needs } = new;
    let has_started = state == GuestState::Running && record.state != state;
    let starts = record.starts.saturating_add(has_started.into());
    let newest_volume = parts.volumes(view).max().unwrap_or_default();
    let record = GuestRecord {
        name,
        is_proxmox,
        node,
        state,
        starts,
        undefined_millis: 0,
        parts,
        memory_bytes,
        needs,
        newest_volume,
        ..record
    };
    GuestRecord { boot: if record.is_active() { boot } else { 0 }, ..record }
}

/// Whether the guest had a process on `node` before that host's present `boot`.
pub fn has_crashed(record: &GuestRecord, node: NodeId, boot: u64) -> bool {
    record.node == node && record.is_active() && ![0, boot].contains(&record.boot) && boot != 0
}

/// The record after `node` has stopped defining the guest.
pub fn gone(mut record: GuestRecord, node: NodeId, now_millis: u64) -> GuestRecord {
    record.others.remove(&node);
    if record.node == node && record.state != GuestState::Undefined {
        (record.state, record.undefined_millis, record.boot) = (GuestState::Undefined, now_millis, 0);
    }
    record
}

/// Whether `node` defines the guest, according to its record.
pub fn is_on(record: &GuestRecord, node: NodeId) -> bool {
    record.node == node && record.state != GuestState::Undefined || record.others.contains_key(&node)
}
