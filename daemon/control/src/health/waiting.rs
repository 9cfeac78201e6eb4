//! Volumes whose requests wait, and what helps them.

use super::{Found, Seen, give_up, more_space, serves, unprotected};
use crate::survival::links::just_returned;
use raft_meta::OnFull;
use xsan_api::{HealthCode, PoolStatus, Severity, VolumeInfo, command};
use xsan_cluster::report::WaitCause;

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
    let Some(pool) = seen.facts.view.pool_named(&volume.pool) else { return false };
    let mut devices = seen.facts.reports().flat_map(|report| &report.devices);
    seen.is_readable(volume) && devices.any(|device| device.is_full() && pool.table.holds(device.id))
}

impl Found {
    pub(super) fn waiting_volumes(&mut self, seen: &Seen<'_>) {
        let away = seen.nodes.iter().filter(|node| !serves(node) && node.state != "joining");
        // A node whose disks were given up can only help as a voter.
        let away = away.filter(|node| !(seen.metadata_answers && give_up::is_given_up(node)));
        let away: Vec<&str> = away.map(|node| node.name.as_str()).collect();
        let names = away.join(", ");
        let mut devices = seen.nodes.iter().flat_map(|node| &node.devices).filter(|device| !device.given_up);
        let has_unusable_disk = devices.any(|device| (device.missing || device.failed) && device.state != "empty");
        let has_return = seen.metadata_answers && !just_returned(seen.facts).is_empty();
        // One without a reason of its own waits with its pool, and that is told once for all of them.
        let waits = |volume: &&VolumeInfo| {
            volume.state == "waiting" || volume.redundancy == "waiting" && volume.reason.is_some()
        };
        for volume in seen.volumes.iter().filter(waits) {
            let reason = volume.reason.as_deref().unwrap_or("too few nodes are online");
            let owner = seen.facts.volume(xsan_types::VolumeId(volume.id));
            let lacks_room =
                owner.map_or_else(|| cannot_open(seen, volume), |owner| owner.waits_for(WaitCause::NoSpace));
            let refuses = |pool: &PoolStatus| pool.name == volume.pool && pool.on_full == OnFull::Error;
            let effect =
                effect(volume, lacks_room, lacks_room && volume.engine.is_some() && seen.pools.iter().any(refuses));
            // With a quorum, that ends without the offline nodes.
            let is_reclaiming =
                owner.is_some_and(|owner| owner.waits_for(WaitCause::Reclaiming)) && seen.metadata_answers;
            // The cause may have been a host that is back. The hosts that are still offline must not be blamed.
            let verdict = seen.survival.volumes.get(&xsan_types::VolumeId(volume.id));
            let is_resuming = has_return && verdict.is_some_and(|verdict| verdict.needed_back == 0);
            let waits_for_nodes = !away.is_empty() && !lacks_room && !is_reclaiming && !is_resuming;
            let text = match waits_for_nodes {
                false => format!("volume {}: {effect}: {reason}", volume.name),
                true => format!("volume {}: {effect}, waiting for {names}: {reason}", volume.name),
            };
            let view = &seen.facts.view;
            let needs_stand_ins = |_: &&raft_meta::Pool| {
                seen.pools.iter().any(|status| status.name == volume.pool && status.positions_down > 0)
            };
            let advice = match (lacks_room, waits_for_nodes) {
                (true, _) => &match view.pool_named(&volume.pool).filter(needs_stand_ins) {
                    Some(pool) => unprotected::advice_for_waiting(view, pool),
                    None => more_space(view, seen.filling.iter().filter(|filling| filling.pool == volume.pool)),
                },
                _ if is_reclaiming => &match view.pool_named(&volume.pool).filter(needs_stand_ins) {
                    Some(pool) => unprotected::advice_for_waiting(view, pool),
                    None => "writes resume when space has been freed; to avoid such pauses, delete data or add disks \
                             (`xsan device add PATH`)"
                        .to_owned(),
                },
                _ if view.pool_named(&volume.pool).is_some_and(|pool| give_up::cannot_store(view, pool)) => &format!(
                    "its pool has too few hosts with disks to store anything, and it may have lost data; add disks \
                     (`xsan device add PATH`) or hosts, then run `{}`",
                    command!("volume lost {} --read", volume.name)
                ),
                _ if crate::survival::offline::needs_new_owner(seen.facts, xsan_types::VolumeId(volume.id)) => {
                    &format!(
                        "if this lasts for a minute after several hosts have lost power, writes that were not flushed are gone: \
                     power off the guest, run `{}` on a host that does not serve the volume, and start \
                     the guest again",
                        command!("volume attach {}", volume.name)
                    )
                }
                _ if is_resuming => "a host has just returned, so I/O should resume; check again in a few seconds",
                (false, true) => &format!(
                    "bring the offline nodes back; I/O then resumes automatically{}",
                    seen.or_give_up(|_| true)
                ),
                (false, false)
                    if !volume.lacking_places().is_empty() && volume.redundancy == "waiting" || has_unusable_disk =>
                {
                    &format!(
                        "bring the missing disks back; I/O then resumes automatically{}",
                        seen.or_give_up(|_| true)
                    )
                }
                (false, false)
                    if seen.tiers.iter().any(|tier| tier.pool == volume.pool && !tier.troubles.is_empty()) =>
                {
                    "see `xsan tier status`; I/O resumes when the bucket responds"
                }
                (false, false) if xsan_cluster::sources::job_of(view, xsan_types::VolumeId(volume.id)).is_some() => {
                    "make its source available again; `xsan volume stat` shows where that is"
                }
                (false, false) => {
                    "I/O should resume automatically; if it does not, check the log of the node that serves the \
                     volume"
                }
            };
            self.add(HealthCode::VOLUME_WAITS, Severity::Error, &volume.name, text, advice);
        }
    }
}
