//! Problems and advice that follow from what survives (docs/design/management.md#survival).

use super::give_up::{is_given_up, is_needed, node_command};
use super::links::{advice_for, causes};
use super::{Seen, is_stalled, of_volumes, these};
use crate::headroom::check_without;
use crate::survival::links::broken_links;
use crate::survival::offline::names_of_offline;
use crate::survival::{AtRisk, Verdict, data_loss};
use raft_meta::detector::Reason;
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::text::{counted, in_words};
use xsan_api::{Advice, Fate, HealthCode, NodeChange, NodeStatus, ObjectKind, Problem, VolumeInfo, command};
use xsan_types::{DeviceId, NodeId, VolumeId};

/// A node flaps if it failed so often within the time for which the detector remembers that.
const FLAPS_MIN: usize = 3;

/// The detector's reason for marking a node down. Its timeout is omitted, because it would contradict the downtime.
fn without_timeout(reason: &str, is_in_maintenance: bool) -> &str {
    match Reason::of_down(reason) {
        // In a shutdown of the cluster, there is no leader left to notice a clean stop.
        Some(Reason::Silent(_)) if is_in_maintenance => "it is offline in maintenance mode",
        Some(Reason::Silent(_)) => "it stopped responding",
        Some(Reason::Disk(_)) => "its disk stopped responding",
        _ => reason,
    }
}

impl Seen<'_> {
    fn devices_of(&self, node: &NodeStatus) -> BTreeSet<DeviceId> {
        self.view.devices_of(NodeId(node.id)).map(|device| device.id).collect()
    }

    fn volumes_where(&self, test: impl Fn(&Verdict) -> bool) -> Vec<&VolumeInfo> {
        let matches = |volume: &&VolumeInfo| self.survival.volumes.get(&VolumeId(volume.id)).is_some_and(&test);
        self.volumes.iter().filter(matches).collect()
    }

    pub(super) fn is_readable(&self, volume: &VolumeInfo) -> bool {
        self.survival.volumes.get(&VolumeId(volume.id)).is_some_and(|verdict| verdict.fate == Fate::Readable)
    }

    /// Volumes that cannot be read in full, or opened, while devices of a node are offline.
    pub(super) fn volumes_that_need(&self, node: &NodeStatus) -> Vec<&VolumeInfo> {
        let devices = self.devices_of(node);
        self.volumes_where(|verdict| {
            !verdict.waits_for.is_disjoint(&devices)
                || verdict.fate == Fate::Waits && verdict.needed_back == 0 && !verdict.relies_on.is_disjoint(&devices)
        })
    }

    /// Volumes that may need them.
    pub(super) fn volumes_unchecked_without(&self, node: &NodeStatus) -> Vec<&VolumeInfo> {
        let devices = self.devices_of(node);
        self.volumes_where(|verdict| verdict.fate == Fate::Unknown && !verdict.relies_on.is_disjoint(&devices))
    }

    /// The advice for the first of these nodes that runs, but has a broken link or a slow disk.
    pub(super) fn advice_for_running(&self, names: &[String]) -> Option<String> {
        let mut named = self.nodes.iter().filter(|node| names.contains(&node.name));
        named.find_map(|node| advice_for(&causes(self.facts), &node.name))
    }

    /// Why a node is down, and what to do if it flaps. The detector holds such a node down although it runs.
    pub(super) fn why_down(&self, node: &NodeStatus) -> (String, Option<String>) {
        let detector = raft_meta::detector::Options::default();
        let since = self.now_millis.saturating_sub(detector.flaps_within.as_millis() as u64);
        let recent = self.events.iter().filter(|event| event.at_millis >= since && event.subject == node.name);
        // The detector does not count a clean shutdown against a node either.
        let downs = recent.filter(|event| event.node_change() == Some(NodeChange::Failed)).count();
        let reason = without_timeout(&node.reason, node.maintenance_seconds.is_some());
        let responds = self.facts.nodes.iter().any(|facts| facts.id.0 == node.id && facts.while_down.is_some());
        if downs < FLAPS_MIN {
            // Replacing it, or giving it up, would be wrong.
            let is_returning = responds && !self.view.is_left_out(NodeId(node.id)) && !is_given_up(node);
            let wait =
                "its daemon responds, so wait a minute for XSAN to mark it up; then check the node's log and network";
            return (reason.to_owned(), is_returning.then(|| wait.to_owned()));
        }
        let flaps = format!("it is flapping: down {downs} times in {}", in_words(detector.flaps_within.as_secs()));
        if !responds {
            return (format!("{reason}; {flaps}"), None);
        }
        let advice = format!(
            "check the node's log and network; XSAN marks it up after it has been stable for up to {}",
            in_words(detector.back_off_max.as_secs())
        );
        (format!("it responds, but {flaps}"), Some(advice))
    }

    fn device(&self, id: &str) -> BTreeSet<DeviceId> {
        self.view.devices.keys().copied().filter(|device| device.to_string() == id).collect()
    }

    /// What giving up a device would lose, if anything.
    pub(super) fn loss_without(&self, id: &str) -> Option<String> {
        AtRisk::describe(&data_loss(self.facts, &self.device(id)))
    }

    /// The alternative to replacing a device, if the others have space for its data.
    pub(super) fn or_remove(&self, id: &str) -> String {
        let fits = check_without(self.facts, &self.device(id)).is_ok();
        if fits { format!(", or `{}`", command!("device remove {}", id)) } else { String::new() }
    }

    /// The command with which another host, or the same one after a reinstallation, takes the place of a node.
    fn replace_command(&self, node: &NodeStatus) -> String {
        let peer = self.nodes.iter().find(|peer| super::serves(peer)).map_or("HOST", |peer| peer.address.as_str());
        let join = match node.witness {
            true => command!("node join TOKEN --peer {} --replace --witness", peer),
            false => command!("node join TOKEN --peer {} --replace --name {} --host {}", peer, node.name, node.host),
        };
        let join = join.options("device", std::iter::repeat_n("PATH", node.devices.len().max(1)));
        format!("`{join}` (get TOKEN from `xsan cluster token`)")
    }
}

/// The first step for most nodes that are down.
fn restart_step(seen: &Seen<'_>) -> &'static str {
    // Only `xsan dev --processes` runs all nodes on one host.
    match seen.view.single_host {
        true => "restart the node (`xsan node run --config FILE`, with the xsan.toml in its directory)",
        false => "restart the node (`systemctl restart xsan` on its host)",
    }
}

/// What to do about a node that is down. It names only commands that would be accepted now.
pub(super) fn advice_for_down(node: &NodeStatus, seen: &Seen<'_>) -> Advice {
    let name = &node.name;
    // A node that shares this process has no address of its own.
    if node.address.is_empty() {
        return format!("run `{}`", command!("node start {}", name)).into();
    }
    let restart = restart_step(seen);
    if !seen.facts.metadata_answers {
        return Advice::steps(restart, "; it cannot be replaced or removed while the metadata has no quorum");
    }
    let (devices, replace, give_up) = (seen.devices_of(node), seen.replace_command(node), node_command(name));
    let is_unneeded = !node.devices.iter().any(is_needed);
    if seen.view.is_left_out(NodeId(node.id)) {
        let remove = if is_unneeded { format!("`{}`", command!("node remove {}", name)) } else { give_up };
        let consent = match seen.view.volumes.keys().any(|id| seen.view.suspicion(*id).is_some()) {
            true => {
                ". That discards any newer data of suspect volumes on those disks, so it needs --accept-data-loss (docs/recover/quorum.md)"
            }
            false => "",
        };
        return format!(
            "keep its daemon stopped, delete identity.json from its node directory if it is still there, and join it again \
             with its data disks: {replace}{consent}; if it will not return, run {remove}"
        ).into();
    }
    if is_given_up(node) {
        return format!(
            "its disks were given up, so starting it restores no data; run `{}`, or, to keep the host, \
             {restart} and add a blank disk (`xsan device add PATH`)",
            command!("node remove {}", name)
        )
        .into();
    }
    if is_unneeded {
        return Advice::steps(restart, format!("; if it will not return, run `{}`", command!("node remove {}", name)));
    }
    let at_risk = data_loss(seen.facts, &devices);
    if let Some(loss) = AtRisk::describe(&at_risk) {
        let rest = format!(
            "; if its system disk is lost, join again with those disks: \
             {replace}. Do not use blank disks instead. If its data disks are destroyed, give it up with {give_up}; {loss}"
        );
        return Advice::steps(format!("{restart}, and keep its data disks"), rest);
    }
    let offline_for = node.seconds_in_state(seen.now_millis).unwrap_or(0);
    if node.maintenance_seconds.is_some_and(|planned| offline_for < planned) {
        let end = command!("node maintenance {} --end", name);
        return Advice::steps(restart, format!("; if it will not return, run `{end}`, and then `xsan health` again"));
    }
    if node.witness {
        let rest = format!(
            "; if it will not return, run this on a new machine: {replace}. To continue without a witness, run `{}`",
            command!("node remove {}", name)
        );
        return Advice::steps(restart, rest);
    }
    let rebuild = if node.devices.iter().all(|device| device.state != "in") {
        format!("remove it after its rebuild (`{}`), or ", command!("node remove {}", name))
    } else if check_without(seen.facts, &devices).is_ok() {
        format!("rebuild its data on the other nodes (`{}`), or ", command!("node drain {}", name))
    } else {
        String::new()
    };
    let rest = format!(
        "; if it will not return, {rebuild}replace it, using its data disks or blank disks: {replace}. To remove it at \
         once, without a replacement, run {give_up}"
    );
    Advice::steps(restart, rest)
}

/// What to do while the metadata has no quorum.
fn advice_for_quorum(seen: &Seen<'_>) -> Advice {
    let effect = "without quorum, open volumes keep working unless a host of their journal fails, new connections are \
         blocked, and the configuration cannot be changed";
    if !broken_links(seen.facts).is_empty() {
        return format!("repair the broken links, and start the hosts that are down; {effect}").into();
    }
    let view = seen.view;
    let is_shut_down = view.data_nodes().all(|node| view.maintenance(node.id).is_some());
    let cause = if is_shut_down { " (all are in maintenance mode, as after `xsan cluster shutdown`)" } else { "" };
    let rest = format!(
        "{cause}; {effect}. If they are permanently lost, or all have new addresses, stop the \
         daemon on every surviving host, then run `xsan cluster recover --dry-run` on one of them (docs/recover/quorum.md)"
    );
    Advice::steps("start the hosts that are down", rest)
}

/// Volumes that need offline devices, whether or not a request waits at the moment.
pub(super) fn unavailable_volumes(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let mut groups: BTreeMap<(&str, &BTreeSet<DeviceId>, usize), Vec<&VolumeInfo>> = BTreeMap::new();
    for volume in seen.volumes.iter().filter(|volume| volume.redundancy != "lost") {
        if let Some(verdict) = seen.survival.volumes.get(&VolumeId(volume.id)).filter(|it| it.needed_back > 0) {
            groups.entry((&volume.pool, &verdict.waits_for, verdict.needed_back)).or_default().push(volume);
        }
    }
    for ((_, devices, needed), group) in groups {
        let names = names_of_offline(seen.facts, devices);
        let other_cause = seen.advice_for_running(&names);
        let which = match needed {
            _ if needed >= names.len() => names.join(", "),
            1 => names.join(" or "),
            _ => format!("{needed} of these ({})", names.join(", ")),
        };
        let (verb, names) = (if group.len() == 1 { "needs" } else { "need" }, names.join(", "));
        let text = format!("{} {verb} {which}: I/O that needs the offline data is blocked", these(&group));
        let advice = other_cause.unwrap_or_else(|| {
            let give_up = seen.or_give_up(|device| devices.iter().any(|id| id.to_string() == device.id));
            format!("bring {names} back online, and do not wipe their disks; waiting does not lose data{give_up}")
        });
        let problem = of_volumes(HealthCode::VOLUME_UNAVAILABLE, &group, text, advice);
        found.push(problem.about(ObjectKind::Pool, [&group[0].pool]));
    }
}

/// A pool promises redundancy, and the metadata has none.
pub(super) fn single_voter(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let voters = &seen.survival.quorum.voters;
    let Some(voter) = seen.nodes.iter().find(|node| voters.len() == 1 && voters.contains(&NodeId(node.id))) else {
        return;
    };
    if seen.pools.iter().any(|pool| pool.tolerates > 0) {
        let text = format!(
            "{} is the only metadata voter: if it is lost, the cluster stops until you run `xsan cluster recover`",
            voter.name
        );
        let members = seen.nodes.iter().filter(|node| node.state != "removed");
        let advice = match members.map(|node| &node.host).collect::<BTreeSet<_>>().len() {
            3.. => {
                "a host votes only if it is up and not drained (see `xsan node list`); XSAN adds voters once three hosts can vote, one of which may be a witness"
            }
            2 if seen.nodes.iter().any(|node| node.witness) => {
                "add a second host (`xsan cluster token`); the witness votes only beside two hosts"
            }
            1 => "add two more hosts (`xsan cluster token`); the metadata needs three to survive the loss of one",
            _ => {
                "add a third host or a witness (`xsan cluster token`, docs/install/witness.md); with two hosts, guest I/O is also blocked while either \
             host is down"
            }
        };
        found.push(HealthCode::SINGLE_VOTER.problem(&voter.name, text, advice));
    }
}

pub(super) fn stalled_pools(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for pool in seen.pools.iter().filter(|pool| is_stalled(pool, seen.volumes)) {
        let (name, offline, needed) = (&pool.name, pool.away.join(", "), pool.needed_back);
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
            "pool {name} cannot reach {offline} and {limit}: requests that need the offline data wait until {which} can be reached again"
        );
        let volumes = seen.volumes.iter().filter(|volume| volume.has_data_in(name));
        let give_up = seen.or_give_up(|_| true);
        let advice = format!("bring the offline hosts and disks back; waiting does not lose data{give_up}");
        let problem = HealthCode::POOL_STALLED.problem(name, text, advice);
        found.push(problem.about(ObjectKind::Volume, volumes.map(|volume| &volume.name)));
    }
}

pub(super) fn silent_metadata(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    if !seen.facts.metadata_answers {
        let text = "the metadata has no quorum: too few voters are reachable; this report may be out of date";
        let advice = advice_for_quorum(seen);
        // These cannot be opened.
        let closed = seen.volumes.iter().filter(|volume| volume.engine.is_none()).map(|volume| &volume.name);
        let problem = HealthCode::METADATA_SILENT.problem("metadata", text, advice);
        found.push(problem.about(ObjectKind::Volume, closed));
    }
}
