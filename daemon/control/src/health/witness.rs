//! Problems of a cluster with a witness (docs/design/hosts.md#the-witness).

use super::{Seen, serves, these};
use raft_meta::Volume;
use xsan_api::text::{counted, in_words, names};
use xsan_api::{HealthCode, NodeStatus, ObjectKind, Problem, VolumeInfo, command};
use xsan_cluster::connectivity::throughput::{PAUSE_MAX, journal_bytes};
use xsan_cluster::maps::{domain, node_name};
use xsan_types::{NodeId, VolumeId, format_bytes};

/// Three eighths of the witness are reserved for journals, and a busy volume has one or two segments there.
const BYTES_PER_VOLUME: u64 = 4 * lsm_block::segment::SEGMENT_BYTES;
/// A volume whose writes wait for space has a full journal, and a takeover stores all of that a second time before it is freed.
const BYTES_PER_WAITING_VOLUME: u64 = 8 * BYTES_PER_VOLUME;

pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let Some(witness) = seen.nodes.iter().find(|node| node.witness) else { return };
    found.extend([in_use, too_small, shared_domain, slow_link].into_iter().filter_map(|check| check(seen, witness)));
    found.extend(single_copies(seen));
}

fn in_use(seen: &Seen<'_>, witness: &NodeStatus) -> Option<Problem> {
    let (view, name) = (seen.view, witness.name.as_str());
    let uses_it = |volume: &Volume| {
        volume.register().set.iter().flat_map(|set| &set.members).any(|member| view.is_on_witness(member.device))
    };
    let volumes: Vec<_> = seen.volumes.iter().filter(|it| view.volume(VolumeId(it.id)).is_some_and(uses_it)).collect();
    let message = format!(
        "writes to {} run at the speed of the witness {name}; it has used {} of its {} for second copies",
        these(&volumes),
        format_bytes(witness.used.min(witness.capacity / 2)),
        format_bytes(witness.capacity / 2)
    );
    let advice = format!(
        "do not stop {name}; this ends by itself when both hosts are online, connected and not in maintenance mode"
    );
    (serves(witness) && !volumes.is_empty()).then(|| HealthCode::WITNESS_IN_USE.problem(name, message, advice))
}

fn too_small(seen: &Seen<'_>, witness: &NodeStatus) -> Option<Problem> {
    let name = witness.name.as_str();
    let view = seen.view;
    let bytes_in = |pool| match view.unprotected_writes(pool) {
        raft_meta::UnprotectedWrites::Wait => BYTES_PER_WAITING_VOLUME,
        _ => BYTES_PER_VOLUME,
    };
    let volumes = seen.volumes.iter().filter(|volume| volume.node.is_some());
    let shares: Vec<u64> =
        volumes.filter_map(|volume| Some(bytes_in(view.volume(VolumeId(volume.id))?.pool))).collect();
    let (open, needed) = (shares.len().max(1), shares.iter().sum::<u64>().max(BYTES_PER_VOLUME));
    let capacity: u64 = witness.devices.iter().filter(|it| it.state == "in").map(|it| it.capacity).sum();
    let message = format!(
        "the witness {name} has {} of disk space, but needs {} for {}: guests may be blocked if a host fails",
        format_bytes(capacity),
        format_bytes(needed),
        counted(open, "open volume")
    );
    let advice = format!("on {name}, run `xsan device add PATH`");
    (is_needed(seen, witness) && capacity < needed)
        .then(|| HealthCode::WITNESS_INSUFFICIENT.problem(name, message, advice))
}

/// Whether journals would move to the witness if a host failed.
fn is_needed(seen: &Seen<'_>, witness: &NodeStatus) -> bool {
    witness.state == "up" && seen.nodes.iter().filter(|node| !node.witness && node.state == "up").count() < 3
}

/// Names the host whose guests would pause longest.
fn slow_link(seen: &Seen<'_>, witness: &NodeStatus) -> Option<Problem> {
    let (view, name) = (seen.view, witness.name.as_str());
    let pauses = seen.facts.nodes.iter().filter_map(|node| {
        let rate = node.report.as_ref()?.links.slow_witness_rate?.max(1);
        Some((journal_bytes(view, node.id).div_ceil(rate), rate, node.id))
    });
    let (seconds, rate, node) = pauses.max().filter(|(seconds, ..)| *seconds > PAUSE_MAX.as_secs())?;
    let (host, bytes) = (node_name(view, node), journal_bytes(view, node));
    let megabits = |rate: u64| format!("{:.1} Mbit/s", rate as f64 * 8e-6);
    let message = format!(
        "the link from {host} to the witness {name} was measured at {}: if the other host fails, guests may pause for {} \
         while up to {} of journals are copied",
        megabits(rate),
        in_words(seconds),
        format_bytes(bytes)
    );
    let advice = format!(
        "give the witness a link of more than {}; a planned stop after `xsan node maintenance` copies no journal",
        megabits(bytes / PAUSE_MAX.as_secs())
    );
    is_needed(seen, witness).then(|| HealthCode::WITNESS_LINK_SLOW.problem(name, message, advice))
}

fn shared_domain(seen: &Seen<'_>, witness: &NodeStatus) -> Option<Problem> {
    let (view, name) = (seen.view, witness.name.as_str());
    let own = view.devices_of(NodeId(witness.id)).next()?;
    let level_of = |pool: &raft_meta::Pool| match view.zones_of(pool.id).is_empty() {
        true => pool.failure_domain,
        false => xsan_placement::FailureDomain::Zone,
    };
    let pool = view.pools.values().find(|pool| {
        let of = |it: &raft_meta::DeviceRecord| view.node(it.node).map(|node| domain(node, it.id, level_of(pool)));
        view.devices.values().any(|other| other.node != own.node && of(other) == of(own))
    })?;
    let level = level_of(pool);
    let message = format!(
        "the witness {name} shares its {level} with a host, so guests of pool {} may be blocked if a {level} fails",
        pool.name
    );
    let advice =
        format!("stop it, run `{}`, and join a witness with another --{level}", command!("node remove {}", name));
    Some(HealthCode::WITNESS_INSUFFICIENT.problem(name, message, advice))
}

fn single_copies(seen: &Seen<'_>) -> Option<Problem> {
    let view = seen.view;
    let volumes: Vec<&VolumeInfo> =
        seen.volumes.iter().chain(seen.trash).filter(|it| it.single_copy_bytes > Some(0)).collect();
    let amount = |it: &&VolumeInfo| {
        let clones = if view.readers_of(VolumeId(it.id)).is_empty() { "" } else { " (which its clones may share)" };
        format!("{} of {}{clones}", format_bytes(it.single_copy_bytes.unwrap_or(0)), it.name)
    };
    let amounts: Vec<String> = volumes.iter().map(amount).collect();
    let message = format!("some data has only one copy: {}", names(&amounts));
    let advice = "keep the online hosts running until the data is repaired; `xsan volume list` shows the amount of each \
         volume that is not in the trash, and the host that lacks it";
    let problem = HealthCode::SINGLE_COPY.problem(super::subject(&volumes), message, advice);
    let listed = volumes.iter().filter(|volume| !view.is_trashed(VolumeId(volume.id)));
    (!volumes.is_empty()).then(|| problem.about(ObjectKind::Volume, listed.map(|volume| &volume.name)))
}
