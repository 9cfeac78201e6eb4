//! The problems that `xsan health` reports: what happened, what it means for guests, and what to do.

mod classes;
pub mod clocks;
pub(crate) mod cold;
pub(crate) mod disks;
mod domains;
mod give_up;
mod guests;
mod history;
mod incomplete;
mod keys;
pub mod links;
mod locked_out;
mod metadata_copy;
mod outage;
mod redundancy;
mod space;
mod start;
pub mod suspects;
mod system_disk;
mod unprotected;
mod waiting;
mod witness;
pub(crate) mod writers;

use crate::survival::Survival;
use raft_meta::{Job, MetaState, NodeState};
use std::collections::BTreeMap;
use xsan_api::text::in_words;
use xsan_api::text::{counted, names};
use xsan_api::{
    Advice, DeviceInfo, Event, HealthCode, MoveStatus, NodeStatus, ObjectKind, PoolStatus, Problem, ProblemObjects,
    Rebuild, Reservable, Severity, TierInfo, VolumeInfo, command,
};
use xsan_cluster::capacity::NEARFULL_PERCENT;
use xsan_cluster::report::{Facts, Growth, KeptOut, is_full};
use xsan_types::{DeviceId, NodeId, format_bytes};

/// Which problems are needed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// All.
    Cluster,
    /// At least those that concern volumes. The advice for nodes and devices is expensive.
    Volumes,
}

/// What there is to be judged.
pub struct Seen<'a> {
    /// Which problems are needed.
    pub scope: Scope,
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
    /// The volumes of the trash whose redundancy counts.
    pub trash: &'a [VolumeInfo],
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
    /// It has no space for new data.
    pub is_full: bool,
    /// The figures refer to the limit that its rebuild reserve sets.
    pub excludes_reserve: bool,
    /// Deleted volumes of it can still be had back.
    pub has_trash: bool,
    /// Devices are offline, and garbage is kept for them, or reclaimed only if the copies fit with their stand-ins.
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

/// What is to be said beside these where deleted volumes take room.
const TRASH: &str = "; volumes in the trash also use space: see `xsan volume trash`";
/// A host that joins for longer is stuck, in seconds.
const JOINS_FOR: u64 = 60;
/// A device with less of its weight is told of, in percent. Disks of one nominal size differ by less.
const SMALL_PERCENT: u64 = 90;

/// Everything, the worst last.
pub fn all(seen: &Seen<'_>) -> Vec<Problem> {
    let mut found = Found(Vec::new());
    if let Some(removed) = seen.nodes.iter().find(|node| node.state == NodeState::Removed.to_string()) {
        // What it knows of the others is old, and nobody tells it more.
        found.removed(&removed.name);
        return found.0;
    }
    found.single_voter(seen);
    found.0.extend(crate::upgrade::problem(&seen.facts.view));
    for node in seen.nodes {
        if seen.scope == Scope::Cluster {
            found.node(node, seen);
            found.devices(node, seen);
            found.maintenance(node, seen.metadata_answers);
        }
        found.damage(node, seen);
    }
    // While garbage makes room, a full device is nobody's concern.
    if seen.filling.iter().any(Filling::is_nearly_full) {
        found.full_devices(seen.nodes, &more_space(&seen.facts.view, seen.filling));
        found.drained(seen.nodes);
    }
    found.nearly_full(&seen.facts.view, seen.filling);
    found.unusable_capacity(seen);
    found.0.extend(classes::problems(&seen.facts.view));
    found.0.extend(seen.pools.iter().filter_map(|pool| space::rebuild_space(&seen.facts.view, pool)));
    found.0.extend(seen.pools.iter().filter_map(|pool| space::overbooked(&seen.facts.view, pool)));
    found.0.extend(seen.volumes.iter().filter_map(|volume| space::quota(seen.facts, volume)));
    found.reservations(seen.volumes, seen.reservable);
    found.tiers(seen.tiers);
    found.0.extend(clocks::problems(seen.facts));
    found.late_snapshots(seen.volumes, clocks::problems(seen.facts).next().is_some());
    found.0.extend(crate::backups::status::problems(&seen.facts.view, seen.now_millis));
    found.0.extend(keys::problems(&seen.facts.view));
    found.0.extend(guests::problems(seen.facts));
    found.0.extend(start::problems(seen.facts, seen.now_millis));
    found.addresses(seen.volumes);
    found.redundancy(seen);
    found.0.extend(witness::problems(seen));
    found.0.extend(domains::shared_domains(&seen.facts.view));
    found.undersized_pools(seen);
    found.moves(seen);
    found.paused(seen.paused);
    found.second_writers(seen.kept_out);
    found.0.extend(writers::problems(&seen.facts.view, &seen.facts.reports().collect::<Vec<_>>()));
    found.0.extend(locked_out::problems(seen.facts));
    found.unserved(seen);
    found.0.extend(space::full_pools(seen));
    found.stalled_pools(seen);
    found.unavailable_volumes(seen);
    found.waiting_volumes(seen);
    found.silent_metadata(seen);
    found.0.extend(suspects::problems(seen.volumes));
    found.0.extend(incomplete::problems(seen.volumes));
    found.0.extend(cold::problems(&seen.facts.view));
    found.lost(seen);
    found.0
}

struct Found(Vec<Problem>);

/// Whether a node does what it is for.
fn serves(node: &NodeStatus) -> bool {
    node.answers && node.state != "down" && node.state != "joining"
}

fn full_devices(node: &NodeStatus) -> impl Iterator<Item = &String> {
    node.devices.iter().filter(|device| is_full(device.capacity, device.used)).map(|device| &device.id)
}

/// Names devices of a node that cannot be used, and the pools that have positions on them.
fn name_offline(objects: &mut ProblemObjects, seen: &Seen<'_>, node: &NodeStatus, only: Option<&str>) {
    let view = &seen.facts.view;
    let devices = view.devices_of(NodeId(node.id)).map(|device| device.id);
    let devices: Vec<DeviceId> = devices.filter(|id| only.is_none_or(|only| id.to_string() == only)).collect();
    let pools = view.pools.values().filter(|pool| devices.iter().any(|device| pool.table.holds(*device)));
    objects.set(ObjectKind::Device, &devices).set(ObjectKind::Pool, pools.map(|pool| &pool.name));
}

/// What helps these pools.
fn more_space<'a>(view: &MetaState, pools: impl IntoIterator<Item = &'a Filling<'a>>) -> String {
    let pools = Vec::from_iter(pools);
    let add = classes::add_device(view, if let [only] = pools[..] { only.pool } else { "" });
    let trash = if pools.iter().any(|pool| pool.has_trash) { TRASH } else { "" };
    format!("add devices (`{add}`), delete volumes or snapshots, or run fstrim in the guests{trash}")
}

fn volume_names(volumes: &[&VolumeInfo]) -> String {
    names(&volumes.iter().map(|volume| volume.name.as_str()).collect::<Vec<_>>())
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
    most.map_or_else(String::new, |most| format!(" (pool {} has the longest rebuild delay)", most.name))
}

/// A rebuild cannot use a draining node.
fn drained_nodes(seen: &Seen<'_>) -> String {
    let draining = seen.nodes.iter().find(|node| node.state == "draining");
    draining.map_or_else(String::new, |node| {
        format!(" (it cannot use {} until `{}`)", node.name, command!("node drain {} --cancel", node.name))
    })
}

/// What becomes of the data of a node, or of its device, while that is away.
fn fate(node: &NodeStatus, seen: &Seen<'_>) -> String {
    if node.witness && seen.volumes_that_need(node).is_empty() {
        return match seen.facts.view.data_nodes().count() {
            ..=2 => "without the witness, guest I/O stops if a host fails".to_owned(),
            _ => "it is the witness".to_owned(),
        };
    }
    if holds_nothing(node) && !matches!(node.rebuild, Some(Rebuild::Done)) {
        let votes = node.state == "down" && node.metadata.is_some_and(|role| role != xsan_api::MetadataRole::Learner);
        let quorum = if votes { ", but it is still a voter, so the quorum survives one failure less" } else { "" };
        return format!("it holds no data{quorum}");
    }
    if seen.pools.iter().any(|pool| is_stalled(pool, seen.volumes)) {
        return match &node.rebuild {
            Some(Rebuild::ByHand { reason }) => {
                format!(
                    "some data is unavailable, and no rebuild will start automatically: {reason}{}",
                    drained_nodes(seen)
                )
            }
            _ => "some data is unavailable".to_owned(),
        };
    }
    let needy = seen.volumes_that_need(node);
    if !needy.is_empty() {
        return format!("it is needed by {}", these(&needy));
    }
    let is_held_up = seen
        .moves
        .iter()
        .any(|reported| reported.node == node.name && reported.is_rebuilt && reported.waits_for.is_some());
    let is_planned = seen.moves.iter().any(|status| status.node == node.name && status.is_rebuilt);
    let rebuilt = match &node.rebuild {
        None | Some(Rebuild::Runs) if is_held_up => ", and the rebuild is waiting".to_owned(),
        None => String::new(),
        Some(Rebuild::Runs) if !is_planned && seen.paused.contains(&Job::Moves) => {
            ", and the rebuild cannot start while rebalancing is paused".to_owned()
        }
        Some(Rebuild::Runs) if !is_planned => ", and the rebuild has not started yet".to_owned(),
        Some(Rebuild::Waits { seconds }) => {
            format!(", and a rebuild starts in {}{}", in_words(*seconds), most_patient(seen.pools))
        }
        Some(Rebuild::Runs) => ", and a rebuild is in progress".to_owned(),
        Some(Rebuild::Done) => ", and the rebuild is complete".to_owned(),
        Some(Rebuild::ByHand { reason }) => {
            format!(", and no rebuild will start automatically: {reason}{}", drained_nodes(seen))
        }
    };
    let unchecked = seen.volumes_unchecked_without(node);
    match unchecked.is_empty() {
        true if seen.volumes.iter().any(|volume| volume.redundancy == "lost") => {
            format!("its data is offline{rebuilt}")
        }
        true => format!("its data is served from the remaining disks{rebuilt}"),
        false => format!(
            "its data is offline{rebuilt}; XSAN has not yet checked that enough shards remain for {}",
            these(&unchecked)
        ),
    }
}

/// What to do about an offline node in maintenance mode. Ending that mode only shortens the delay of a rebuild.
fn advice_for_maintenance(name: &str, rebuild: Option<&Rebuild>, has_quorum: bool) -> String {
    let end = format!("run `{}`", command!("node maintenance {} --end", name));
    let alternative = match rebuild {
        _ if !has_quorum => "maintenance mode cannot be ended until the metadata has quorum".to_owned(),
        Some(Rebuild::Waits { .. }) => format!("to rebuild its data after the pool's usual delay instead, {end}"),
        Some(Rebuild::ByHand { reason }) => format!("ending maintenance mode would not start a rebuild: {reason}"),
        _ => format!("to end maintenance mode, {end}"),
    };
    format!("start the node; {alternative}")
}

impl Found {
    /// Returns the objects of the new problem, so that more can be named.
    fn add(
        &mut self,
        code: HealthCode,
        severity: Severity,
        subject: &str,
        message: String,
        advice: impl Into<Advice>,
    ) -> &mut ProblemObjects {
        let at = self.0.len();
        self.0.push(Problem::new(code, severity, subject, message, advice));
        &mut self.0[at].objects
    }

    fn warn(
        &mut self,
        code: HealthCode,
        subject: &str,
        message: String,
        advice: impl Into<Advice>,
    ) -> &mut ProblemObjects {
        self.add(code, Severity::Warning, subject, message, advice)
    }

    fn node(&mut self, node: &NodeStatus, seen: &Seen<'_>) {
        let name = node.name.as_str();
        let seconds = node.seconds_in_state(seen.now_millis);
        let since = seconds.map_or_else(|| "an unknown time".to_owned(), |seconds| format!("{seconds} s"));
        let objects = match node.state.as_str() {
            _ if serves(node) => return,
            "joining" => {
                let severity = if seconds.is_none_or(|seconds| seconds < JOINS_FOR) {
                    Severity::Notice
                } else {
                    Severity::Warning
                };
                let text = format!("node {name} has been joining for {since} and holds no data yet");
                let advice = "wait one minute, then check the node's log: it may have failed to open its devices";
                self.add(HealthCode::NODE_JOINING, severity, name, text, advice)
            }
            "down" => {
                let (reason, advice) =
                    crate::upgrade::why_down(seen.facts, node.id).unwrap_or_else(|| seen.why_down(node));
                let text = format!("node {name} has been marked down for {since} ({reason}); {}", fate(node, seen));
                self.warn(
                    HealthCode::NODE_DOWN,
                    name,
                    text,
                    advice.map_or_else(|| outage::advice_for_down(node, seen), Advice::from),
                )
            }
            state if !seen.metadata_answers => {
                let text = format!("node {name} is not responding; it was {state} when the metadata last had quorum");
                self.warn(HealthCode::NODE_SILENT, name, text, "restart the node, or check its host and network")
            }
            state => {
                let text = format!("node {name} is marked {state} but is not responding");
                self.warn(HealthCode::NODE_SILENT, name, text, "check the node's host and network")
            }
        };
        name_offline(objects, seen, node, None);
    }

    fn maintenance(&mut self, node: &NodeStatus, has_quorum: bool) {
        let is_over = matches!(node.rebuild, Some(Rebuild::Runs | Rebuild::Done));
        if let Some(seconds) = node.maintenance_seconds.filter(|_| !is_over) {
            let (name, time) = (&node.name, in_words(seconds));
            // For an offline node, `NODE_DOWN` says whether and when its data is rebuilt.
            let text = match serves(node) {
                true => format!(
                    "node {name} is in maintenance mode: it can be offline for {time} before a rebuild may start"
                ),
                false => format!(
                    "node {name} is in maintenance mode, which delays a rebuild until it has been offline for {time}"
                ),
            };
            let advice = match serves(node) {
                true if !has_quorum => "leave it running, and start the other hosts".to_owned(),
                true => format!(
                    "stop the node when `{}` reports that it can be stopped; \
                     to end maintenance mode, run `{}`",
                    command!("node maintenance {} --for {}s", name, seconds),
                    command!("node maintenance {} --end", name)
                ),
                false => advice_for_maintenance(name, node.rebuild.as_ref(), has_quorum),
            };
            self.add(HealthCode::NODE_MAINTENANCE, Severity::Notice, name, text, advice);
        }
    }

    fn paused(&mut self, jobs: &[Job]) {
        for job in jobs {
            let text = match job {
                Job::Moves => "rebalancing is paused: no new data move or rebuild starts; a running rebuild continues",
                Job::Scrub => "scrubbing is paused: damage is found only when the data is read",
                Job::Fetch => "instant restores and imports are paused: their volumes keep depending on their sources",
            };
            self.add(
                HealthCode::JOB_PAUSED,
                Severity::Notice,
                &job.to_string(),
                text.to_owned(),
                format!("run `{}`", command!("job resume {}", job)),
            );
        }
    }

    fn removed(&mut self, name: &str) {
        let text =
            format!("this host (node {name}) was removed from the cluster: it serves no volumes and cannot reconnect");
        let advice = "stop the daemon; keep the disks while `xsan health` on another host reports a problem, because they may \
             hold needed data; to reuse the host, see docs/operate/hosts-and-disks.md, \"Removing a host\"";
        self.add(HealthCode::NODE_REMOVED, Severity::Error, name, text, advice);
    }

    fn devices(&mut self, node: &NodeStatus, seen: &Seen<'_>) {
        let name = node.name.as_str();
        let why: String = node.unopened.iter().map(|disk| format!("; {}", disk.why)).collect();
        if !why.is_empty() && !node.devices.iter().any(|device| device.missing && !seen.is_stalled(device)) {
            let text = format!("node {name} cannot open a configured disk{why}");
            let advice =
                "run `xsan device add PATH` when the disk is available, or remove it from the node's xsan.toml";
            self.warn(HealthCode::DEVICE_MISSING, name, text, advice);
        }
        let are_opening = !why.is_empty() && node.unopened.iter().all(|disk| disk.seconds_left.is_some());
        for missing in node.devices.iter().filter(|device| device.missing) {
            let (id, fate) = (&missing.id, fate(node, seen));
            let why = if seen.is_stalled(missing) { ": its disk has stopped responding" } else { why.as_str() };
            let text = format!("device {id} of node {name} is offline{why}; {fate}");
            let wait = "wait: the node serves the disk as soon as it is open; a restart of the daemon repeats the scan";
            let advice = if are_opening && !seen.is_stalled(missing) {
                wait.into()
            } else {
                seen.advice_for_disk(node, missing)
            };
            name_offline(self.warn(HealthCode::DEVICE_MISSING, name, text, advice), seen, node, Some(id.as_str()));
        }
        for DeviceInfo { id, .. } in node.devices.iter().filter(|device| seen.has_failed_index(device)) {
            let text = format!(
                "device {id} of node {name} stores no new shards, because its index on the system disk cannot be used; the \
                 data disk is not at fault"
            );
            let advice = format!(
                "free space on the system disk of {name}, or repair it; the device then returns by itself, after repeated \
                 faults within 15 minutes"
            );
            name_offline(self.warn(HealthCode::DEVICE_INDEX_FAILED, name, text, advice), seen, node, Some(id.as_str()));
        }
        let has_failed = |device: &&DeviceInfo| device.failed && !seen.has_failed_index(device);
        for failed @ DeviceInfo { id, state, path, .. } in node.devices.iter().filter(has_failed) {
            let path = path.as_ref().map_or_else(String::new, |path| format!("; its disk is {path}"));
            let rest = if state == "empty" { "; its data is now on other devices" } else { "" };
            let text =
                format!("device {id} of node {name} has failed: it rejects writes or cannot be read{rest}{path}");
            let advice = seen.advice_for_disk(node, failed);
            name_offline(self.warn(HealthCode::DEVICE_FAILED, name, text, advice), seen, node, Some(id.as_str()));
        }
        for full in node.devices.iter().filter(|device| device.lacks_room) {
            let text = format!(
                "the file system that holds device {} of node {name} is full: the device cannot store new shards",
                full.id
            );
            let advice = "free space on that file system, which must have enough for the device's full size, or run `xsan \
                 device remove DEVICE`";
            self.warn(HealthCode::DEVICE_FULL, name, text, advice).set(ObjectKind::Device, [&full.id]);
        }
        let gets_data = node.devices.iter().filter(|device| device.state == "in" && !node.witness);
        for small in gets_data.filter(|device| device.capacity < device.weight / 100 * SMALL_PERCENT) {
            let (id, has, had) = (&small.id, format_bytes(small.capacity), format_bytes(small.weight));
            let text = format!(
                "device {id} of node {name} has {has} but receives the data of the {had} device that it \
                 replaced: it will fill up before the others, and new data will then be degraded"
            );
            let advice = format!(
                "on {name}, run `{}` with a larger disk, or enlarge the disk and \
                     restart the daemon",
                command!("device replace {} PATH", id)
            );
            self.warn(HealthCode::DEVICE_SMALL, name, text, advice).set(ObjectKind::Device, [id]);
        }
    }

    /// In a full pool that is all of them: it is told once.
    fn full_devices(&mut self, nodes: &[NodeStatus], advice: &str) {
        let full: Vec<&str> =
            nodes.iter().filter(|node| full_devices(node).next().is_some()).map(|node| node.name.as_str()).collect();
        let (who, subject) = match full[..] {
            [] => return,
            [only] => (format!("a device of node {only} is full"), only),
            _ => (format!("devices of {} nodes ({}) are full", full.len(), names(&full)), "devices"),
        };
        self.warn(HealthCode::DEVICE_FULL, subject, format!("{who}: new writes go to other devices or wait"), advice)
            .set(ObjectKind::Node, &full)
            .set(ObjectKind::Device, nodes.iter().flat_map(full_devices));
    }

    /// Room that is there and not used. A host that replaces a drained one is drained without anybody's word.
    fn drained(&mut self, nodes: &[NodeStatus]) {
        let is_spare = |node: &&NodeStatus| serves(node) && node.state == "draining" && is_drained(node);
        for NodeStatus { name, .. } in nodes.iter().filter(is_spare) {
            let text = format!("node {name} is drained and stores no data, although free space is low");
            self.warn(
                HealthCode::NODE_DRAINED,
                name,
                text,
                format!("to use the node again, run `{}`", command!("node drain {} --cancel", name)),
            );
        }
    }

    fn nearly_full(&mut self, view: &MetaState, pools: &[Filling<'_>]) {
        for filling in pools.iter().filter(|filling| filling.is_nearly_full()) {
            let Filling { pool, taken_bytes, usable_bytes, growth, .. } = *filling;
            let forecast = growth.filter(|_| usable_bytes > taken_bytes).map_or_else(String::new, |growth| {
                let left = in_words(growth.seconds_for(usable_bytes.saturating_sub(taken_bytes)));
                format!("; at the growth rate of the last {} it will be full in {left}", in_words(growth.seconds))
            });
            let (add, trash) = (classes::add_device(view, pool), if filling.has_trash { TRASH } else { "" });
            let (garbage, advice) = match filling.keeps_garbage {
                true => (
                    "; while disks are offline, garbage may not be reclaimed",
                    format!("bring the offline hosts back, add devices (`{add}`), or delete volumes{trash}"),
                ),
                false => ("", more_space(view, [filling])),
            };
            let percent = filling.percent();
            let reserve = if filling.excludes_reserve { ", not counting its rebuild reserve" } else { "" };
            self.warn(
                HealthCode::NEARFULL,
                pool,
                format!("pool {pool} is {percent} % full{reserve}{forecast}{garbage}"),
                advice,
            )
            .set(ObjectKind::Pool, [pool]);
        }
    }

    fn tiers(&mut self, tiers: &[TierInfo]) {
        for tier in tiers {
            let worst = tier.troubles.iter().max_by_key(|trouble| (trouble.reads, trouble.seconds));
            let Some(trouble) = worst else { continue };
            let effect =
                if trouble.reads { "reads of cold data are blocked" } else { "uploads of cold data have stopped" };
            let nodes: Vec<&str> = tier.troubles.iter().map(|trouble| trouble.node.as_str()).collect();
            let text = format!(
                "pool {}: {} could not use bucket {} for the last {}, and {effect}: {}",
                tier.pool,
                names(&nodes),
                tier.place,
                in_words(trouble.seconds),
                trouble.reason
            );
            let advice = "check that these hosts can reach the bucket and write to it, and that it has free space; XSAN \
                 retries automatically";
            self.warn(HealthCode::TIER_SILENT, &tier.pool, text, advice).set(ObjectKind::Pool, [&tier.pool]);
        }
    }

    fn reservations(&mut self, volumes: &[VolumeInfo], Reservable { iops, reserved_iops }: Reservable) {
        // A volume came back from the trash, or less can be kept than before.
        if reserved_iops > iops {
            let text = format!("{reserved_iops} IOPS are reserved, but only {iops} IOPS are reservable");
            let advice = "lower the reservations (see `xsan policy list`), or raise the reservable IOPS (see `xsan policy \
                 reservable --help`)";
            self.warn(HealthCode::OVERBOOKED, "policies", text, advice);
        }
        let missed: Vec<&VolumeInfo> = volumes.iter().filter(|volume| volume.reservation_missed).collect();
        if let Some(VolumeInfo { name, .. }) = missed.first() {
            let text = format!(
                "{} received fewer IOPS than reserved, although all other volumes were throttled",
                these(&missed)
            );
            let advice = format!(
                "run `{}` to find the cause; if it persists, lower the reservations (see `xsan \
                 policy list`)",
                command!("explain {}", name)
            );
            self.warn(HealthCode::RESERVATION_MISSED, subject(&missed), text, advice)
                .set(ObjectKind::Volume, missed.iter().map(|volume| &volume.name));
        }
    }

    fn late_snapshots(&mut self, volumes: &[VolumeInfo], clocks_differ: bool) {
        for volume in volumes {
            let (Some(late), name) = (volume.snapshot_late_seconds, &volume.name) else { continue };
            let text = format!("the scheduled snapshot of volume {name} is {} overdue", in_words(late));
            let advice = match clocks_differ {
                true => "correct the hosts' clocks first, because a wrong one may have dated the last snapshot",
                false => {
                    "check the log of the node that serves the volume; the usual causes are a full pool and offline hosts"
                }
            };
            self.warn(HealthCode::SNAPSHOT_LATE, name, text, advice).set(ObjectKind::Volume, [name]);
        }
    }

    fn addresses(&mut self, volumes: &[VolumeInfo]) {
        for volume in volumes {
            let Some(reported) = &volume.address else { continue };
            let Some(fault) = &reported.fault else { continue };
            let text = format!("volume {}: service address {} is not working: {fault}", volume.name, reported.address);
            let advice = "check the daemon's privileges, the network interface for that subnet, and that the nodes are up; \
                 see docs/use/failover.md, \"Service addresses\"";
            self.warn(HealthCode::ADDRESS_FAULT, &volume.name, text, advice).set(ObjectKind::Volume, [&volume.name]);
        }
    }

    fn moves(&mut self, seen: &Seen<'_>) {
        // A wait of some seconds is a part of every move; it is one for somebody only if somebody is away, or room lacks.
        let severity = if seen.nodes.iter().all(serves) { Severity::Notice } else { Severity::Warning };
        for reported in seen.moves {
            let Some(reason) = &reported.waits_for else { continue };
            let (pool, device, node) = (&reported.pool, &reported.device, &reported.node);
            let text = format!("pool {pool}: data migration from device {device} of node {node} is waiting: {reason}");
            let severity = if reported.lacks_room { Severity::Warning } else { severity };
            let advice = reported.remedy.as_deref().unwrap_or(
                "XSAN retries automatically; if the wait persists, check `xsan device list` for failed disks, and the \
                 node's log",
            );
            self.add(HealthCode::MOVE_WAITS, severity, &reported.device, text, advice);
        }
    }

    fn second_writers(&mut self, kept_out: &[(&str, &KeptOut)]) {
        for (name, KeptOut { client, writer, .. }) in kept_out {
            let text = format!("volume {name}: writes from {client} are blocked because {writer} is already writing");
            let advice = format!(
                "during a live migration, the guest continues when its source exits; if two guests use the \
                 volume, stop the second and start it again after the first has stopped; to allow several \
                 writers, run `{}`",
                command!("volume set-shared {}", name)
            );
            self.warn(HealthCode::TWO_WRITERS, name, text, advice).set(ObjectKind::Volume, [name]);
        }
    }

    /// Volumes whose server has ended without handing them over.
    fn unserved(&mut self, seen: &Seen<'_>) {
        let mut groups: BTreeMap<(&str, bool), Vec<&VolumeInfo>> = BTreeMap::new();
        for volume in seen.volumes.iter().filter(|volume| volume.state == "idle" && volume.redundancy == "unchecked") {
            if let Some(reason) = volume.reason.as_ref().filter(|_| !incomplete::is_benchmarks(volume)) {
                // The only client of an incomplete volume is the program that fills it.
                let has_guests = !volume.disconnected_clients.is_empty() && volume.incomplete.is_none();
                groups.entry((reason, has_guests)).or_default().push(volume);
            }
        }
        for ((reason, has_guests), group) in groups {
            let text = format!("no node is serving {}: {reason}", these(&group));
            let advice = match seen.metadata_answers {
                true if has_guests => {
                    "any host serves guests that reconnect; if their own host has failed, power it off, run \
                     `xsan volume fence NAME` for each volume, and restart them on another host"
                }
                true => {
                    "no guest is known to be attached; failover is automatic when a client connects, or within two minutes"
                }
                false => "bring the offline nodes back; new connections are blocked until the metadata has quorum",
            };
            self.warn(HealthCode::VOLUME_UNSERVED, subject(&group), text, advice)
                .set(ObjectKind::Volume, group.iter().map(|volume| &volume.name));
        }
    }

    fn stalled_pools(&mut self, seen: &Seen<'_>) {
        for pool in seen.pools.iter().filter(|pool| is_stalled(pool, seen.volumes)) {
            let (name, away, needed) = (&pool.name, pool.away.join(", "), pool.needed_back);
            let limit = match pool.tolerates {
                0 => "has no redundancy".to_owned(),
                count => format!("tolerates only {}", counted(count, format!("failed {}", pool.failure_domain))),
            };
            let awaited = seen.awaited_by(name);
            let has_given_up = !awaited.is_empty() && awaited != pool.away;
            let which = match pool.away.len() {
                _ if has_given_up && needed < awaited.len() => {
                    format!("at least {needed} of {}", awaited.join(", "))
                }
                _ if has_given_up => awaited.join(", "),
                1 => "it".to_owned(),
                count if needed < count => format!("at least {needed} of them"),
                _ => "they".to_owned(),
            };
            let text = format!(
                "pool {name} cannot reach {away} and {limit}: requests that need the offline data wait until {which} can be reached again"
            );
            let volumes = seen.volumes.iter().filter(|volume| volume.has_data_in(name));
            self.add(
                HealthCode::POOL_STALLED,
                Severity::Error,
                name,
                text,
                format!(
                    "bring the offline hosts and disks back; waiting does not lose data{}",
                    seen.or_give_up(|_| true)
                ),
            )
            .set(ObjectKind::Volume, volumes.map(|volume| &volume.name));
        }
    }

    fn silent_metadata(&mut self, seen: &Seen<'_>) {
        if !seen.metadata_answers {
            let text = "the metadata has no quorum: too few voters are reachable; this report may be out of date";
            let advice = outage::advice_for_quorum(seen);
            // These cannot be opened.
            let closed = seen.volumes.iter().filter(|volume| volume.engine.is_none()).map(|volume| &volume.name);
            self.add(HealthCode::METADATA_SILENT, Severity::Error, "metadata", text.to_owned(), advice)
                .set(ObjectKind::Volume, closed);
        }
    }

    fn lost(&mut self, seen: &Seen<'_>) {
        for volume in seen.volumes.iter().filter(|volume| volume.redundancy == "lost") {
            let name = &volume.name;
            let text = volume.reason.clone().unwrap_or_else(|| format!("volume {name} is lost"));
            let snapshots = if volume.snapshots > 0 {
                "; the problem remains while snapshots or clones use the damaged segments"
            } else {
                ""
            };
            let flatten = match volume.loss_unconfirmed && seen.facts.view.is_clone(xsan_types::VolumeId(volume.id)) {
                true => format!(
                    ". If all of it is readable, `{}` makes it independent of its parent",
                    command!("volume flatten {}", name)
                ),
                false => String::new(),
            };
            let advice = format!(
                "if a host or disk that held the data still exists and is not marked lost, bring it back; `{}` lists what to restore from a backup, and `{}` copies the readable data to a new volume{snapshots}{flatten}",
                command!("volume lost {} --read", name),
                command!("volume salvage {} {}-salvaged", name, name)
            );
            let problem = Problem::new(HealthCode::VOLUME_LOST, Severity::Error, name, text, advice)
                .about(ObjectKind::Pool, [&volume.pool]);
            self.0.push(Problem { unconfirmed: volume.loss_unconfirmed, ..problem });
        }
    }
}

/// [`all`] problems, and those of links, system disks and metadata copies, which correct the advice for their symptoms.
pub fn diagnose(seen: &Seen<'_>) -> Vec<Problem> {
    if let Some(divergence) = history::divergence(seen) {
        return vec![divergence];
    }
    let (facts, mut problems) = (seen.facts, all(seen));
    links::add_to(&mut problems, facts);
    if seen.scope == Scope::Cluster {
        disks::add_to(&mut problems, seen);
    }
    for node in &facts.nodes {
        if let Some((report, record)) = node.reported().zip(facts.view.nodes.get(&node.id)) {
            problems.extend(metadata_copy::stale_copies(record.name.as_str(), report));
        }
    }
    system_disk::add_problems(facts, &mut problems);
    problems.extend(unprotected::problems(facts));
    history::add_rollback(seen, &mut problems);
    history::add_unconfirmed(seen, &mut problems);
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn reported(taken: u64, growth: Option<Growth>) -> Vec<String> {
        let mut found = Found(Vec::new());
        found.nearly_full(
            &MetaState::new(xsan_types::ClusterId(1), true),
            &[Filling {
                pool: "p",
                taken_bytes: taken * GIB,
                usable_bytes: 100 * GIB,
                growth,
                is_used: true,
                is_full: false,
                excludes_reserve: false,
                has_trash: false,
                keeps_garbage: false,
            }],
        );
        found.0.into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn a_pool_that_is_nearly_full_says_when_it_will_be_if_it_fills() {
        let growth = |bytes: u64, hours: u64| Some(Growth { bytes: bytes * GIB, seconds: hours * 3600 });
        assert!(reported(84, growth(1, 1)).is_empty());
        assert_eq!(reported(85, None), ["pool p is 85 % full"]);
        let week = "pool p is 86 % full; at the growth rate of the last 7 days it will be full in 7 days";
        assert_eq!(reported(86, growth(14, 7 * 24)), [week]);
        let hours = "pool p is 99 % full; at the growth rate of the last 3 hours it will be full in 36 min";
        assert_eq!(reported(99, growth(5, 3)), [hours]);
    }
}
