//! Leads all hosts through a shutdown of the cluster (docs/design/hosts.md#shutting-down-a-cluster).

use crate::cluster::Cluster;
use crate::handler::{Admin, Answer, Routes, detached, invalid};
use axum::Json;
use futures::future::join_all;
use raft_meta::{Batch, Command, Node};
use std::sync::Arc;
use std::time::Duration;
use xsan_api::op;
use xsan_api::text::names;
use xsan_api::{ErrorCode, ShutDown, ShutdownReport, StopResult, StoppedNode};
use xsan_cluster::maps::answers;
use xsan_cluster::shutdown::{Progress, Shutdown, Step};
use xsan_cluster::{ClusterError, Facts, refused};
use xsan_env::Moment;
use xsan_types::{ErrorKind, NodeId};

const TIMEOUT_SECONDS_MAX: u32 = 3600;
/// How long the metadata may take to record the maintenance mode.
const MAINTENANCE_WITHIN: Duration = Duration::from_secs(3);
const ASK_EVERY: Duration = Duration::from_millis(50);
const RESPOND_WITHIN: Duration = Duration::from_secs(1);
/// An online host that has not responded for this long is left behind.
const SILENT_FOR: Duration = Duration::from_secs(5);
/// The daemons outlive the request by this long, so that its result reaches the audit log and the caller.
const EXIT_AFTER: Duration = Duration::from_secs(1);

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::shut_down(), shut_down)
}

async fn shut_down(admin: Admin, Json(request): Json<ShutDown>) -> Answer<ShutdownReport> {
    if admin.cluster.own_node().is_none() {
        return invalid("`xsan dev` runs all nodes in one process; stop it with SIGTERM or Ctrl-C");
    }
    if !(1..=TIMEOUT_SECONDS_MAX).contains(&request.timeout_seconds) {
        return invalid(format!("the time limit must be from 1 to {TIMEOUT_SECONDS_MAX} seconds"));
    }
    let (began, limit) = (admin.cluster.env().now(), Duration::from_secs(request.timeout_seconds.into()));
    if !request.force {
        refuse_clients(&admin.cluster.facts().await)?;
    }
    let coordinator = Coordinator { cluster: Arc::clone(&admin.cluster), began, limit };
    detached(admin, async move { Ok(Json(coordinator.run(request.maintenance_seconds).await)) }).await
}

fn refuse_clients(facts: &Facts) -> Result<(), ClusterError> {
    // An idle guest reconnects only with its next request.
    let has_idle_guest =
        |id| facts.disconnected_clients(id).iter().any(|it| it.state == xsan_api::ClientState::Running);
    let is_used = |id| facts.volume(id).is_some_and(|report| report.clients > 0) || has_idle_guest(id);
    let used: Vec<&str> = facts.view.volumes.values().filter(|it| is_used(it.id)).map(|it| it.name.as_str()).collect();
    if used.is_empty() {
        return Ok(());
    }
    let message = format!("nothing was stopped, because clients are using {}", names(&used));
    let next_step = "shut their guests down and unmap their devices, or pass --force to disconnect them";
    Err(refused(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::InUse))
}

struct Coordinator {
    cluster: Arc<dyn Cluster>,
    began: Moment,
    limit: Duration,
}

/// A host, and what it has last reported. `None`: it does not respond.
struct Participant {
    node: Node,
    progress: Option<Progress>,
}

impl Participant {
    fn result(&self) -> StopResult {
        match self.progress {
            Some(progress) if progress.finished < Some(Step::Disks) => StopResult::Stopping,
            Some(progress) if progress.has_failed_disk => StopResult::DiskFailed,
            Some(_) => StopResult::Stopped,
            None if answers(self.node.state) => StopResult::NoResponse,
            None => StopResult::Offline,
        }
    }
}

impl Coordinator {
    async fn run(self, maintenance_seconds: u32) -> ShutdownReport {
        let view = self.cluster.view();
        let nodes = view.data_nodes();
        let mut hosts: Vec<Participant> =
            nodes.map(|node| Participant { node: node.clone(), progress: Some(Progress::default()) }).collect();
        let is_in_maintenance = self.begin_maintenance(&hosts, maintenance_seconds).await;
        for step in [None, Some(Step::Volumes), Some(Step::Metadata), Some(Step::Disks)] {
            let responding = hosts.iter_mut().filter(|host| host.progress.is_some());
            join_all(responding.map(|host| self.lead(host, step)).collect::<Vec<_>>()).await;
        }
        let stopped = |host: &Participant| StoppedNode { name: host.node.name.to_string(), result: host.result() };
        let mut nodes: Vec<StoppedNode> = hosts.iter().map(stopped).collect();
        let is_complete = nodes.iter().all(|node| matches!(node.result, StopResult::Stopped | StopResult::Offline));
        nodes.extend(view.witness().map(|it| StoppedNode { name: it.name.to_string(), result: StopResult::Witness }));
        let view = self.cluster.view();
        let open = view.volumes.values().filter(|it| !view.is_deleted(it.id) && it.register().set.is_some());
        let report = ShutdownReport {
            is_complete,
            is_in_maintenance,
            nodes,
            open_volumes: open.map(|volume| volume.name.to_string()).collect(),
        };
        let nodes = hosts.iter().filter(|host| host.progress.is_some()).map(|host| host.node.id).collect();
        drop(self.cluster.env().clone().spawn("cluster shutdown", self.end_daemons(nodes)));
        report
    }

    /// A node that is already down keeps its own time to a rebuild.
    async fn begin_maintenance(&self, hosts: &[Participant], seconds: u32) -> bool {
        let online = hosts.iter().filter(|host| answers(host.node.state));
        let commands = online.map(|host| Command::SetMaintenance { node: host.node.id, seconds });
        // One by one, journals and service addresses would begin to move to the hosts that come later.
        let proposal = self.cluster.propose(commands.collect::<Batch>().into());
        let outcome = self.cluster.env().timeout(MAINTENANCE_WITHIN.min(self.limit / 3), proposal).await;
        seconds > 0 && matches!(outcome, Some(Ok(_)))
    }

    /// Lets a host take a step, and waits until it has, or the time for that step is over.
    async fn lead(&self, host: &mut Participant, step: Option<Step>) {
        let env = self.cluster.env();
        let mut heard = env.now();
        loop {
            let answer = self.order(host.node.id, step).await;
            let is_late = env.now().since(self.began) >= step.map_or(self.limit / 2, |step| step.part_of(self.limit));
            let is_silent = !answers(host.node.state) || env.now().since(heard) >= SILENT_FOR;
            host.progress = answer;
            match answer {
                Some(progress) if is_late || progress.finished >= step => return,
                Some(_) => heard = env.now(),
                None if is_late || is_silent => return,
                None => {}
            }
            env.sleep(ASK_EVERY).await;
        }
    }

    async fn order(&self, node: NodeId, step: Option<Step>) -> Option<Progress> {
        let (member, now) = (self.cluster.serving()?.member(), self.cluster.env().now());
        let left = (self.limit + EXIT_AFTER).saturating_sub(now.since(self.began));
        let request = Shutdown { step, limit_millis: u32::try_from(left.as_millis()).unwrap_or(u32::MAX) };
        match member.is(node) {
            true => Some(self.cluster.daemon().ok()?.shutdown.serve(now, request)),
            false => member.call(node, &request, RESPOND_WITHIN).await,
        }
    }

    /// This one is the last, because it tells the others.
    async fn end_daemons(self, mut nodes: Vec<NodeId>) {
        self.cluster.env().sleep(EXIT_AFTER).await;
        let own = self.cluster.own_node();
        nodes.retain(|node| Some(*node) != own);
        join_all(nodes.into_iter().map(|node| self.order(node, Some(Step::Exit))).collect::<Vec<_>>()).await;
        self.cluster.daemon().ok().inspect(|daemon| daemon.shutdown.open());
    }
}
