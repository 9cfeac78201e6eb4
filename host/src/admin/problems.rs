//! What is not as it should be: what happened, what it means for guests, what to do.

mod outage;

pub use outage::unusable_capacity;

use super::api::{DeviceInfo, MoveStatus, NodeStatus, PoolStatus, Problem, Rebuild, VolumeInfo};
use super::policies::Reservable;
use super::tiers::TierInfo;
use crate::Facts;
use crate::events::Event;
use crate::report::is_full;
use crate::serving::export::KeptOut;
use crate::storage::growth::Growth;
use crate::survival::Survival;
use crate::words::names;
use lsm_block::StoreError;
use raft_meta::{Job, NodeState, OnFull};
use std::collections::BTreeMap;
use xsan_types::format_bytes;

/// What there is to be judged.
pub struct Seen<'a> {
    /// What the statuses below were computed from.
    pub facts: &'a Facts,
    /// What can be read at present.
    pub survival: &'a Survival,
    /// What has happened since this process started.
    pub events: &'a [Event],
    /// Nodes.
    pub nodes: &'a [NodeStatus],
    /// Pools.
    pub pools: &'a [PoolStatus],
    /// How full they are.
    pub filling: &'a [Filling<'a>],
    /// Volumes.
    pub volumes: &'a [VolumeInfo],
    /// Data on its way.
    pub moves: &'a [MoveStatus],
    /// Work that somebody has paused.
    pub paused: &'a [Job],
    /// Buckets of pools.
    pub tiers: &'a [TierInfo],
    /// Clients that are kept from writing, by the name of their volume.
    pub kept_out: &'a [(&'a str, &'a KeptOut)],
    /// What is reserved, and what may be.
    pub reservable: Reservable,
    /// Else all of this may be old.
    pub metadata_answers: bool,
    /// The time, since 1970.
    pub now_millis: u64,
}

/// How full a pool is.
pub struct Filling<'a> {
    /// Its name.
    pub pool: &'a str,
    /// Of the usable bytes, taken for good.
    pub taken_bytes: u64,
    /// All that finds room.
    pub usable_bytes: u64,
    /// How quickly it fills, if it does and somebody has looked for long enough.
    pub growth: Option<Growth>,
    /// It has volumes: nobody else cares.
    pub is_used: bool,
    /// Deleted volumes of it can still be had back.
    pub has_trash: bool,
    /// Garbage is not cleaned while somebody is away.
    pub keeps_garbage: bool,
}

impl Filling<'_> {
    fn percent(&self) -> u64 {
        self.taken_bytes.saturating_mul(100).checked_div(self.usable_bytes).unwrap_or(0)
    }

    fn is_nearly_full(&self) -> bool {
        self.is_used && self.percent() >= NEARFULL_PERCENT
    }
}

/// Pools that are fuller are told of, in percent.
const NEARFULL_PERCENT: u64 = 80;
/// Volumes that have more of their quota are told of, in percent.
const QUOTA_PERCENT: u64 = 95;
/// What helps then.
const MORE_SPACE: &str = "add devices (`xsan device add PATH`), delete volumes or snapshots, or trim inside guests";
/// The same where garbage stays while hosts are away.
const MORE_SPACE_OR_HOSTS: &str = "bring hosts back; or add devices (`xsan device add PATH`), or delete volumes";
/// What is to be said beside these where deleted volumes take room.
const TRASH: &str = "; what is in the trash can go at once: `xsan volume trash`";
/// A host that joins for longer is stuck, in seconds.
const JOINS_FOR: u64 = 60;
/// A device with less of its weight is told of, in percent. Disks of one nominal size differ by less.
const SMALL_PERCENT: u64 = 90;

/// Everything, the worst last.
#[must_use]
pub fn all(seen: &Seen<'_>) -> Vec<Problem> {
    let mut found = Found(Vec::new());
    if let Some(removed) = seen.nodes.iter().find(|node| node.state == NodeState::Removed.to_string()) {
        // What it knows of the others is old, and nobody tells it more.
        found.removed(&removed.name);
        return found.0;
    }
    found.single_voter(seen);
    for node in seen.nodes {
        found.node(node, seen);
        found.devices(node, seen);
        found.maintenance(node);
        found.damage(node, seen.volumes);
    }
    // While garbage makes room, a full device is nobody's concern.
    if seen.filling.iter().any(Filling::is_nearly_full) {
        found.full_devices(seen.nodes, &more_space(seen.filling));
        found.drained(seen.nodes);
    }
    found.nearly_full(seen.filling);
    found.unusable_capacity(seen);
    found.quotas(seen.volumes);
    found.reservations(seen.volumes, seen.reservable);
    found.tiers(seen.tiers);
    found.late_snapshots(seen.volumes);
    found.addresses(seen.volumes);
    found.redundancy(seen);
    found.0.extend(crate::storage::adoption::shared_domains(&seen.facts.view));
    found.moves(seen);
    found.paused(seen.paused);
    found.second_writers(seen.kept_out);
    found.unserved(seen);
    found.stalled_pools(seen);
    found.unavailable_volumes(seen);
    found.waiting_volumes(seen);
    found.silent_metadata(seen);
    found.0.extend(super::suspects::problems(seen.volumes));
    found.lost(seen.volumes);
    found.0
}

struct Found(Vec<Problem>);

/// Whether a node does what it is for.
fn serves(node: &NodeStatus) -> bool {
    node.answers && node.state != "down" && node.state != "joining"
}

fn has_full_device(node: &NodeStatus) -> bool {
    node.devices.iter().any(|device| is_full(device.capacity, device.used))
}

/// What helps these pools.
fn more_space<'a>(pools: impl IntoIterator<Item = &'a Filling<'a>>) -> String {
    let has_trash = pools.into_iter().any(|pool| pool.has_trash);
    format!("{MORE_SPACE}{}", if has_trash { TRASH } else { "" })
}

/// What helps where data lacks its parts on these nodes.
fn bring_back(lacks: &[String], nodes: &[NodeStatus]) -> String {
    let away = nodes.iter().filter(|node| !serves(node) && lacks.contains(&node.name));
    let away: Vec<&str> = away.map(|node| node.name.as_str()).collect();
    match away.first() {
        Some(first) if nodes.iter().all(|node| node.address.is_empty()) => format!("`xsan node start {first}`"),
        Some(_) => format!("bring back {}; the problem of each node says how, and how to replace it", away.join(", ")),
        None => "a disk there is missing, failed or full (`xsan device list`): bring it back, replace it, or make room"
            .to_owned(),
    }
}

fn volume_names(volumes: &[&VolumeInfo]) -> String {
    names(&volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>())
}

/// What guests notice of a volume that does not go on.
fn effect(volume: &VolumeInfo, is_refused: bool) -> &'static str {
    match (volume.clients, is_refused) {
        (_, true) => "writes are refused",
        (0, _) => "guests that connect wait",
        (_, false) => "guests wait",
    }
}

/// `volume v1`, `3 volumes (v1, v2, v3)`.
fn these(volumes: &[&VolumeInfo]) -> String {
    match volumes {
        [only] => format!("volume {}", only.name),
        _ => format!("{} volumes ({})", volumes.len(), volume_names(volumes)),
    }
}

/// The one that it is about, or its pool.
fn subject<'a>(volumes: &[&'a VolumeInfo]) -> &'a str {
    match volumes {
        [only] => &only.name,
        _ => volumes.first().map_or("", |first| &first.pool),
    }
}

/// `50 s`, `20 min`, `3 hours`, `9 days`.
#[must_use]
pub fn in_words(seconds: u64) -> String {
    match seconds / 3600 {
        _ if seconds < 120 => format!("{seconds} s"),
        ..2 => format!("{} min", seconds.div_ceil(60)),
        hours @ 2..48 => format!("{hours} hours"),
        hours => format!("{} days", hours / 24),
    }
}

/// Whether more is away than a pool survives. One without volumes keeps nobody waiting.
fn is_stalled(pool: &PoolStatus, volumes: &[VolumeInfo]) -> bool {
    pool.needed_back > 0
        && pool.worst_down > pool.tolerates
        && volumes.iter().any(|volume| volume.has_data_in(&pool.name))
}

fn is_drained(node: &NodeStatus) -> bool {
    !node.devices.is_empty() && node.devices.iter().all(|device| device.state == "empty")
}

fn holds_nothing(node: &NodeStatus) -> bool {
    node.devices.is_empty() || is_drained(node)
}

/// Which pool a rebuild waits for, if those that miss something differ in that.
fn most_patient(pools: &[PoolStatus]) -> String {
    let waiting = || pools.iter().filter(|pool| !pool.away.is_empty());
    let most = waiting().max_by_key(|pool| pool.rebuild_after_seconds);
    let most = most.filter(|most| waiting().any(|pool| pool.rebuild_after_seconds != most.rebuild_after_seconds));
    most.map_or_else(String::new, |most| format!(" (pool {} waits longest)", most.name))
}

/// What becomes of the data of a node, or of its device, while that is away.
fn fate(node: &NodeStatus, seen: &Seen<'_>) -> String {
    if holds_nothing(node) && !matches!(node.rebuild, Some(Rebuild::Done)) {
        return "it holds no data".to_owned();
    }
    if seen.pools.iter().any(|pool| is_stalled(pool, seen.volumes)) {
        return match &node.rebuild {
            Some(Rebuild::ByHand { reason }) => {
                format!("not all data can be read from the others, nor is it rebuilt: {reason}")
            }
            _ => "not all data can be read from the others".to_owned(),
        };
    }
    let needy = seen.volumes_that_need(node);
    if !needy.is_empty() {
        return format!("{} cannot do without it", these(&needy));
    }
    let is_held_up =
        seen.moves.iter().any(|told| told.node == node.name && told.is_rebuilt && told.waits_for.is_some());
    let rebuilt = match &node.rebuild {
        None | Some(Rebuild::Runs) if is_held_up => ", and its rebuild on them waits".to_owned(),
        None => String::new(),
        Some(Rebuild::Waits { seconds }) => {
            format!(", and rebuilt on them in {}{}", in_words(*seconds), most_patient(seen.pools))
        }
        Some(Rebuild::Runs) => ", and is being rebuilt on them".to_owned(),
        Some(Rebuild::Done) => ", which have all of it again".to_owned(),
        Some(Rebuild::ByHand { reason }) => format!(", and not rebuilt by itself: {reason}"),
    };
    let unchecked = seen.volumes_unchecked_without(node);
    let doubt = match unchecked.is_empty() {
        true => String::new(),
        false => format!("; whether they have enough of {} is not checked yet", these(&unchecked)),
    };
    format!("what it holds is read from the others{rebuilt}{doubt}")
}

impl Found {
    fn add(&mut self, code: &str, severity: &str, subject: &str, message: String, advice: impl Into<String>) {
        let [code, severity, subject] = [code, severity, subject].map(str::to_owned);
        self.0.push(Problem { code, severity, subject, message, advice: advice.into() });
    }

    fn warn(&mut self, code: &str, subject: &str, message: String, advice: impl Into<String>) {
        self.add(code, "warning", subject, message, advice);
    }

    fn node(&mut self, node: &NodeStatus, seen: &Seen<'_>) {
        let name = node.name.as_str();
        let seconds = seen.now_millis.saturating_sub(node.since_millis) / 1000;
        match node.state.as_str() {
            _ if serves(node) => {}
            "joining" => {
                let severity = if seconds < JOINS_FOR { "notice" } else { "warning" };
                let text = format!("node {name} is joining for {seconds} s; it holds no data yet");
                let advice = "nothing, for a minute; then look at its log: its devices may not have been opened";
                self.add("NODE_JOINING", severity, name, text, advice);
            }
            "down" => {
                let (reason, advice) = seen.why_down(node);
                let text = format!("node {name} is down for {seconds} s ({reason}); {}", fate(node, seen));
                self.warn("NODE_DOWN", name, text, advice.unwrap_or_else(|| outage::advice_for_down(node, seen)));
            }
            state if !seen.metadata_answers => {
                let text = format!("node {name} does not answer; it was {state} when the metadata last had a quorum");
                self.warn("NODE_SILENT", name, text, "start it again, or look at its host and network");
            }
            state => {
                let text = format!("node {name} is {state} and does not answer");
                self.warn("NODE_SILENT", name, text, "look at its host and network");
            }
        }
    }

    fn damage(&mut self, node: &NodeStatus, volumes: &[VolumeInfo]) {
        let mut counts: BTreeMap<_, usize> = BTreeMap::new();
        for damage in node.scrub.iter().flat_map(|report| &report.damage) {
            // What was deleted is nobody's loss.
            let volume = volumes.iter().find(|volume| volume.id == damage.volume.0);
            let is_held = node.devices.iter().any(|one| one.id == damage.device.to_string() && one.state != "empty");
            if let (Some(left), Some(volume), true) = (&damage.left, volume, is_held) {
                *counts.entry((&volume.name, damage.device, left)).or_default() += 1;
            }
        }
        for ((name, device, left), count) in counts {
            let text = format!("volume {name}: {count} damaged part(s) on device {device} of {}: {left}", node.name);
            let advice = format!(
                "bring back what is away; if it stays, also after `xsan scrub start`, `xsan volume lost {name} --read` says \
                 whether anything has to be restored from a backup"
            );
            self.add("DATA_DAMAGED", "error", name, text, advice);
        }
    }

    fn maintenance(&mut self, node: &NodeStatus) {
        let is_over = matches!(node.rebuild, Some(Rebuild::Runs | Rebuild::Done));
        if let Some(seconds) = node.maintenance_seconds.filter(|_| !is_over) {
            let (name, time) = (&node.name, in_words(seconds));
            let text = format!("node {name} is in maintenance: what it holds is not rebuilt for {time} after it goes");
            let advice = match serves(node) {
                true => format!(
                    "stop it once `xsan node maintenance {name} --for {seconds}s` allows that; if it stays: `xsan node maintenance {name} --end`"
                ),
                false => format!("start it again; to have its data rebuilt now: `xsan node maintenance {name} --end`"),
            };
            self.add("NODE_MAINTENANCE", "notice", name, text, advice);
        }
    }

    fn paused(&mut self, jobs: &[Job]) {
        for job in jobs {
            let text = match job {
                Job::Moves => "moves are paused: no move and no rebuild begins; a rebuild that runs goes on",
                Job::Scrub => "scrubs are paused: damage is found when the data is needed",
            };
            self.add("JOB_PAUSED", "notice", &job.to_string(), text.to_owned(), format!("`xsan job resume {job}`"));
        }
    }

    fn removed(&mut self, name: &str) {
        let text = format!(
            "this host was removed from the cluster as node {name}: it serves nothing, and is not let in again"
        );
        let advice = "stop its daemon, and keep its disks while `xsan health` on another host reports a problem: they may hold \
                      needed data; to use the host again: docs/operate/hosts-and-disks.md, \"Removing a host\"";
        self.add("NODE_REMOVED", "error", name, text, advice);
    }

    fn devices(&mut self, node: &NodeStatus, seen: &Seen<'_>) {
        let name = node.name.as_str();
        let why: String = node.unopened.iter().map(|disk| format!("; {}", disk.why)).collect();
        if !why.is_empty() && !node.devices.iter().any(|device| device.missing) {
            let text = format!("node {name} cannot open a disk of its settings{why}");
            let advice = "`xsan device add PATH` once it is there, or remove its line from the node's xsan.toml";
            self.warn("DEVICE_MISSING", name, text, advice);
        }
        for missing in node.devices.iter().filter(|device| device.missing) {
            let (id, fate) = (&missing.id, fate(node, seen));
            let text = format!("node {name} does not serve its device {id}{why}; {fate}");
            let back = format!("on {name}: `xsan device add PATH` when its disk is back");
            let advice = if missing.given_up {
                format!(
                    "it was given up, and is not taken back; `xsan device remove {id}` forgets it once nothing needs it"
                )
            } else if let Some(loss) = seen.loss_without(id) {
                format!("{back}; `xsan device replace` or `remove` may lose data for good: {loss}")
            } else {
                format!("{back}, or `xsan device replace {id} PATH` with a blank one{}", seen.or_remove(id))
            };
            self.warn("DEVICE_MISSING", name, text, advice);
        }
        for DeviceInfo { id, state, .. } in node.devices.iter().filter(|device| device.failed) {
            let rest = if state == "empty" { "; others have all that it held" } else { "" };
            let text = format!("device {id} of node {name} failed: it takes no more writes, or cannot be read{rest}");
            let advice = format!("take it out on {name} with `xsan device replace {id} PATH`{}", seen.or_remove(id));
            let advice = match state.as_str() {
                "in" => advice,
                _ => format!("`xsan device remove {id}` finishes its removal; if its data has nowhere to go, {advice}"),
            };
            let advice = match seen.volumes_that_need(node).is_empty() {
                true => advice,
                false => format!(
                    "keep its disk, and first bring back the other hosts and disks that are offline; then {advice}"
                ),
            };
            self.warn("DEVICE_FAILED", name, text, advice);
        }
        for full in node.devices.iter().filter(|device| device.lacks_room) {
            let text =
                format!("the file system below device {} of node {name} is full: it takes no new parts", full.id);
            let advice = "free space on that file system: a device needs as much as it has bytes; or `xsan device remove DEVICE`";
            self.warn("DEVICE_FULL", name, text, advice);
        }
        let gets_data = node.devices.iter().filter(|device| device.state == "in");
        for small in gets_data.filter(|device| device.capacity < device.weight / 100 * SMALL_PERCENT) {
            let (id, has, had) = (&small.id, format_bytes(small.capacity), format_bytes(small.weight));
            let text = format!(
                "device {id} of node {name} has {has}, and the share of the {had} that it replaces: it is full before the others, and \
                 data has less redundancy from then on"
            );
            let advice =
                format!("on {name}: `xsan device replace {id} PATH`; or enlarge its disk and restart the daemon");
            self.warn("DEVICE_SMALL", name, text, advice);
        }
    }

    /// In a full pool that is all of them: it is told once.
    fn full_devices(&mut self, nodes: &[NodeStatus], advice: &str) {
        let full: Vec<&str> =
            nodes.iter().filter(|node| has_full_device(node)).map(|node| node.name.as_str()).collect();
        let (who, subject) = match full[..] {
            [] => return,
            [only] => (format!("a device of node {only} is full"), only),
            _ => (format!("devices of {} nodes ({}) are full", full.len(), names(&full)), "devices"),
        };
        self.warn("DEVICE_FULL", subject, format!("{who}: new data goes elsewhere, or waits"), advice);
    }

    /// Room that is there and not used. A host that replaces a drained one is drained without anybody's word.
    fn drained(&mut self, nodes: &[NodeStatus]) {
        let is_spare = |node: &&NodeStatus| serves(node) && node.state == "draining" && is_drained(node);
        for NodeStatus { name, .. } in nodes.iter().filter(is_spare) {
            let text = format!("node {name} is drained and takes no data, though room is short");
            self.warn("NODE_DRAINED", name, text, format!("if it is to stay: `xsan node drain {name} --cancel`"));
        }
    }

    fn nearly_full(&mut self, pools: &[Filling<'_>]) {
        for filling in pools.iter().filter(|filling| filling.is_nearly_full()) {
            let Filling { pool, taken_bytes, usable_bytes, growth, .. } = *filling;
            let forecast = growth.filter(|_| usable_bytes > taken_bytes).map_or_else(String::new, |growth| {
                let left = in_words(growth.seconds_for(usable_bytes.saturating_sub(taken_bytes)));
                format!("; at the rate of the last {} it is full in {left}", in_words(growth.seconds))
            });
            let (garbage, advice) = match filling.keeps_garbage {
                true => ("; what is overwritten takes room until all hosts are back", MORE_SPACE_OR_HOSTS),
                false => ("", MORE_SPACE),
            };
            let advice = format!("{advice}{}", if filling.has_trash { TRASH } else { "" });
            let percent = filling.percent();
            self.warn("NEARFULL", pool, format!("pool {pool} is {percent} % full{forecast}{garbage}"), advice);
        }
    }

    fn tiers(&mut self, tiers: &[TierInfo]) {
        for tier in tiers {
            let worst = tier.troubles.iter().max_by_key(|trouble| (trouble.reads, trouble.seconds));
            let Some(trouble) = worst else { continue };
            let effect = if trouble.reads { "reads of cold data wait" } else { "nothing more goes there" };
            let nodes: Vec<&str> = tier.troubles.iter().map(|trouble| trouble.node.as_str()).collect();
            let text = format!(
                "pool {}: {} cannot use its bucket {} for {}, and {effect}: {}",
                tier.pool,
                names(&nodes),
                tier.place,
                in_words(trouble.seconds),
                trouble.reason
            );
            let advice = "see to it that these hosts reach it, may write there and find room: all goes on by itself";
            self.warn("TIER_SILENT", &tier.pool, text, advice);
        }
    }

    fn quotas(&mut self, volumes: &[VolumeInfo]) {
        for volume in volumes {
            let (Some(quota), Some(live), name) = (volume.quota_bytes, volume.live_bytes, &volume.name) else {
                continue;
            };
            let percent = live.saturating_mul(100).checked_div(quota).unwrap_or(100);
            if percent >= QUOTA_PERCENT {
                let text = format!(
                    "volume {name} has {percent} % of its quota of {}: writes that need more are refused",
                    format_bytes(quota)
                );
                let advice = format!("trim inside its guest, or give it more: `xsan volume set {name} --quota SIZE`");
                self.warn("QUOTA_REACHED", name, text, advice);
            }
        }
    }

    fn reservations(&mut self, volumes: &[VolumeInfo], Reservable { iops, reserved_iops }: Reservable) {
        // A volume came back from the trash, or less can be kept than before.
        if reserved_iops > iops {
            let text = format!("{reserved_iops} reads and writes a second are reserved, and only {iops} can be kept");
            let advice =
                "reserve less: `xsan policy list`; or say that more can be kept: `xsan policy reservable --help`";
            self.warn("OVERBOOKED", "policies", text, advice);
        }
        let missed: Vec<&VolumeInfo> = volumes.iter().filter(|volume| volume.reservation_missed).collect();
        if let Some(VolumeInfo { name, .. }) = missed.first() {
            let text =
                format!("{}: fewer reads and writes than are reserved, though all others gave way", these(&missed));
            let advice = format!("`xsan explain {name}` tells why; if it stays so, reserve less: `xsan policy list`");
            self.warn("RESERVATION_MISSED", subject(&missed), text, advice);
        }
    }

    fn late_snapshots(&mut self, volumes: &[VolumeInfo]) {
        for volume in volumes {
            let (Some(late), name) = (volume.snapshot_late_seconds, &volume.name) else { continue };
            let text = format!("volume {name}: its next scheduled snapshot is late by {}", in_words(late));
            let advice = "the log of the node that serves it says why; the usual reasons are a full pool and hosts that are away";
            self.warn("SNAPSHOT_LATE", name, text, advice);
        }
    }

    fn addresses(&mut self, volumes: &[VolumeInfo]) {
        for volume in volumes {
            let Some(told) = &volume.address else { continue };
            let Some(fault) = &told.fault else { continue };
            let text = format!("volume {}: its service address {} does not work: {fault}", volume.name, told.address);
            let advice = "see docs/use/failover.md, \"Service addresses\": rights of the daemon, the subnet's interface, nodes that are up";
            self.warn("ADDRESS_FAULT", &volume.name, text, advice);
        }
    }

    /// Many volumes have the same trouble at once: it is told once for each set of nodes.
    fn redundancy(&mut self, seen: &Seen<'_>) {
        let Seen { volumes, nodes, .. } = *seen;
        let mut groups: BTreeMap<(&str, &[String]), Vec<&VolumeInfo>> = BTreeMap::new();
        for volume in volumes {
            groups.entry((&volume.redundancy, &volume.lacks)).or_default().push(volume);
        }
        for ((redundancy, lacks), group) in groups {
            let (who, subject) = (these(&group), subject(&group));
            let on = if lacks.is_empty() { "a host".to_owned() } else { lacks.join(", ") };
            match redundancy {
                "unchecked" => {
                    let text = format!(
                        "being checked ({} of {} volumes): whether every host has its part of {}",
                        group.len(),
                        volumes.len(),
                        volume_names(&group)
                    );
                    let advice = "nothing: it takes some seconds, after the loss of a host up to two minutes";
                    self.add("POSITIONS_UNCHECKED", "notice", subject, text, advice);
                }
                "mending" => {
                    let lack = if lacks.len() > 1 { "lack" } else { "lacks" };
                    let text = format!("{who}: {on} {lack} parts of the data, which are being filled in now");
                    let advice = match group.iter().all(|volume| seen.is_readable(volume)) {
                        true => "nothing: guests go on; until it is done, fewer hosts may be lost (`xsan pool list`)",
                        false => "stop no host and give up no disk: it is not known yet whether enough shards are left",
                    };
                    self.warn("POSITIONS_MISSING", subject, text, advice);
                }
                "lacking" => {
                    let text = format!("{who}: the data has less redundancy without {on}");
                    let advice = seen.advice_for_running(lacks).unwrap_or_else(|| bring_back(lacks, nodes));
                    self.warn("POSITIONS_MISSING", subject, text, advice);
                }
                _ => {}
            }
        }
        let is_short =
            |volume: &&VolumeInfo| volume.engine.as_ref().is_some_and(|engine| engine.members < engine.members_wanted);
        let short: Vec<&VolumeInfo> = volumes.iter().filter(is_short).collect();
        if !short.is_empty() {
            let text = format!("{}: the newest writes are on fewer hosts than they should be", these(&short));
            self.warn("JOURNAL_SHORT", subject(&short), text, "bring hosts back: they are used again by themselves");
        }
    }

    fn moves(&mut self, seen: &Seen<'_>) {
        // A wait of some seconds is a part of every move; it is one for somebody only if somebody is away, or room lacks.
        let severity = if seen.nodes.iter().all(serves) { "notice" } else { "warning" };
        for told in seen.moves {
            let Some(reason) = &told.waits_for else { continue };
            let text = format!("data of device {} of node {} does not move on: {reason}", told.device, told.node);
            let (severity, advice) = match told.lacks_room {
                true => (
                    "warning",
                    "bring nodes back that are away, add a host or a device to each full one, or delete data",
                ),
                false => (severity, "it goes on by itself; if it stays so, bring nodes back that are away"),
            };
            self.add("MOVE_WAITS", severity, &told.device, text, advice);
        }
    }

    fn second_writers(&mut self, kept_out: &[(&str, &KeptOut)]) {
        for (name, KeptOut { client, writer, .. }) in kept_out {
            let text = format!("volume {name}: {client} wants to write to it, but {writer} was first");
            let advice = format!(
                "a guest that migrates goes on when its source ends; of two guests stop the second one, and start it anew when the first has \
                 ended; if they can share it: `xsan volume set-shared {name}`"
            );
            self.warn("TWO_WRITERS", name, text, advice);
        }
    }

    /// Volumes whose server has ended without handing them over.
    fn unserved(&mut self, seen: &Seen<'_>) {
        let mut groups: BTreeMap<&str, Vec<&VolumeInfo>> = BTreeMap::new();
        for volume in seen.volumes.iter().filter(|volume| volume.state == "idle" && volume.redundancy == "unchecked") {
            if let Some(reason) = &volume.reason {
                groups.entry(reason).or_default().push(volume);
            }
        }
        for (reason, group) in groups {
            let text = format!("{} without a server: {reason}", these(&group));
            let advice = match seen.metadata_answers {
                true => {
                    "guests that connect again are served by any host; those of a lost host must be started elsewhere"
                }
                false => "bring nodes back: guests that connect wait until the metadata answers",
            };
            self.warn("VOLUME_UNSERVED", subject(&group), text, advice);
        }
    }

    fn stalled_pools(&mut self, seen: &Seen<'_>) {
        for pool in seen.pools.iter().filter(|pool| is_stalled(pool, seen.volumes)) {
            let (name, away, needed) = (&pool.name, pool.away.join(", "), pool.needed_back);
            let text = format!(
                "pool {name} is without {away}, and survives the loss of {} {}(s): guests wait for {needed} to come back",
                pool.tolerates, pool.failure_domain
            );
            self.add(
                "POOL_STALLED",
                "error",
                name,
                text,
                "bring back those that can return: nothing is lost by waiting",
            );
        }
    }

    fn waiting_volumes(&mut self, seen: &Seen<'_>) {
        let away = seen.nodes.iter().filter(|node| !serves(node) && node.state != "joining");
        let away: Vec<&str> = away.map(|node| node.name.as_str()).collect();
        let names = away.join(", ");
        let mut devices = seen.nodes.iter().flat_map(|node| &node.devices);
        let has_unusable_disk = devices.any(|device| (device.missing || device.failed) && device.state != "empty");
        // One without a reason of its own waits with its pool, and that is told once for all of them.
        let waits = |volume: &&VolumeInfo| {
            volume.state == "waiting" || volume.redundancy == "waiting" && volume.reason.is_some()
        };
        for volume in seen.volumes.iter().filter(waits) {
            let reason = volume.reason.as_deref().unwrap_or("too few nodes");
            let lacks_room = reason == StoreError::NoSpace.to_string();
            let refuses = |pool: &PoolStatus| pool.name == volume.pool && pool.on_full == OnFull::Error;
            let effect = effect(volume, lacks_room && seen.pools.iter().any(refuses));
            let waits_for_nodes = !away.is_empty() && !lacks_room;
            let text = match waits_for_nodes {
                false => format!("volume {}: {effect}: {reason}", volume.name),
                true => format!("volume {}: {effect}, for {names}: {reason}", volume.name),
            };
            let advice = match (lacks_room, waits_for_nodes) {
                (true, _) => &more_space(seen.filling.iter().filter(|filling| filling.pool == volume.pool)),
                (false, true) => "bring nodes back: requests go on by themselves",
                (false, false) if !volume.lacks.is_empty() && volume.redundancy == "waiting" || has_unusable_disk => {
                    "bring the missing disks back: requests go on by themselves"
                }
                (false, false)
                    if seen.tiers.iter().any(|tier| tier.pool == volume.pool && !tier.troubles.is_empty()) =>
                {
                    "see `xsan tier status`: requests go on when its place answers"
                }
                (false, false) => {
                    "nothing: requests go on by themselves; if they do not, see the log of the node that serves it"
                }
            };
            self.add("VOLUME_WAITS", "error", &volume.name, text, advice);
        }
    }

    fn silent_metadata(&mut self, seen: &Seen<'_>) {
        if !seen.metadata_answers {
            let text = "the metadata does not answer: too few of its voters are up; what is told here may be old";
            let advice = outage::advice_for_quorum(seen);
            self.add("METADATA_SILENT", "error", "metadata", text.to_owned(), advice);
        }
    }

    fn lost(&mut self, volumes: &[VolumeInfo]) {
        for volume in volumes.iter().filter(|volume| volume.redundancy == "lost") {
            let name = &volume.name;
            let text = volume.reason.clone().unwrap_or_else(|| format!("volume {name} is lost"));
            let snapshots = if volume.snapshots > 0 {
                "; it counts as lost for as long as snapshots or clones need that data"
            } else {
                ""
            };
            let advice = format!(
                "if a host or disk that held it was put aside and not given up, bring it back; `xsan volume lost {name} --read` says what to restore from a backup, and `xsan volume salvage {name} {name}-salvaged` copies what can be read into a new volume{snapshots}"
            );
            self.add("VOLUME_LOST", "error", name, text, advice);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn told(taken: u64, growth: Option<Growth>) -> Vec<String> {
        let mut found = Found(Vec::new());
        found.nearly_full(&[Filling {
            pool: "p",
            taken_bytes: taken * GIB,
            usable_bytes: 100 * GIB,
            growth,
            is_used: true,
            has_trash: false,
            keeps_garbage: false,
        }]);
        found.0.into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn a_pool_that_is_nearly_full_says_when_it_will_be_if_it_fills() {
        let growth = |bytes: u64, hours: u64| Some(Growth { bytes: bytes * GIB, seconds: hours * 3600 });
        assert!(told(79, growth(1, 1)).is_empty());
        assert_eq!(told(80, None), ["pool p is 80 % full"]);
        let week = "pool p is 82 % full; at the rate of the last 7 days it is full in 9 days";
        assert_eq!(told(82, growth(14, 7 * 24)), [week]);
        let hours = "pool p is 99 % full; at the rate of the last 3 hours it is full in 36 min";
        assert_eq!(told(99, growth(5, 3)), [hours]);
    }
}
