//! An operator who does what `xsan health` advises, and accepts a loss only when nothing else is left.

use super::advice::suggests;
use super::workload::Tracked;
use super::{HOSTS_MIN, recovery, salvage};
use crate::canary::Canary;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::{Daemon, Machine};
use crate::daemons::story::Story;
use raft_meta::{Candidacy, MetaState, NodeState, Volume};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::{ApiError, ClusterStatus, Done, DrainNode, Problem, RemoveDevice, RemovedDevice};
use xsan_cluster::error::ClusterError;
use xsan_control::survival::data_loss;
use xsan_env::Moment;
use xsan_host::admin::status::cluster_status;
use xsan_host::{Cluster, Host};
use xsan_types::DeviceId;

/// All hosts are back by then, and every volume is healthy or lost. An idle volume whose repair has failed waits for minutes.
const DONE_WITHIN: Duration = Duration::from_secs(900);
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How long health gets to name a broken link.
const NAMED_WITHIN: Duration = Duration::from_secs(15);
/// How long the hosts that were started get to reach a quorum.
const QUORUM_WITHIN: Duration = Duration::from_secs(20);
/// How long volumes that have not been checked yet are waited for, before their loss is accepted.
const CHECKED_WITHIN: Duration = Duration::from_secs(150);

/// A `node join --replace` that has not succeeded yet.
struct Join {
    candidacy: Candidacy,
    /// With a blank disk, whether or not the old one has survived.
    is_blank: bool,
}

pub(super) struct Operator<'a> {
    story: &'a mut Story,
    fleet: Arc<Fleet>,
    volumes: &'a [Arc<Tracked>],
    joins: BTreeMap<u64, Join>,
    /// A stopped host that the operator prefers to remove, if health offers that.
    retiring: Option<Arc<Machine>>,
    /// `node drain` was run for this host, and was neither cancelled nor followed by its removal.
    drained: Option<Arc<Machine>>,
    /// The names of the volumes that were salvaged.
    salvaged: BTreeSet<String>,
    /// When it last changed something.
    acted_at: Moment,
    /// The last refusal of a command, for the report of a run that does not end.
    refusal: String,
}

impl<'a> Operator<'a> {
    pub(super) fn new(story: &'a mut Story, volumes: &'a [Arc<Tracked>]) -> Self {
        let fleet = Arc::clone(&story.fleet);
        let machines = fleet.machines();
        let may_retire = machines.len() > HOSTS_MIN && story.dice.chance(800);
        let stopped = machines.into_iter().filter(|machine| may_retire && machine.daemon().is_none());
        Self {
            retiring: stopped.min_by_key(|machine| (machine.has_system_disk(), machine.has_disk())),
            acted_at: fleet.env.now(),
            story,
            fleet,
            volumes,
            joins: BTreeMap::new(),
            drained: None,
            salvaged: BTreeSet::new(),
            refusal: String::new(),
        }
    }

    /// Until all hosts are up or removed, and every volume is healthy, or lost and salvaged.
    pub(super) async fn follow_advice(&mut self) {
        let began = self.fleet.env.now();
        loop {
            let running: Vec<_> = self.fleet.machines().iter().filter_map(|machine| machine.daemon()).collect();
            if running.is_empty() {
                // Nobody can be asked, so the manual applies.
                match self.stopped().first() {
                    Some(machine) => self.fleet.start(machine).await,
                    None => self.recover().await,
                }
            } else {
                let daemon = &running[self.story.dice.below(running.len() as u64) as usize];
                self.follow_up_on_drain(daemon).await;
                let status = cluster_status(&*daemon.host, &[]).await;
                if self.is_done(&daemon.host.view(), &status) {
                    return;
                }
                if self.fleet.env.now().since(began) > DONE_WITHIN {
                    let volumes: Vec<_> = status.volumes.iter().map(|one| &one.redundancy).collect();
                    let left = format!("{:?}, {volumes:?}; last refusal: {}", status.problems, self.refusal);
                    self.fleet.executor.fail(format!("the advice of health does not restore the cluster: {left}"));
                }
                self.act(daemon, &status).await;
            }
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }

    fn is_done(&self, view: &MetaState, status: &ClusterStatus) -> bool {
        let blocks = |problem: &Problem| {
            let codes = ["NODE_", "METADATA_", "LINK_", "VOLUME_SUSPECT"];
            codes.iter().any(|code| problem.code.starts_with(code))
                || problem.code == "VOLUME_LOST" && !self.salvaged.contains(&problem.subject)
        };
        let is_lost = |volume: &Volume| status.volumes.iter().any(|it| it.id == volume.id.0 && it.redundancy == "lost");
        // A lost volume that does not open keeps its journal set until it is deleted, and the checks still need it.
        // So it does with its open rows, which hold up the move that would remove a lost device.
        let is_blocked =
            status.problems.iter().any(|it| it.code == "MOVE_WAITS" && it.advice.contains("`xsan volume delete"));
        let is_kept = |device: DeviceId| {
            (!view.is_placed(device) && view.journals_on(device).any(is_lost))
                || (is_blocked && view.is_given_up(device))
        };
        let is_settled = |device: &DeviceId| {
            let mut machines = self.fleet.machines().into_iter();
            machines.any(|machine| machine.has_disk() && machine.device() == *device) || is_kept(*device)
        };
        let voters = status.nodes.iter().filter(|node| node.metadata.is_some()).count();
        self.are_all_running()
            && self.drained.is_none()
            && view.devices.keys().all(is_settled)
            && self.fleet.cables.is_mended()
            && voters == self.fleet.machines().len()
            && !status.problems.iter().any(blocks)
            && status.volumes.iter().all(|volume| ["whole", "lost"].contains(&volume.redundancy.as_str()))
    }

    fn are_all_running(&self) -> bool {
        self.fleet.machines().iter().all(|machine| machine.daemon().is_some())
    }

    /// Follows the advice of one problem. They are tried in random order.
    async fn act(&mut self, daemon: &Daemon, status: &ClusterStatus) {
        let mut problems: Vec<&Problem> = status.problems.iter().collect();
        while !problems.is_empty() {
            let problem = problems.swap_remove(self.story.dice.below(problems.len() as u64) as usize);
            match self.follow(daemon, status, problem).await {
                Ok(true) => {
                    self.story.note(|| format!("the operator has followed {}: {}", problem.code, problem.advice));
                    self.acted_at = self.fleet.env.now();
                    return;
                }
                Ok(false) => {}
                Err(refusal) if refusal.message == self.refusal => {}
                Err(refusal) => {
                    self.story.note(|| format!("the command for {} is refused: {}", problem.code, refusal.message));
                    self.refusal = refusal.message;
                }
            }
        }
    }

    /// Answers whether it has changed something.
    async fn follow(&mut self, daemon: &Daemon, status: &ClusterStatus, problem: &Problem) -> Result<bool, ApiError> {
        let machine = self.fleet.machines().into_iter().find(|machine| machine.name() == problem.subject);
        let is_retiring = self.retiring.as_ref().is_some_and(|machine| machine.name() == problem.subject);
        let stopped = machine.clone().filter(|machine| machine.daemon().is_none());
        match (problem.code.as_str(), stopped) {
            ("LINK_BROKEN", _) => self.fleet.cables.mend(),
            ("NODE_DOWN" | "NODE_SILENT", Some(machine)) if is_retiring => {
                return self.retire(daemon, machine, problem).await;
            }
            ("NODE_DOWN" | "NODE_SILENT", Some(machine)) if machine.has_system_disk() => {
                self.fleet.start(&machine).await
            }
            // If only its removal is suggested, the operator has decided against that.
            ("NODE_DOWN" | "NODE_JOINING", Some(machine))
                if suggests(problem, "xsan node join --replace")
                    || suggests(problem, "xsan node remove")
                    || self.joins.contains_key(&machine.number) =>
            {
                return Ok(self.replace(&daemon.host, &machine).await);
            }
            // Without a third host, nobody can tell a blocked link from a dead peer.
            ("NODE_SILENT", None) if self.has_waited(NAMED_WITHIN) && !self.fleet.cables.is_mended() => {
                self.fleet.cables.mend();
            }
            ("METADATA_SILENT", _) => match self.stopped().first() {
                Some(machine) => self.fleet.start(machine).await,
                None if suggests(problem, "xsan cluster recover") && self.has_waited(QUORUM_WITHIN) => {
                    self.recover().await;
                }
                None => return Ok(false),
            },
            ("DEVICE_MISSING" | "DEVICE_FAILED", None) => {
                let is_advised = suggests(problem, "xsan device replace") || suggests(problem, "xsan device remove");
                let Some(machine) = machine.filter(|_| is_advised) else { return Ok(false) };
                return self.replace_device(&machine, status).await;
            }
            ("VOLUME_LOST", _) => return self.salvage(daemon, problem).await,
            ("VOLUME_SUSPECT", _) => return self.clear_suspect(daemon, problem).await,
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
        recovery::recover(&self.fleet).await;
    }

    /// `xsan node drain`, then `xsan node remove`. The operator tries the removal without waiting for the rebuild.
    async fn retire(&mut self, daemon: &Daemon, machine: Arc<Machine>, problem: &Problem) -> Result<bool, ApiError> {
        let name = machine.name();
        if suggests(problem, &format!("xsan node remove {name}")) {
            daemon.call::<Done>(&format!("DELETE /v1/nodes/{name}"), &Done {}).await?;
            self.forget(&machine);
        } else if suggests(problem, &format!("xsan node drain {name}")) {
            self.drained = Some(machine);
            daemon.call::<Done>(&format!("POST /v1/nodes/{name}/drain"), &DrainNode { cancel: false }).await?;
        } else {
            // Health offers neither while volumes are unchecked, or need the host.
            if self.has_waited(CHECKED_WITHIN) {
                self.retiring = None;
            }
            return Ok(false);
        }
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
        self.story.note(|| format!("{} is removed", machine.name()));
        self.fleet.discard(machine);
        (self.retiring, self.drained) = (None, None);
    }

    /// `xsan node join --replace`. A careless operator tries a blank disk although the old one has survived.
    async fn replace(&mut self, host: &Host, machine: &Machine) -> bool {
        let mut join = match self.joins.remove(&machine.number) {
            Some(join) => join,
            None => Join {
                candidacy: Candidacy { replaces: true, ..self.fleet.install(machine).await },
                is_blank: !machine.has_disk() || self.story.dice.chance(400),
            },
        };
        let brought = if join.is_blank { Vec::new() } else { vec![machine.brought_disk().await] };
        let admit = |consent| host.admitter().admit_node(join.candidacy.clone(), Some(1), &brought, consent);
        let mut admitted = admit(self.fleet.canary == Canary::ConsentIsAssumed).await;
        if let Err(ClusterError::WouldLoseData(loss)) = &admitted
            && !machine.has_disk()
            && self.consents(host, machine.device(), loss).await
        {
            admitted = admit(true).await;
        }
        match admitted {
            Ok(admission) => {
                self.story.note(|| format!("{} is replaced; blank disk: {}", machine.name(), join.is_blank));
                machine.learn_peers(&host.view());
                machine.rejoined(&self.fleet.env, &admission, join.is_blank).await;
                self.fleet.start(machine).await;
                return true;
            }
            Err(ClusterError::WouldLoseData(_)) if machine.has_disk() => join.is_blank = false,
            Err(error) => self.story.note(|| format!("{} is not replaced: {error}", machine.name())),
        }
        self.joins.insert(machine.number, join);
        false
    }

    /// `xsan device replace` on the host of a missing or failed disk: adds a blank disk, then removes the old device.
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
        if !machine.has_disk() || !view.devices.contains_key(&machine.device()) {
            return Ok(machine.add_blank_disk(&self.fleet.env, &daemon).await);
        }
        let route = format!("DELETE /v1/devices/{old}");
        let mut request =
            RemoveDevice { lost: info.missing, accept_data_loss: self.fleet.canary == Canary::ConsentIsAssumed };
        let mut outcome = daemon.call(&route, &request).await;
        if let Err(ApiError { message, next_step: Some(next), .. }) = &outcome
            && next.contains("--accept-data-loss")
            && self.consents(&daemon.host, old, message).await
        {
            request.accept_data_loss = true;
            outcome = daemon.call(&route, &request).await;
        }
        let outcome: RemovedDevice = outcome?;
        Ok(outcome == RemovedDevice::Removed || info.state == "in")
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
        self.story.note(|| format!("the operator consents: {refusal}"));
        self.volumes.iter().filter(|volume| refusal.contains(&volume.name)).for_each(|volume| volume.give_consent());
        true
    }

    fn volume_of(&self, problem: &Problem) -> Option<&'a Arc<Tracked>> {
        self.volumes.iter().find(|volume| volume.name == problem.subject)
    }

    /// `xsan volume salvage`, once for each volume, when all hosts are running.
    async fn salvage(&mut self, daemon: &Daemon, problem: &Problem) -> Result<bool, ApiError> {
        let Some(volume) = self.volume_of(problem) else { return Ok(false) };
        let (name, copy) = (&volume.name, format!("{}-salvaged", volume.name));
        let is_advised = suggests(problem, &format!("xsan volume salvage {name} {copy}"));
        if !is_advised || self.salvaged.contains(name) || !self.are_all_running() || !self.fleet.cables.is_mended() {
            return Ok(false);
        }
        salvage::salvage(&self.fleet, daemon, volume, &copy).await?;
        Ok(self.salvaged.insert(name.clone()))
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
            self.story.note(|| format!("the operator consents: {}", problem.message));
            volume.give_consent();
        }
        volume.note_suspicion();
        let route = format!("DELETE /v1/volumes/{name}/suspect?accept_data_loss={consent}");
        daemon.call::<Value>(&route, &Done {}).await.map(|_| true)
    }
}
