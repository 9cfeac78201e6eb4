//! Jobs that follow work which the cluster does by itself, and record its end.

use super::Assignment;
use crate::give_up::finish_removal;
use crate::jobs::{Verdict, Work};
use raft_meta::{Command, MetaState, NodeState};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, ErrorKind, NodeId};

const SCRUB_POLL_MAX: Duration = Duration::from_secs(60);

/// A device that is out only because it is offline would come back.
fn is_leaving(view: &MetaState, device: DeviceId) -> bool {
    view.devices.get(&device).is_some_and(|it| it.state == DeviceState::Out) && !view.auto_out.contains(&device)
}

/// How the work has ended according to the metadata, if it has.
fn verdict(view: &MetaState, work: &Work) -> Option<Verdict> {
    let (is_wanted, is_complete) = match *work {
        Work::Flatten { volume } | Work::Move { volume, .. } if view.volume(volume).is_none() => (false, false),
        Work::Flatten { volume } => (view.flattening.contains(&volume), !view.is_clone(volume)),
        Work::Move { volume, to, .. } => {
            let is_wanted = view.volume(volume).is_some_and(|volume| volume.pool == to);
            (is_wanted, is_wanted && !view.leaving.contains_key(&volume))
        }
        Work::Drain { node } => {
            let is_wanted = view.devices_of(node).all(|device| is_leaving(view, device.id));
            if !is_wanted && view.devices_of(node).any(|device| is_leaving(view, device.id)) {
                let message = "a disk of the node was added or put back into use; the others are still being evacuated";
                return Some(Verdict::failed(ApiError::new(ErrorKind::Invalid, message, "drain the node again")));
            }
            (is_wanted, is_wanted && view.devices_of(node).all(|device| !view.is_in_use(device.id)))
        }
        Work::RemoveDevice { device } => (is_leaving(view, device), !view.devices.contains_key(&device)),
        Work::Backup { .. }
        | Work::Restore { .. }
        | Work::RestoreGuest { .. }
        | Work::Fetch { .. }
        | Work::Scrub { .. }
        | Work::Recover(_)
        | Work::Scheduled
        | Work::Snapshots => {
            return None;
        }
    };
    if is_complete { Some(Verdict::Succeeded(None)) } else { (!is_wanted).then_some(Verdict::Canceled) }
}

pub(super) async fn run(task: &Assignment) -> Result<(), ClusterError> {
    let (cluster, work) = (&*task.admin.cluster, &task.job.work);
    let mut changes = cluster.changes();
    let of_scrub = loop {
        changes.borrow_and_update();
        let view = cluster.view();
        match (verdict(&view, work), work) {
            (Some(_), _) => break None,
            (None, Work::Scrub { previous_ends }) => break Some(scrub(task, previous_ends.clone()).await),
            (None, &Work::RemoveDevice { device }) if !view.is_in_use(device) => {
                cluster.propose(Command::RemoveDevice { device }).await?;
            }
            (None, &Work::RemoveDevice { device }) => drop(finish_removal(&task.admin, device).await?),
            _ => {}
        }
        changes.changed().await.map_err(|_| ClusterError::Closing)?;
    };
    // A new request may have resumed the work meanwhile.
    let ended = task.update(|view, job, _| {
        if let Some(verdict) = of_scrub.clone().or_else(|| verdict(view, work)) {
            task.end(job, verdict);
        }
    });
    ended.await
}

async fn scrub(task: &Assignment, mut pending: BTreeMap<NodeId, Option<u64>>) -> Verdict {
    let (cluster, mut pause, mut damaged) = (&*task.admin.cluster, Duration::from_millis(500), Vec::new());
    let failed = |kind, message: String| Verdict::failed(ApiError::new(kind, message, "see `xsan scrub report`"));
    while !pending.is_empty() {
        cluster.env().sleep(pause).await;
        pause = (pause + pause / 4).min(SCRUB_POLL_MAX);
        let facts = cluster.facts_of(&|_| None).await;
        for (id, previous) in pending.clone() {
            let name = xsan_cluster::maps::node_name(&facts.view, id);
            let report = facts.nodes.iter().find(|node| node.id == id).and_then(|node| node.reported()?.scrub.as_ref());
            if let Some(report) = report.filter(|report| report.ended_millis != previous) {
                pending.remove(&id);
                damaged.extend((report.unread > 0 || report.damage.iter().any(|it| it.left.is_some())).then_some(name));
            } else if facts.view.node(id).is_none_or(|node| node.state == NodeState::Down) {
                return failed(ErrorKind::Unavailable, format!("node {name} went down during the scrub"));
            }
        }
    }
    match damaged.is_empty() {
        true => Verdict::Succeeded(None),
        false => {
            failed(ErrorKind::Corrupt, format!("some shards on {} were not read or not repaired", damaged.join(", ")))
        }
    }
}

/// Ends a job that was canceled. If its work has ended meanwhile, the job says so instead.
pub(super) async fn reverse(task: &Assignment) -> Result<(), ClusterError> {
    let ended = task.update(|view, job, batch| {
        job.verdict = verdict(view, &job.work);
        if job.verdict.is_none() {
            let command = job.work.reversal(view);
            match crate::commit::preview(view, &command) {
                Ok(_) => batch.push(command),
                // For example, the former pool would overbook the reservations. The job continues then.
                Err(_) => return,
            }
        }
        task.end(job, Verdict::Canceled);
    });
    ended.await
}
