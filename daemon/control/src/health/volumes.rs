//! Volumes that are lost or not served, or that miss their reservation, their schedule or their address.

use super::{Seen, clocks, incomplete, of_volumes, these};
use std::collections::BTreeMap;
use xsan_api::text::in_words;
use xsan_api::{HealthCode, ObjectKind, Problem, Reservable, VolumeInfo, command};

pub(super) fn reservations(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let Reservable { iops, reserved_iops } = Reservable::of(seen.view);
    // A volume came back from the trash, or the limit was lowered.
    if reserved_iops > iops {
        let text = format!("{reserved_iops} IOPS are reserved, but only {iops} IOPS are reservable");
        let advice = "lower the reservations (see `xsan policy list`), or raise the reservable IOPS (see `xsan policy \
             reservable --help`)";
        found.push(HealthCode::OVERBOOKED.problem("policies", text, advice));
    }
    let missed: Vec<&VolumeInfo> = seen.volumes.iter().filter(|volume| volume.reservation_missed).collect();
    if let Some(VolumeInfo { name, .. }) = missed.first() {
        let text =
            format!("{} received fewer IOPS than reserved, although all other volumes were throttled", these(&missed));
        let explain = command!("explain {}", name);
        let advice = format!(
            "run `{explain}` to find the cause; if it persists, lower the reservations (see `xsan policy list`)"
        );
        found.push(of_volumes(HealthCode::RESERVATION_MISSED, &missed, text, advice));
    }
}

pub(super) fn late_snapshots(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let clocks_differ = clocks::skews(seen).next().is_some();
    for volume in seen.volumes {
        let (Some(late), name) = (volume.snapshot_late_seconds, &volume.name) else { continue };
        let text = format!("the scheduled snapshot of volume {name} is {} overdue", in_words(late));
        let advice = match clocks_differ {
            true => "correct the hosts' clocks first, because a wrong one may have dated the last snapshot",
            false => {
                "check the log of the node that serves the volume; the usual causes are a full pool and offline hosts"
            }
        };
        found.push(HealthCode::SNAPSHOT_LATE.problem(name, text, advice));
    }
}

pub(super) fn addresses(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for volume in seen.volumes {
        let Some(reported) = &volume.address else { continue };
        let Some(fault) = &reported.fault else { continue };
        let text = format!("volume {}: service address {} is not working: {fault}", volume.name, reported.address);
        let advice = "check the daemon's privileges, the network interface for that subnet, and that the nodes are up; \
             see docs/use/failover.md, \"Service addresses\"";
        found.push(HealthCode::ADDRESS_FAULT.problem(&volume.name, text, advice));
    }
}

/// Volumes whose server has ended without handing them over.
pub(super) fn unserved(seen: &Seen<'_>, found: &mut Vec<Problem>) {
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
        let advice = match seen.facts.metadata_answers {
            true if has_guests => {
                "any host serves guests that reconnect; if their own host has failed and their restarts are off, power it off, run \
                 `xsan volume fence NAME` for each volume, and restart them on another host"
            }
            true => {
                "no guest is known to be attached; failover is automatic when a client connects, or within two minutes"
            }
            false => "bring the offline nodes back; new connections are blocked until the metadata has quorum",
        };
        found.push(of_volumes(HealthCode::VOLUME_UNSERVED, &group, text, advice));
    }
}

pub(super) fn lost(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for volume in seen.volumes.iter().filter(|volume| volume.redundancy == "lost") {
        let name = &volume.name;
        let text = volume.reason.clone().unwrap_or_else(|| format!("volume {name} is lost"));
        let snapshots = match volume.snapshots {
            0 => "",
            _ => "; the problem remains while snapshots or clones use the damaged segments",
        };
        let flatten = match volume.loss_unconfirmed && seen.view.is_clone(xsan_types::VolumeId(volume.id)) {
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
        let problem = HealthCode::VOLUME_LOST.problem(name, text, advice).about(ObjectKind::Pool, [&volume.pool]);
        found.push(Problem { unconfirmed: volume.loss_unconfirmed, ..problem });
    }
}
