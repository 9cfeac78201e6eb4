//! `xsan cluster recover`: its survey of the disks and its plan, without the connections and certificates between the hosts.

use super::workload::Tracked;
use crate::daemons::fleet::Fleet;
use crate::daemons::machine::{CLUSTER, Machine};
use raft_meta::raft::HISTORY_FILE;
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE};
use raft_meta::recover::{Metadata, Refusal, Survey, new_replica_files, plan_keeping};
use raft_meta::{Authority, ReplicaId};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_env::{Directory, Env};
use xsan_host::recover::traces;
use xsan_storage::metadata_copy;

/// Stops all daemons, recovers the cluster on the hosts that have any disk left, and starts those. The operator consents
/// to the loss of the volumes that the plan names.
pub(super) async fn recover(fleet: &Fleet, volumes: &[Arc<Tracked>]) {
    recover_with(fleet, volumes, None, no_authority()).await;
}

/// A recovery without consent to any loss. If it asks for a history, it gets that of the node `keep`.
pub(in crate::daemons) async fn recover_keeping(fleet: &Fleet, keep: &str) {
    recover_with(fleet, &[], Some(keep), no_authority()).await;
}

/// A recovery without consent to any loss, which gives the cluster this CA.
pub(in crate::daemons) async fn recover_as(fleet: &Fleet, authority: Authority) {
    recover_with(fleet, &[], None, authority).await;
}

fn no_authority() -> Authority {
    Authority { certificate: String::new(), key: String::new() }
}

async fn recover_with(fleet: &Fleet, volumes: &[Arc<Tracked>], keep: Option<&str>, authority: Authority) {
    let (survivors, lost): (Vec<_>, Vec<_>) =
        fleet.machines().into_iter().partition(|machine| machine.has_disk() || machine.has_system_disk());
    let mut surveys = Vec::new();
    for machine in &survivors {
        machine.close(&fleet.executor).await;
    }
    for machine in &survivors {
        surveys.push(survey(&fleet.env, machine).await);
    }
    let without: Vec<String> = lost.iter().map(|machine| machine.name()).collect();
    let plan = |keep| plan_keeping(&surveys, &without, keep, fleet.env.wall_millis());
    match plan(None).or_else(|refusal| if matches!(refusal, Refusal::Diverged(_)) { plan(keep) } else { Err(refusal) })
    {
        Ok(plan) => {
            fleet.executor.note(|| format!("the cluster is recovered: {:?}", plan.summary));
            let at_risk = volumes.iter().filter(|volume| plan.summary.volumes_at_risk.contains(&volume.name));
            at_risk.for_each(|volume| volume.give_consent());
            let first = plan.machine(authority);
            for (machine, survey) in survivors.iter().zip(&surveys) {
                let files = machine.new_replica_directory();
                for (name, bytes) in new_replica_files(&first, ReplicaId(survey.replica)) {
                    files.replace_atomic(name, bytes).await.expect("an empty directory");
                }
                machine.recovered(&first.state);
            }
        }
        Err(refusal @ Refusal::HasQuorum(_)) => fleet.executor.note(|| format!("recovery is refused: {refusal}")),
        Err(refusal) => fleet.executor.fail(format!("the cluster cannot be recovered: {refusal}")),
    }
    for machine in survivors.iter().filter(|machine| machine.has_system_disk()) {
        fleet.start(machine).await;
    }
}

async fn survey(env: &Env, machine: &Machine) -> Survey {
    let snapshot = machine.files().read(RAFT_SNAPSHOT_FILE).await.expect("a directory in memory");
    let log = machine.files().read(RAFT_LOG_FILE).await.expect("a directory in memory");
    let replica = snapshot.and_then(|snapshot| Metadata::of_replica(&snapshot, log.as_deref()).ok()?);
    let mut survey = Survey {
        cluster: CLUSTER,
        node: machine.node(),
        address: None,
        public_key: env.random().to_le_bytes().to_vec(),
        replica: env.random().max(1),
        metadata: replica,
        disks: BTreeMap::new(),
        stamps: BTreeMap::new(),
    };
    if machine.has_disk() {
        add_disk(env, machine, &mut survey).await;
    }
    survey
}

async fn add_disk(env: &Env, machine: &Machine, survey: &mut Survey) {
    let handle = machine.storage.open();
    let copy = metadata_copy::read(&handle.disk).await.expect("a disk that was not damaged");
    let copy = copy.map(|copy| Metadata::of_copy(copy.state, copy.position.term, copy.position.index));
    let index = machine.has_system_disk().then_some(handle.index);
    let contents = xsan_node::survey::read(env, &handle.disk, index).await.expect("a disk that was not damaged");
    let label = xsan_node::Node::read_label(&handle.disk).await.expect("a disk that was not damaged");
    let label = label.expect("a formatted disk");
    let (device, history) = (label.identity.device, machine.files().read(HISTORY_FILE).await.ok().flatten());
    survey.stamps.insert(device, label.stamp);
    let copies = copy.map(|copy| (device, copy)).into_iter().collect();
    survey.metadata = Metadata::of_host(survey.metadata.take(), copies, history.as_deref());
    survey.disks.insert(device, traces(&handle.disk, device, &contents).await);
}
