//! Volumes whose requests wait, and what helps them.

use super::space::more_space;
use super::{Seen, give_up, serves, unprotected};
use crate::survival::links::just_returned;
use crate::survival::offline::needs_new_owner;
use raft_meta::OnFull;
use xsan_api::health::Alarm;
use xsan_api::{HealthCode, PoolStatus, Problem, VolumeInfo, command};
use xsan_cluster::report::WaitCause;
use xsan_types::VolumeId;

/// What guests notice of a volume that does not go on.
fn effect(volume: &VolumeInfo, lacks_space: bool, is_refused: bool) -> &'static str {
    match (volume.clients, is_refused) {
        (_, true) => "writes are rejected",
        (0, _) if volume.engine.is_some() && lacks_space => "writes would wait",
        (0, _) => "new connections are blocked",
        (_, false) => "guest I/O is blocked",
    }
}

/// Whether a volume without an owner waits for space: opening it writes too.
fn cannot_open(seen: &Seen<'_>, volume: &VolumeInfo) -> bool {
    let Some(pool) = seen.view.pool_named(&volume.pool) else { return false };
    let mut devices = seen.facts.reports().flat_map(|report| &report.devices);
    seen.is_readable(volume) && devices.any(|device| device.is_full() && pool.table.holds(device.id))
}

pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let offline = seen.nodes.iter().filter(|node| !serves(node) && node.state != "joining");
    // A node whose disks were given up can only help as a voter.
    let offline = offline.filter(|node| !(seen.facts.metadata_answers && give_up::is_given_up(node)));
    let offline: Vec<&str> = offline.map(|node| node.name.as_str()).collect();
    let names = offline.join(", ");
    let mut devices = seen.nodes.iter().flat_map(|node| &node.devices);
    let has_unusable_disk = devices.any(|device| give_up::is_needed(device) && (device.missing || device.failed));
    let has_return = seen.facts.metadata_answers && !just_returned(seen.facts).is_empty();
    // One without a reason of its own waits with its pool, and that is told once for all of them.
    let waits =
        |volume: &&VolumeInfo| volume.state == "waiting" || volume.redundancy == "waiting" && volume.reason.is_some();
    for volume in seen.volumes.iter().filter(waits) {
        let reason = volume.reason.as_deref().unwrap_or("too few nodes are online");
        let id = VolumeId(volume.id);
        let owner = seen.facts.volume(id);
        let lacks_room = owner.map_or_else(|| cannot_open(seen, volume), |owner| owner.waits_for(WaitCause::NoSpace));
        let refuses = |pool: &PoolStatus| pool.name == volume.pool && pool.on_full == OnFull::Error;
        let effect =
            effect(volume, lacks_room, lacks_room && volume.engine.is_some() && seen.pools.iter().any(refuses));
        // With a quorum, that ends without the offline nodes.
        let is_reclaiming =
            owner.is_some_and(|owner| owner.waits_for(WaitCause::Reclaiming)) && seen.facts.metadata_answers;
        // The cause may have been a host that is back. The hosts that are still offline must not be blamed.
        let verdict = seen.survival.volumes.get(&id);
        let is_resuming = has_return && verdict.is_some_and(|verdict| verdict.needed_back == 0);
        let waits_for_nodes = !offline.is_empty() && !lacks_room && !is_reclaiming && !is_resuming;
        let text = match waits_for_nodes {
            false => format!("volume {}: {effect}: {reason}", volume.name),
            true => format!("volume {}: {effect}, waiting for {names}: {reason}", volume.name),
        };
        let view = seen.view;
        let lacks_disks = has_unusable_disk || volume.redundancy == "waiting" && !volume.lacking_places().is_empty();
        let pool = view.pool_named(&volume.pool);
        let has_outage = seen.pools.iter().any(|status| status.name == volume.pool && status.positions_down > 0);
        let advice = match pool {
            Some(pool) if has_outage && (lacks_room || is_reclaiming) => &unprotected::advice_for_waiting(view, pool),
            _ if lacks_room => &more_space(view, seen.filling.iter().filter(|filling| filling.pool == volume.pool)),
            _ if is_reclaiming => {
                "writes resume when space has been freed; to avoid such pauses, delete data or add disks \
                 (`xsan device add PATH`)"
            }
            Some(pool) if give_up::cannot_store(view, pool) => &format!(
                "its pool has too few hosts with disks to store anything, and it may have lost data; add disks \
                 (`xsan device add PATH`) or hosts, then run `{}`",
                command!("volume lost {} --read", volume.name)
            ),
            _ if needs_new_owner(seen.facts, id) => &format!(
                "if this lasts for a minute after several hosts have lost power, writes that were not flushed are gone: \
                 power off the guest, run `{}` on a host that does not serve the volume, and start \
                 the guest again",
                command!("volume attach {}", volume.name)
            ),
            _ if is_resuming => "a host has just returned, so I/O should resume; check again in a few seconds",
            _ if waits_for_nodes => {
                &format!("bring the offline nodes back; I/O then resumes automatically{}", seen.or_give_up(|_| true))
            }
            _ if lacks_disks => {
                &format!("bring the missing disks back; I/O then resumes automatically{}", seen.or_give_up(|_| true))
            }
            _ if seen.tiers.iter().any(|tier| tier.pool == volume.pool && !tier.troubles.is_empty()) => {
                "see `xsan tier status`; I/O resumes when the bucket responds"
            }
            _ if xsan_cluster::sources::job_of(view, id).is_some() => {
                "make its source available again; `xsan volume stat` shows where that is"
            }
            _ => {
                "I/O should resume automatically; if it does not, check the log of the node that serves the \
                 volume"
            }
        };
        let alarm = (lacks_room && owner.is_some()).then_some(Alarm::VolumeFull);
        found.push(Problem { alarm, ..HealthCode::VOLUME_WAITS.problem(&volume.name, text, advice) });
    }
}
