//! An operator who does what `xsan health` advises, and accepts a loss only when nothing else is left.

use super::recovery;
use super::workload::Tracked;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::Machine;
use crate::daemons::story::Story;
use raft_meta::{Candidacy, Command, SafeguardCommand};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Moment;
use xsan_host::admin::api::{ClusterStatus, Problem};
use xsan_host::admin::status::cluster_status;
use xsan_host::join::admit_node;
use xsan_host::{ClusterError, Host};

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
    /// When it last changed something.
    acted_at: Moment,
}

impl<'a> Operator<'a> {
    pub(super) fn new(story: &'a mut Story, volumes: &'a [Arc<Tracked>]) -> Self {
        let fleet = Arc::clone(&story.fleet);
        Self { acted_at: fleet.env.now(), story, fleet, volumes, joins: BTreeMap::new() }
    }

    /// Until all hosts are up, and every volume is healthy or lost.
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
                let host = &running[self.story.dice.below(running.len() as u64) as usize].host;
                let status = cluster_status(&**host, &[]).await;
                if self.is_done(&status) {
                    return;
                }
                if self.fleet.env.now().since(began) > DONE_WITHIN {
                    let left = format!(
                        "{:?}, {:?}",
                        status.problems,
                        status.volumes.iter().map(|one| &one.redundancy).collect::<Vec<_>>()
                    );
                    self.fleet.executor.fail(format!("the advice of health does not restore the cluster: {left}"));
                }
                self.act(host, status).await;
            }
            self.fleet.env.sleep(LOOK_EVERY).await;
        }
    }

    fn is_done(&self, status: &ClusterStatus) -> bool {
        let blocks = |problem: &Problem| {
            ["NODE_", "METADATA_", "LINK_", "VOLUME_SUSPECT"].iter().any(|code| problem.code.starts_with(code))
        };
        let voters = status.nodes.iter().filter(|node| node.metadata.is_some()).count();
        self.fleet.machines().iter().all(|machine| machine.daemon().is_some())
            && self.fleet.cables.is_mended()
            && voters == self.fleet.machines().len()
            && !status.problems.iter().any(blocks)
            && status.volumes.iter().all(|volume| ["whole", "lost"].contains(&volume.redundancy.as_str()))
    }

    /// Follows the advice of one problem. They are tried in random order.
    async fn act(&mut self, host: &Host, status: ClusterStatus) {
        let mut problems = status.problems;
        while !problems.is_empty() {
            let problem = problems.swap_remove(self.story.dice.below(problems.len() as u64) as usize);
            if self.follow(host, &problem).await {
                self.story.note(|| format!("the operator has followed {}: {}", problem.code, problem.advice));
                self.acted_at = self.fleet.env.now();
                return;
            }
        }
    }

    /// Answers whether it has changed something.
    async fn follow(&mut self, host: &Host, problem: &Problem) -> bool {
        let says = |words: &str| problem.advice.contains(words);
        let machine = self.fleet.machines().into_iter().find(|machine| machine.name() == problem.subject);
        match (problem.code.as_str(), machine.filter(|machine| machine.daemon().is_none())) {
            ("LINK_BROKEN", _) => self.fleet.cables.mend(),
            ("NODE_DOWN" | "NODE_SILENT", Some(machine)) if machine.has_system_disk() => {
                self.fleet.start(&machine).await
            }
            ("NODE_DOWN" | "NODE_JOINING", Some(machine))
                if says("--replace") || self.joins.contains_key(&machine.number) =>
            {
                return self.replace(host, &machine).await;
            }
            // Without a third host, nobody can tell a blocked link from a dead peer.
            ("NODE_SILENT", None)
                if says("network") && self.has_waited(NAMED_WITHIN) && !self.fleet.cables.is_mended() =>
            {
                self.fleet.cables.mend();
            }
            ("METADATA_SILENT", _) => match self.stopped().first() {
                Some(machine) => self.fleet.start(machine).await,
                None if says("xsan cluster recover") && self.has_waited(QUORUM_WITHIN) => self.recover().await,
                None => return false,
            },
            ("VOLUME_SUSPECT", _) if says("clear-suspect") => return self.clear_suspect(host, problem).await,
            _ => return false,
        }
        true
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
        let admit = |consent| admit_node(host, join.candidacy.clone(), Some(1), &brought, consent);
        let mut admitted = admit(false).await;
        if let Err(ClusterError::WouldLoseData(loss)) = &admitted
            && !machine.has_disk()
            && self.is_last_resort(loss)
        {
            self.story.note(|| format!("the operator consents: {loss}"));
            self.volumes.iter().filter(|volume| loss.contains(&volume.name)).for_each(|volume| volume.give_consent());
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

    /// Whether every disk that has survived is online, and waiting will not make the loss smaller.
    fn is_last_resort(&self, loss: &str) -> bool {
        let is_offline = |machine: &Arc<Machine>| machine.has_disk() && machine.daemon().is_none();
        let patience = if loss.contains("not checked yet") { CHECKED_WITHIN } else { QUORUM_WITHIN };
        !self.fleet.machines().iter().any(is_offline) && self.has_waited(patience)
    }

    /// `xsan volume clear-suspect`. For a held volume it asks for consent.
    async fn clear_suspect(&mut self, host: &Host, problem: &Problem) -> bool {
        let Some(volume) = self.volumes.iter().find(|volume| volume.name == problem.subject) else { return false };
        if host.view().is_held(volume.id) {
            self.story.note(|| format!("the operator consents: {}", problem.message));
            volume.give_consent();
        }
        volume.note_suspicion();
        host.propose(Command::Safeguard(SafeguardCommand::ClearSuspect { volume: volume.id })).await.is_ok()
    }
}
