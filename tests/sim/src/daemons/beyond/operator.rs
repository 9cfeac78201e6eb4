//! An operator who does what `xsan health` advises, and accepts a loss only when nothing else is left.

use super::advice::{argument_of, suggests};
use super::audit::Audit;
use super::workload::Tracked;
use super::{can_serve, recovery, salvage};
use crate::canary::Canary;
use crate::daemons::clocks::checked_status;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::{Daemon, Machine};
use crate::executor::Dice;
use raft_meta::{Candidacy, MetaState, NodeState};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_admin::Cluster;
use xsan_api::{
    ApiError, ClusterStatus, Done, DrainNode, HealthCode, Problem, RemoveDevice, RemovedDevice, VolumeInfo,
};
use xsan_cluster::error::ClusterError;
use xsan_control::survival::data_loss;
use xsan_env::Moment;
use xsan_host::Host;
use xsan_types::DeviceId;

/// Each goal is reached by then. An idle volume whose repair has failed waits for minutes.
const DONE_WITHIN: Duration = Duration::from_secs(900);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long health gets to name a broken link.
const NAMED_WITHIN: Duration = Duration::from_secs(15);
/// How long the hosts that were started get to reach a quorum.
const QUORUM_WITHIN: Duration = Duration::from_secs(20);
/// How long the removal of a host whose disk has survived is tried, before it is brought back instead.
const RETIRED_WITHIN: Duration = Duration::from_secs(60);
/// How long volumes that have not been checked yet are waited for, before their loss is accepted.
const CHECKED_WITHIN: Duration = Duration::from_secs(150);

/// A `node join --replace` that has not succeeded yet.
struct Join {
    candidacy: Candidacy,
    /// With a blank disk, whether or not the old one has survived.
    is_blank: bool,
}

/// The stages of a recovery, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    /// Without spare hardware: all that is dead is removed, and the volumes are repaired as far as the rest allows.
    GivenUp,
    /// All hosts are up or removed, all bad disks are replaced, and every volume is healthy, or lost and salvaged.
    Salvaged,
    /// The same, with the volumes of the trash restored.
    Restored,
    /// Lost volumes are deleted, health is `ok`, and no job is left.
    Healthy,
}

pub(super) struct Operator {
    fleet: Arc<Fleet>,
    dice: Dice,
    volumes: Vec<Arc<Tracked>>,
    goal: Goal,
    audit: Audit,
    joins: BTreeMap<u64, Join>,
    /// A stopped host that the operator prefers to remove, if health offers that.
    retiring: Option<Arc<Machine>>,
    /// `node drain` was run for that host, and was neither cancelled nor followed by its removal.
    drained: Option<Arc<Machine>>,
    /// The names of the volumes that were salvaged.
    salvaged: BTreeSet<String>,
    /// When it last changed something.
    acted_at: Moment,
    /// The last refusal of a command, for the report of a run that does not end.
    refusal: String,
}

impl Operator {
    pub(super) fn new(fleet: &Arc<Fleet>, mut dice: Dice, volumes: Vec<Arc<Tracked>>) -> Self {
        let machines = fleet.machines();
        let may_retire = machines.len() > fleet.roles.len() && dice.chance(800);
        let stopped = machines.into_iter().filter(|machine| may_retire && machine.daemon().is_none());
        Self {
            retiring: stopped.min_by_key(|machine| (machine.has_system_disk(), machine.has_disk())),
            acted_at: fleet.env.now(),
            fleet: Arc::clone(fleet),
            dice,
            volumes,
            goal: Goal::GivenUp,
            audit: Audit::default(),
            joins: BTreeMap::new(),
            drained: None,
            salvaged: BTreeSet::new(),
            refusal: String::new(),
        }
    }

    fn note(&self, event: impl FnOnce() -> String) {
        self.fleet.executor.note(event);
    }

    fn has_spares(&self) -> bool {
        self.goal > Goal::GivenUp
    }

    pub(super) async fn follow_advice(&mut self, goal: Goal) {
        let began = self.fleet.env.now();
        (self.goal, self.acted_at) = (goal, began);
        loop {
            let running: Vec<_> = self.fleet.machines().iter().filter_map(|machine| machine.daemon()).collect();
            if running.is_empty() {
                // Nobody can be asked, so the manual applies.
                match self.stopped().first() {
                    Some(machine) => self.fleet.start(machine).await,
                    None => self.recover().await,
                }
            } else {
                let daemon = &running[self.dice.below(running.len() as u64) as usize];
                self.follow_up_on_drain(daemon).await;
                let status = checked_status(&self.fleet, daemon).await;
                self.audit.check(&self.fleet, &self.volumes, &status).await;
                if self.is_done(&daemon.host.view(), &status) {
                    return self.note(|| format!("the operator has reached {goal:?}"));
                }
                if self.fleet.env.now().since(began) > DONE_WITHIN {
                    self.report_failure(&status);
                }
                self.act(daemon, &status).await;
            }
            // Computing the status takes most of the time of a run.
            self.fleet.env.sleep(if self.has_waited(5 * LOOK_EVERY) { 3 * LOOK_EVERY } else { LOOK_EVERY }).await;
        }
    }

    fn report_failure(&self, status: &ClusterStatus) {
        let problems = status.problems.iter().map(|it| format!("{}: {}; advice: {}", it.code, it.message, it.advice));
        let jobs = status.jobs.iter().map(|it| format!("{} of {} {}: {:?}", it.job, it.subject, it.state, it.reason));
        let volumes = status.volumes.iter().map(|it| format!("{} is {}", it.name, it.redundancy));
        let left = Vec::from_iter(problems.chain(jobs).chain(volumes)).join("\n  ");
        let (goal, refusal) = (self.goal, &self.refusal);
        self.fleet.executor.fail(format!("the advice does not lead to {goal:?}:\n  {left}\n  last refusal: {refusal}"));
    }

    /// Whether all that the cluster lists is running and connected.
    fn is_hardware_settled(&self, view: &MetaState, status: &ClusterStatus) -> bool {
        let machines = self.fleet.machines();
        let works = |device: &DeviceId| machines.iter().any(|it| it.has_disk() && it.device() == *device);
        let is_of_hosts =
            |it: &Problem| ["NODE_", "METADATA_", "LINK_"].iter().any(|code| it.code.as_str().starts_with(code));
        self.are_all_running()
            && self.drained.is_none()
            && view.devices.keys().all(works)
            && self.fleet.cables.is_repaired()
            && status.nodes.iter().filter(|node| node.metadata.is_some()).count() == machines.len()
            && !status.problems.iter().any(is_of_hosts)
    }

    fn is_done(&self, view: &MetaState, status: &ClusterStatus) -> bool {
        let disks = view.devices.len();
        let is_settled = |volume: &VolumeInfo| {
            let is_repaired = match volume.redundancy.as_str() {
                "lost" => !self.has_spares() || self.salvaged.contains(&volume.name),
                "lacking" => disks < self.fleet.roles.len(),
                redundancy => redundancy == "whole",
            };
            is_repaired && volume.suspect.is_none()
        };
        let are_settled = || status.volumes.iter().all(is_settled);
        let is_complete = disks >= self.fleet.roles.len() && disks == self.fleet.machines().len();
        self.is_hardware_settled(view, status)
            && match self.goal {
                Goal::GivenUp => !can_serve(&self.fleet) || are_settled(),
                Goal::Salvaged => is_complete && are_settled(),
                Goal::Restored => is_complete && are_settled() && !self.volumes.iter().any(|it| view.is_trashed(it.id)),
                Goal::Healthy => is_complete && status.health == "ok" && status.jobs.is_empty(),
            }
    }

    fn are_all_running(&self) -> bool {
        self.fleet.machines().iter().all(|machine| machine.daemon().is_some())
    }

    /// Follows the advice of one problem, or else does what the goal requires. Problems are tried in random order.
    async fn act(&mut self, daemon: &Daemon, status: &ClusterStatus) {
        let mut problems: Vec<&Problem> = status.problems.iter().collect();
        while !problems.is_empty() {
            let problem = problems.swap_remove(self.dice.below(problems.len() as u64) as usize);
            let outcome = self.follow(daemon, status, problem).await;
            if self.has_acted(outcome, || format!("{}: {}", problem.code, problem.advice)) {
                return;
            }
        }
        if self.has_spares() && self.is_hardware_settled(&daemon.host.view(), status) {
            let outcome = self.finish(daemon, status).await;
            self.has_acted(outcome, || format!("its goal, with the jobs {:?}", status.jobs));
        }
    }

    fn has_acted(&mut self, outcome: Result<bool, ApiError>, cause: impl FnOnce() -> String) -> bool {
        match outcome {
            Ok(true) => {
                self.note(|| format!("the operator has followed {}", cause()));
                self.acted_at = self.fleet.env.now();
                return true;
            }
            Ok(false) => {}
            Err(refusal) if refusal.message == self.refusal => {}
            Err(refusal) => {
                self.note(|| format!("a command is refused: {}; it followed {}", refusal.message, cause()));
                self.refusal = refusal.message;
            }
        }
        false
    }

    /// Makes up for hardware that was given up, restores the trash, and applies the remedies of blocked jobs.
    async fn finish(&self, daemon: &Daemon, status: &ClusterStatus) -> Result<bool, ApiError> {
        let (view, machines) = (daemon.host.view(), self.fleet.machines());
        if let Some(machine) = machines.iter().find(|machine| !view.devices.contains_key(&machine.device())) {
            return Ok(machine.add_blank_disk(&self.fleet.env, &machine.daemon().expect("all are running")).await);
        }
        if machines.len() < self.fleet.roles.len() {
            self.fleet.join().await;
            return Ok(true);
        }
        if self.goal == Goal::Restored {
            return self.restore(daemon).await;
        }
        for reason in status.jobs.iter().filter_map(|job| job.reason.as_deref()).filter(|_| self.goal == Goal::Healthy)
        {
            if let Some(clone) = argument_of(reason, "xsan volume flatten") {
                return request(daemon, format!("POST /v1/volumes/{clone}/flatten"), json!({})).await;
            }
            if let Some(volume) = argument_of(reason, "xsan snapshot list").and_then(|name| view.volume_named(name))
                && let Some((_, _, snapshot)) = view.snapshots_of(volume.id).next()
            {
                let route = format!("DELETE /v1/volumes/{}/snapshots/{}", volume.name, snapshot.name);
                return request(daemon, route, json!({})).await;
            }
        }
        Ok(false)
    }

    async fn restore(&self, daemon: &Daemon) -> Result<bool, ApiError> {
        let view = daemon.host.view();
        let Some(volume) = self.volumes.iter().find(|volume| view.is_trashed(volume.id)) else { return Ok(false) };
        request(daemon, format!("POST /v1/trash/{}/restore", volume.name), json!({})).await
    }

    /// Answers whether it has changed something.
    async fn follow(&mut self, daemon: &Daemon, status: &ClusterStatus, problem: &Problem) -> Result<bool, ApiError> {
        let machine = self.fleet.machines().into_iter().find(|machine| machine.name() == problem.subject);
        let is_dead = machine.as_ref().is_some_and(|machine| !machine.has_disk() && !machine.has_system_disk());
        let is_retiring = self.retiring.as_ref().is_some_and(|machine| machine.name() == problem.subject)
            || is_dead && !self.has_spares();
        let stopped = machine.clone().filter(|machine| machine.daemon().is_none());
        match (&problem.code, stopped) {
            (HealthCode::LINK_BROKEN, _) => self.fleet.cables.repair(),
            (HealthCode::HISTORY_UNCONFIRMED, _) if self.stopped().is_empty() => {
                daemon.call::<Value>("POST /v1/cluster/confirm-history", &json!({})).await?;
            }
            (HealthCode::NODE_DOWN | HealthCode::NODE_SILENT, Some(machine)) if is_retiring => {
                return self.retire(daemon, machine, problem).await;
            }
            (HealthCode::NODE_DOWN | HealthCode::NODE_SILENT, Some(machine)) if machine.has_system_disk() => {
                self.fleet.start(&machine).await
            }
            // If only its removal is suggested, the operator has decided against that.
            (HealthCode::NODE_DOWN | HealthCode::NODE_JOINING, Some(machine))
                if suggests(problem, "xsan node join --replace")
                    || suggests(problem, "xsan node remove")
                    || self.joins.contains_key(&machine.number) =>
            {
                return Ok(self.replace(&daemon.host, &machine).await);
            }
            // Without a third host, nobody can tell a blocked link from a dead peer.
            (HealthCode::NODE_SILENT, None) if self.has_waited(NAMED_WITHIN) && !self.fleet.cables.is_repaired() => {
                self.fleet.cables.repair();
            }
            (HealthCode::METADATA_SILENT, _) => match self.stopped().first() {
                Some(machine) => self.fleet.start(machine).await,
                None if suggests(problem, "xsan cluster recover") && self.has_waited(QUORUM_WITHIN) => {
                    self.recover().await;
                }
                None => return Ok(false),
            },
            (HealthCode::DEVICE_MISSING | HealthCode::DEVICE_FAILED, None) => {
                let is_advised = suggests(problem, "xsan device replace") || suggests(problem, "xsan device remove");
                let Some(machine) = machine.filter(|_| is_advised) else { return Ok(false) };
                return self.replace_device(&machine, status).await;
            }
            (HealthCode::VOLUME_LOST, _) if self.goal == Goal::Healthy => {
                return delete(daemon, &problem.subject).await;
            }
            (HealthCode::VOLUME_LOST, _) if self.has_spares() => return self.salvage(daemon, problem).await,
            (HealthCode::VOLUME_SUSPECT, _) => return self.clear_suspect(daemon, problem).await,
            (HealthCode::VOLUME_WAITS, _)
                if suggests(problem, "xsan volume attach") && self.has_waited(Duration::from_secs(60)) =>
            {
                let view = daemon.host.view();
                let owner = view.volume_named(&problem.subject).and_then(|volume| view.hosts.served.get(&volume.id));
                if owner.is_some_and(|owner| daemon.host.member().is(owner.node)) {
                    return Ok(false);
                }
                return request(daemon, format!("POST /v1/volumes/{}/attach", problem.subject), json!({})).await;
            }
            (HealthCode::MOVE_WAITS, _)
                if suggests(problem, "xsan volume delete") && self.has_waited(RETIRED_WITHIN) =>
            {
                return self.delete_blocking(daemon, problem).await;
            }
            _ if suggests(problem, "xsan volume restore") && self.has_waited(RETIRED_WITHIN) => {
                return self.restore(daemon).await;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn has_waited(&self, time: Duration) -> bool {
        self.fleet.env.now().since(self.acted_at) > time
    }

    /// The hosts that only need to be started.
    fn stopped(&self) -> Vec<Arc<Machine>> {
        let mut machines = self.fleet.machines();
        machines.retain(|machine| machine.daemon().is_none() && machine.has_system_disk());
        machines
    }

    async fn recover(&mut self) {
        self.joins.clear();
        recovery::recover(&self.fleet, &self.volumes).await;
    }

    /// `xsan node drain`, then `xsan node remove`. The operator tries the removal without waiting for the rebuild, and gives the
    /// host up if its disk is destroyed.
    async fn retire(&mut self, daemon: &Daemon, machine: Arc<Machine>, problem: &Problem) -> Result<bool, ApiError> {
        let name = machine.name();
        if suggests(problem, &format!("xsan node drain {name}")) && self.dice.chance(300) {
            if machine.has_disk() || machine.has_system_disk() {
                self.drained = Some(machine);
            }
            daemon.call::<Done>(&format!("POST /v1/nodes/{name}/drain"), &DrainNode { cancel: false }).await?;
            return Ok(true);
        }
        // Volumes need the host.
        if self.has_waited(RETIRED_WITHIN) && machine.has_disk() {
            self.retiring = None;
        }
        if !suggests(problem, &format!("xsan node remove {name}")) {
            return Ok(false);
        }
        let route = |consent: bool| format!("DELETE /v1/nodes/{name}?accept_data_loss={consent}");
        let is_assumed = self.fleet.canary == Canary::ConsentIsAssumed && !machine.has_disk();
        let mut outcome = daemon.call::<Done>(&route(is_assumed), &Done {}).await;
        if !machine.has_disk() && self.overrides(&daemon.host, machine.device(), outcome.as_ref().err()).await {
            outcome = daemon.call(&route(true), &Done {}).await;
        }
        outcome?;
        self.forget(&machine);
        Ok(true)
    }

    /// Notices a removal whose answer was lost, and cancels the drain of a host that has returned.
    async fn follow_up_on_drain(&mut self, daemon: &Daemon) {
        self.retiring.take_if(|machine| machine.daemon().is_some());
        let view = daemon.host.view();
        let is_removed =
            |machine: &Arc<Machine>| view.nodes.get(&machine.node()).is_some_and(|it| it.state == NodeState::Removed);
        if let Some(machine) = self.fleet.machines().into_iter().find(is_removed) {
            self.forget(&machine);
        }
        if let Some(machine) = self.drained.as_ref().filter(|machine| machine.daemon().is_some()) {
            let route = format!("POST /v1/nodes/{}/drain", machine.name());
            if daemon.call::<Done>(&route, &DrainNode { cancel: true }).await.is_ok() {
                self.drained = None;
            }
        }
    }

    /// The host was removed. It is discarded with its disks.
    fn forget(&mut self, machine: &Machine) {
        self.note(|| format!("{} is removed", machine.name()));
        self.fleet.discard(machine);
        for host in [&mut self.retiring, &mut self.drained] {
            host.take_if(|host| host.number == machine.number);
        }
    }

    /// `xsan node join --replace`. A careless operator tries a blank disk although the old one has survived.
    async fn replace(&mut self, host: &Host, machine: &Machine) -> bool {
        let mut join = match self.joins.remove(&machine.number) {
            Some(join) => join,
            None => Join {
                candidacy: Candidacy { replaces: true, ..self.fleet.install(machine).await },
                is_blank: !machine.has_disk() || self.has_spares() && self.dice.chance(400),
            },
        };
        let brought = if join.is_blank { Vec::new() } else { vec![machine.brought_disk().await] };
        let admit =
            |consent| host.admitter().admit_as(machine.is_witness(), join.candidacy.clone(), 1, &brought, consent);
        let mut admitted = admit(self.fleet.canary == Canary::ConsentIsAssumed).await;
        if let Err(ClusterError::WouldLoseData(loss)) = &admitted
            && !machine.has_disk()
            && self.consents(host, machine.device(), loss).await
        {
            admitted = admit(true).await;
        }
        match admitted {
            Ok(admission) => {
                self.note(|| format!("{} is replaced; blank disk: {}", machine.name(), join.is_blank));
                machine.learn_peers(&host.view());
                machine.rejoined(&self.fleet.env, &admission, join.is_blank).await;
                self.fleet.start(machine).await;
                return true;
            }
            Err(ClusterError::WouldLoseData(_)) if machine.has_disk() => join.is_blank = false,
            Err(error) => self.note(|| format!("{} is not replaced: {error}", machine.name())),
        }
        self.joins.insert(machine.number, join);
        false
    }

    /// `xsan device replace` on the host of a missing or failed disk: adds a blank disk, then removes the old device. Without
    /// spares, it is `xsan device remove`.
    async fn replace_device(&mut self, machine: &Machine, status: &ClusterStatus) -> Result<bool, ApiError> {
        let Some(daemon) = machine.daemon() else { return Ok(false) };
        if !daemon.host.catch_up().await {
            return Ok(false);
        }
        let view = daemon.host.view();
        let mut own = view.devices_of(machine.node()).map(|record| record.id);
        let Some(old) = own.find(|device| !machine.has_disk() || *device != machine.device()) else { return Ok(false) };
        let mut reported = status.nodes.iter().flat_map(|node| &node.devices);
        let Some(info) = reported.find(|info| info.id == old.to_string()) else { return Ok(false) };
        if self.has_spares() && (!machine.has_disk() || !view.devices.contains_key(&machine.device())) {
            return Ok(machine.add_blank_disk(&self.fleet.env, &daemon).await);
        }
        let route = format!("DELETE /v1/devices/{old}");
        let mut request =
            RemoveDevice { lost: info.missing, accept_data_loss: self.fleet.canary == Canary::ConsentIsAssumed };
        let mut outcome = daemon.call(&route, &request).await;
        if self.overrides(&daemon.host, old, outcome.as_ref().err()).await {
            request.accept_data_loss = true;
            outcome = daemon.call(&route, &request).await;
        }
        let outcome: RemovedDevice = outcome?;
        Ok(outcome == RemovedDevice::Removed || info.state == "in")
    }

    /// Whether to repeat a refused command with `--accept-data-loss`.
    async fn overrides(&self, host: &Host, device: DeviceId, refusal: Option<&ApiError>) -> bool {
        let Some(ApiError { message, next_step, .. }) = refusal else { return false };
        next_step.iter().chain([message]).any(|text| text.contains("--accept-data-loss"))
            && self.consents(host, device, message).await
    }

    /// Decides about a refusal to discard a device. The operator consents for the volumes that it names, once every surviving
    /// disk is online and waiting will not make the loss smaller.
    async fn consents(&self, host: &Host, device: DeviceId, refusal: &str) -> bool {
        let is_offline = |machine: &Arc<Machine>| machine.has_disk() && machine.daemon().is_none();
        if self.fleet.machines().iter().any(is_offline) || !self.has_waited(QUORUM_WITHIN) {
            return false;
        }
        let is_pending = data_loss(&host.facts().await, &[device].into()).iter().any(|volume| volume.is_pending);
        if is_pending && !self.has_waited(CHECKED_WITHIN) {
            return false;
        }
        self.note(|| format!("the operator consents: {refusal}"));
        self.volumes.iter().filter(|volume| refusal.contains(&volume.name)).for_each(|volume| volume.give_consent());
        true
    }

    fn volume_of(&self, problem: &Problem) -> Option<Arc<Tracked>> {
        self.volumes.iter().find(|volume| volume.name == problem.subject).cloned()
    }

    /// `xsan volume salvage`, once for each volume, when all hosts are running.
    async fn salvage(&mut self, daemon: &Daemon, problem: &Problem) -> Result<bool, ApiError> {
        let Some(volume) = self.volume_of(problem) else { return Ok(false) };
        let (name, copy) = (&volume.name, format!("{}-salvaged", volume.name));
        let is_advised = suggests(problem, &format!("xsan volume salvage {name} {copy}"));
        if !is_advised || self.salvaged.contains(name) || !self.are_all_running() || !self.fleet.cables.is_repaired() {
            return Ok(false);
        }
        // The witness opens no volumes.
        if daemon.host.member().is_witness() {
            return Ok(false);
        }
        salvage::salvage(&self.fleet, daemon, &volume, &copy).await?;
        Ok(self.salvaged.insert(name.clone()))
    }

    /// Salvages a lost volume whose open rows block a move, and then deletes it.
    async fn delete_blocking(&mut self, daemon: &Daemon, problem: &Problem) -> Result<bool, ApiError> {
        let name = argument_of(&problem.advice, "xsan volume delete").unwrap_or_default();
        let problem = &Problem { subject: name.to_owned(), ..problem.clone() };
        let Some(volume) = self.volume_of(problem) else { return Ok(false) };
        if !self.salvaged.contains(name) {
            return self.salvage(daemon, problem).await;
        }
        volume.judge_loss(true);
        delete(daemon, name).await
    }

    /// `xsan volume clear-suspect`. A held volume is salvaged first, and needs consent.
    async fn clear_suspect(&mut self, daemon: &Daemon, problem: &Problem) -> Result<bool, ApiError> {
        let Some(volume) = self.volume_of(problem) else { return Ok(false) };
        let name = &volume.name;
        if suggests(problem, "xsan volume salvage") && !self.salvaged.contains(name) {
            return self.salvage(daemon, problem).await;
        }
        if !suggests(problem, &format!("xsan volume clear-suspect {name}")) {
            return Ok(false);
        }
        let consent = suggests(problem, "xsan volume clear-suspect --accept-data-loss");
        if consent {
            self.note(|| format!("the operator consents: {}", problem.message));
            volume.give_consent();
        }
        volume.note_suspicion();
        let route = format!("DELETE /v1/volumes/{name}/suspect?accept_data_loss={consent}");
        daemon.call::<Value>(&route, &Done {}).await.map(|_| true)
    }
}

/// A command that changes something if it is accepted.
async fn request(daemon: &Daemon, route: String, body: Value) -> Result<bool, ApiError> {
    daemon.call::<Value>(&route, &body).await.map(|_| true)
}

async fn delete(daemon: &Daemon, volume: &str) -> Result<bool, ApiError> {
    let deletion = json!({"force": true, "with_snapshots": true, "now": true});
    request(daemon, format!("DELETE /v1/volumes/{volume}"), deletion).await
}
