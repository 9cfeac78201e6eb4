//! Advice for hosts and disks that will not return, and the pools that they leave too small (docs/design/disks.md#giving-up).

use super::{Seen, serves};
use crate::headroom::{domains, is_undersized};
use crate::survival::offline::{names_of_offline, offline_devices};
use raft_meta::{MetaState, Pool, Volume};
use xsan_api::text::counted;
use xsan_api::{Advice, DeviceInfo, HealthCode, NodeStatus, Problem, command};

/// The command that gives up a node that is down.
pub(super) fn node_command(node: &str) -> String {
    format!("`{}`", command!("node remove {} --accept-data-loss", node))
}

fn device_command(device: &str) -> String {
    format!("`{}`", command!("device remove {} --accept-data-loss", device))
}

fn check_or_replace(node: &str, replace: &str) -> String {
    format!(
        "check the disk and its cable; if the fault has passed, the device returns by itself, or at once with \
         `xsan device add PATH`; otherwise, on {node}, run {replace}"
    )
}

/// The step that accepts an older copy of a device, if its node has found one.
fn accept_older_copy(node: &NodeStatus, device: &DeviceInfo) -> Option<String> {
    let copy = node.unopened.iter().find(|disk| disk.older_copy_of.as_ref() == Some(&device.id))?;
    Some(format!("on {}, run `{}`", node.name, command!("device add {} --accept-data-loss", copy.path.display())))
}

/// Whether the data of a device counts: it is neither emptied nor given up.
pub(super) fn is_needed(device: &DeviceInfo) -> bool {
    !device.given_up && device.state != "empty"
}

/// Whether a node had data, and all of it was given up. Bringing it back restores none.
pub(super) fn is_given_up(node: &NodeStatus) -> bool {
    node.devices.iter().any(|device| device.given_up) && !node.devices.iter().any(is_needed)
}

/// Whether a node has a disk that is offline, and whose data counts again when it returns.
pub(super) fn has_disk_to_return(node: &NodeStatus) -> bool {
    node.devices.iter().any(|device| is_needed(device) && (!serves(node) || device.missing || device.failed))
}

impl Seen<'_> {
    /// Whether disks of these nodes were given up or removed, and no other disk of theirs is offline.
    pub(super) fn lacks_only_given_up(&self, lacks: &[String]) -> bool {
        let is_final = |name: &String| match self.nodes.iter().find(|node| node.name == *name) {
            Some(node) => node.devices.iter().any(|device| device.given_up) && !has_disk_to_return(node),
            None => true,
        };
        !lacks.is_empty() && lacks.iter().all(is_final) && self.advice_for_running(lacks).is_none()
    }

    /// The offline hosts and disks of a pool that were not given up.
    pub(super) fn awaited_by(&self, pool: &str) -> Vec<String> {
        let view = self.view;
        let offline = view.pool_named(pool).into_iter().flat_map(|pool| offline_devices(self.facts, pool));
        names_of_offline(self.facts, &offline.filter(|device| !view.is_given_up(*device)).collect())
    }

    /// What to add to the advice of bringing hosts and disks back: the commands for those that are destroyed.
    pub(super) fn or_give_up(&self, is_meant: impl Fn(&DeviceInfo) -> bool) -> String {
        let (mut commands, mut copies) = (Vec::new(), String::new());
        for node in self.nodes.iter().filter(|_| self.facts.metadata_answers) {
            let mut devices = node.devices.iter().filter(|device| is_needed(device) && is_meant(device));
            if node.state == "down" {
                commands.extend(devices.next().map(|_| node_command(&node.name)));
            } else {
                for device in devices.filter(|it| it.missing || it.failed) {
                    match accept_older_copy(node, device) {
                        Some(command) => copies.push_str(&format!(". To use an older copy of a disk: {command}")),
                        None => commands.push(device_command(&device.id)),
                    }
                }
            }
        }
        match commands.is_empty() {
            true => copies,
            false => {
                format!("{copies}. Give up only what is destroyed, because that can lose data: {}", commands.join(", "))
            }
        }
    }

    fn step_to_bring_back(&self, NodeStatus { name, .. }: &NodeStatus, device: &DeviceInfo) -> String {
        match device.missing {
            true if self.is_stalled(device) => format!(
                "check the disk and its cable (the device returns by itself when the disk has responded for up to 32 s); on \
                 {name}, look for errors with `dmesg`"
            ),
            true => format!("on {name}, run `xsan device add PATH` when the disk is back"),
            false => "check the disk's cable and controller, and bring other offline hosts and disks back".to_owned(),
        }
    }

    /// What to do about a disk that is missing or has failed.
    pub(super) fn advice_for_disk(&self, node: &NodeStatus, device: &DeviceInfo) -> Advice {
        let (name, id) = (&node.name, &device.id);
        let finish = format!("run `{}` to finish removing it", command!("device remove {}", id));
        if device.given_up {
            return format!("the device was marked lost and cannot be added again; {finish}").into();
        }
        let replace = format!("`{}` with a blank disk", command!("device replace {} PATH", id));
        let give_up = device_command(id);
        if let Some(accept) = accept_older_copy(node, device) {
            let or_replace = if self.loss_without(id).is_none() { format!(", or {replace}") } else { String::new() };
            return format!(
                "{accept} to use this copy and rebuild what it lacks{or_replace}; but if the current disk still exists, add that instead"
            ).into();
        }
        let back = self.step_to_bring_back(node, device);
        if let Some(loss) = self.loss_without(id) {
            let copy = if device.failed { "; add --copy-first if it can still be read" } else { "" };
            let has_others = self.nodes.iter().any(|other| other.name != *name && has_disk_to_return(other));
            let first =
                if has_others { "first bring back all other hosts and disks that can return; only then " } else { "" };
            let rest = format!(
                ". If it is destroyed, {first}give it up with {give_up}{copy}. That can cause permanent data loss: {loss}"
            );
            return Advice::steps(format!("keep the disk: {back}"), rest);
        }
        let remove = match self.or_remove(id) {
            remove if remove.is_empty() => format!(", or {give_up} to continue with less redundancy"),
            remove => remove,
        };
        match device.state.as_str() {
            _ if device.missing => Advice::steps(format!("{back}, or {replace}"), remove),
            "in" => Advice::steps(check_or_replace(name, &replace), remove),
            _ => format!("{finish}; if that waits, give the disk up with {give_up}").into(),
        }
    }
}

/// Whether too few failure domains are left for a pool to store anything.
pub(super) fn cannot_store(view: &MetaState, pool: &Pool) -> bool {
    is_undersized(view, pool) && domains(view, pool) < pool.scheme.k()
}

/// Pools that have fewer failure domains left than their scheme has shards.
pub(super) fn undersized_pools(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let view = seen.view;
    for pool in view.pools.values().filter(|pool| is_undersized(view, pool)) {
        let (name, level, scheme) = (pool.name.as_str(), pool.failure_domain, pool.scheme);
        let left = domains(view, pool);
        let effect = match cannot_store(view, pool) {
            true => "it cannot store data",
            false => "its redundancy cannot be restored",
        };
        let text = format!(
            "pool {name} needs {} with disks, but has {left}: {effect}",
            counted(scheme.width(), level.to_string())
        );
        let smaller = next_step_to_delete(view, pool, left);
        let advice = format!(
            "add a disk to a host that has none (`{}`) or add a host (`xsan cluster token`), and the \
             rebuild starts automatically; or {smaller}",
            super::placement::add_device(view, pool.name.as_str())
        );
        found.push(HealthCode::POOL_UNDERSIZED.problem(name, text, advice));
    }
}

/// What must be done next to delete a pool that has `left` failure domains.
fn next_step_to_delete(view: &MetaState, pool: &Pool, left: usize) -> String {
    if let Some(owner) = view.data_pool(pool.id).and_then(|owner| view.pools.get(&owner)) {
        return match view.classes_of(owner.id).journal {
            Some(_) => {
                let command = command!("pool set {} --journal-class none", owner.name);
                format!("move the index to the data disks with `{command}`")
            }
            None => next_step_to_delete(view, owner, left),
        };
    }
    let delete = format!("`{}`", command!("pool delete {}", pool.name));
    let users = || view.volumes_in(pool.id);
    let clones = || users().flat_map(|parent| view.readers_of(parent.id)).filter_map(|clone| view.volume(clone));
    let is_trashed = |volume: &&Volume| view.is_trashed(volume.id);
    let step = if users().any(|volume| volume.pool == pool.id && !is_trashed(&volume)) {
        format!(
            "create a pool that fits (`{}`) and move each volume there (`xsan volume set \
             VOLUME --pool NEW`)",
            command!("pool create NEW --replicas {}", left.clamp(1, 3))
        )
    } else if let Some(clone) = clones().find(|clone| !is_trashed(clone) && !view.flattening.contains(&clone.id)) {
        format!("flatten the clone that still reads from the pool (`{}`)", command!("volume flatten {}", clone.name))
    } else if let Some(unread) =
        clones().chain(users()).filter(is_trashed).find(|volume| view.readers_of(volume.id).is_empty())
    {
        let name = unread.name.as_str();
        match view.volume_named(name) {
            // The command would delete the other volume of that name.
            Some(_) => format!("wait until the deleted volume {name} expires from the trash (see `xsan volume trash`)"),
            None => {
                let purge = command!("volume delete {} --now", name);
                format!("purge the volume in the trash that still uses the pool (`{purge}`)")
            }
        }
    } else if users().next().is_some() {
        "let the jobs in `xsan job list` finish, and delete the snapshots that they wait for".to_owned()
    } else {
        return format!("delete the pool with {delete}");
    };
    format!("{step}, then run {delete} when nothing uses the pool")
}
