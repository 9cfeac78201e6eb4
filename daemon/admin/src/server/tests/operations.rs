//! Requests that race with the rest of the cluster.

use super::*;
use crate::trash::delete;
use raft_meta::{AckPolicy, NodeState, TrashCommand};
use std::sync::atomic::{AtomicUsize, Ordering};
use xsan_api::DeleteVolume;
use xsan_types::{DeviceId, NodeId, PoolId, Scheme, VolumeId};

#[tokio::test]
async fn every_read_without_quorum_is_marked_as_stale() {
    static STALE: AtomicUsize = AtomicUsize::new(0);
    let (host, anonymous) = Host::start();
    let client = anonymous.with_token(&host.token("a", Role::Viewer, host.env.wall_millis()).await);
    let client = client.on_stale_response(|| {
        STALE.fetch_add(1, Ordering::Relaxed);
    });
    for count in [0, 1] {
        for (_, route) in expected().filter(|(role, route)| *role == Role::Viewer && route.starts_with("GET ")) {
            outcome(&client, &route, &json!({})).await;
            assert_eq!(STALE.swap(0, Ordering::Relaxed), count, "{route}");
        }
        *host.quorum.lock().expect("locked") = None;
    }
}

#[tokio::test]
async fn only_a_quorum_says_for_good_that_something_does_not_exist() {
    let (host, anonymous) = Host::start();
    let client = anonymous.with_token(&host.token("a", Role::Viewer, host.env.wall_millis()).await);
    for has_quorum in [true, false] {
        let Err(ClientError::Refused(error)) = client.show_volume("missing").await else { panic!("refused") };
        assert_eq!((error.kind.as_str(), error.retry), ("not_found", !has_quorum));
        *host.quorum.lock().expect("locked") = None;
    }
}

/// A host that applies commands at once. The leader always wins a race: it marks a joining node as up right after a refusal,
/// and deletes a volume first.
struct Racing(Arc<Host>);

impl Racing {
    /// Node 1 is up, and node 2 is joining.
    fn start() -> Self {
        let this = Self(Host::start().0);
        for number in 1..=2_u32 {
            let [name, host] = [format!("n{number}"), format!("h{number}")].map(|text| text.parse().expect("a name"));
            let (node, device) = (NodeId(number), DeviceId(number.into()));
            this.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
            this.apply(&Command::AddDevice { device, node, capacity: 1 << 30 }).expect("added");
        }
        this.apply(&Command::SetNodeState { node: NodeId(1), state: NodeState::Up }).expect("up");
        this
    }

    fn apply(&self, command: &Command) -> Result<Outcome, ClusterError> {
        let mut replica = self.0.replica.lock().expect("locked");
        Ok(Arc::make_mut(&mut replica).apply(command)?)
    }

    async fn create_pool(&self, replicas: u8) -> Result<(), ClusterError> {
        crate::pools::create_pool(self, "p", Scheme::replica(replicas).expect("a scheme"), None, None).await
    }
}

impl Cluster for Racing {
    fn env(&self) -> &Env {
        self.0.env()
    }
    fn stop_node(&self, _: String, _: bool) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn start_node(&self, _: String) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn daemon(&self) -> Result<&Daemon, ClusterError> {
        Err(ClusterError::Invalid("this process has only metadata".into()))
    }
    fn view(&self) -> Arc<MetaState> {
        self.0.view()
    }
    fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes()
    }
    fn events(&self) -> &Events {
        self.0.events()
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        self.0.local_reports()
    }
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts> {
        self.0.collect_facts(select)
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        self.0.scrub()
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        let outcome = self.apply(&command);
        if outcome.is_err() {
            self.apply(&Command::SetNodeState { node: NodeId(2), state: NodeState::Up }).expect("up");
        }
        Box::pin(async { outcome })
    }
    fn follow_pools(&self) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn retire(&self, volume: VolumeId) -> Done<'_, ()> {
        Box::pin(async move { Err(MetaError::NoVolume(volume).into()) })
    }
}

#[tokio::test]
async fn a_new_pool_waits_for_the_joining_nodes_that_it_needs() {
    Racing::start().create_pool(2).await.expect("n2 has come up");
    let refusal = Racing::start().create_pool(3).await.expect_err("n2 would not be enough");
    assert!(refusal.next_step().is_some_and(|advice| advice.contains("add nodes")), "{refusal}");
}

#[tokio::test]
async fn a_purge_succeeds_if_the_leader_deletes_the_volume_first() {
    let cluster = Racing::start();
    cluster.create_pool(1).await.expect("a pool");
    let (name, ack) = ("v".parse().expect("a name"), Some(AckPolicy::Replicated));
    cluster.apply(&Command::CreateVolume { name, pool: PoolId(1), size: 4096, ack }).expect("created");
    cluster.apply(&TrashCommand::Put { volume: VolumeId(1), now_millis: 0, seconds: 600 }.into()).expect("deleted");
    let purged = delete(&cluster, "v", DeleteVolume { now: true, ..DeleteVolume::default() }).await;
    assert_eq!(purged.expect("it is gone"), None);
}
