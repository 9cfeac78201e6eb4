//! Requests of the admin API, as bytes on its socket, to a cluster that is only metadata. docs/protocol/admin.md.

use super::meta_commands::{golden_commands, obey};
use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use raft_meta::{Command, MetaState, Outcome as Done, PinId, ServiceAddress, format};
use std::future::ready;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use xsan_admin::cluster::{Cluster, Daemon, SelectVolume};
use xsan_admin::server::{Admin, serve_connection};
use xsan_cluster::Done as Doing;
use xsan_cluster::error::ClusterError;
use xsan_cluster::events::Events;
use xsan_cluster::report::{Facts, NodeFacts, Reports};
use xsan_env::Mutex;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, OsRuntime, Stream};
use xsan_types::{ChangeToken, ClusterId, Generation, RegisterChange, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "admin_api", sample, repair, run, ..Target::PLAIN };

/// Hundreds of requests in one input get answers that are many times as long. The first ones are enough to judge by.
const HEARD_MAX: usize = 1 << 20;

const REQUESTS: &[(&str, &str)] = &[
    ("GET /v1/status", ""),
    ("GET /v1/events?after=0&wait=0", ""),
    ("GET /metrics", ""),
    ("GET /v1/whoami", ""),
    ("POST /v1/api-tokens", r#"{"name":"alice","role":"viewer","seconds":60}"#),
    ("POST /v1/pools", r#"{"name":"fast","scheme":"replica(3)"}"#),
    ("POST /v1/pools", r#"{"name":null,"scheme":"rs(2,1)"}"#),
    ("DELETE /v1/pools/p", ""),
    (
        "POST /v1/volumes",
        r#"{"name":"new","size":1073741824,"pool":"p","ack":"persisted","address":{"address":"10.0.0.9/24"}}"#,
    ),
    ("POST /v1/volumes", r#"{"name":"other","size":4096,"pool":null,"ack":null,"shared":true}"#),
    ("PATCH /v1/volumes/db.main_1", r#"{"size":8589934592,"shrink":true,"name":"db2"}"#),
    ("DELETE /v1/volumes/db.main_1", r#"{"force":true}"#),
    ("DELETE /v1/volumes/db.main_1", r#"{"with_snapshots":true,"now":true}"#),
    ("GET /v1/trash", ""),
    ("GET /v1/overview", ""),
    ("GET /v1/volumes/db.main_1/activity", ""),
    ("POST /v1/trash/vm1/restore", r#"{"name":"back"}"#),
    ("POST /v1/trash/vm1/purge", r#"{"id":1}"#),
    ("POST /v1/volumes/db.main_1/attach", ""),
    ("POST /v1/volumes/db.main_1/standby", ""),
    ("POST /v1/volumes/db.main_1/address", r#"{"address":"fd00::7/64","interface":"eth0"}"#),
    ("POST /v1/volumes/db.main_1/shared", r#"{"shared":false}"#),
    ("GET /v1/volumes/db.main_1/unreadable?from=4096", ""),
    ("GET /v1/snapshots", ""),
    ("POST /v1/snapshots", r#"{"volumes":["db.main_1"],"name":"s1","lock_seconds":60}"#),
    ("GET /v1/volumes/db.main_1/snapshots", ""),
    ("DELETE /v1/volumes/db.main_1/snapshots/s1", ""),
    ("POST /v1/volumes/db.main_1/snapshots/s1/lock", r#"{"seconds":9}"#),
    ("POST /v1/volumes/db.main_1/snapshots/s1/rollback", ""),
    ("POST /v1/volumes/db.main_1/snapshots/s1/clone", r#"{"name":"db3"}"#),
    ("POST /v1/volumes/db3/flatten", ""),
    ("POST /v1/tokens", r#"{"seconds":3600,"uses":16}"#),
    ("PATCH /v1/nodes/n1", r#"{"name":"n9"}"#),
    ("DELETE /v1/nodes/n1", ""),
    ("POST /v1/nodes/n1/drain", r#"{"cancel":false}"#),
    ("POST /v1/nodes/n1/stop", r#"{"crash":true}"#),
    ("POST /v1/nodes/n1/start", ""),
    ("POST /v1/devices", r#"{"path":"/dev/sdb","replaces":"0"}"#),
    ("DELETE /v1/devices/0", r#"{"lost":true}"#),
    ("GET /v1/devices/0/data-loss", ""),
    ("DELETE /v1/volumes/db.main_1/suspect?accept_data_loss=true", ""),
    ("POST /v1/volumes/vm1/salvage", r#"{"source":"db.main_1"}"#),
];

pub(super) fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..1 + dice.roll(4) {
        let (request, body) = dice.pick(REQUESTS);
        let head = format!("{request} HTTP/1.1\r\nhost: xsan\r\ncontent-type: application/json\r\ncontent-length: ");
        bytes.extend(format!("{head}{}\r\n\r\n{body}", body.len()).into_bytes());
    }
    bytes
}

/// The last request gets the length that its body has.
pub(super) fn repair(bytes: &mut Vec<u8>) {
    let find = |what: &[u8]| bytes.windows(what.len()).rposition(|window| window == what).map(|at| at + what.len());
    let (Some(length), Some(body)) = (find(b"content-length: "), find(b"\r\n\r\n")) else { return };
    if length <= body - 4 {
        let real = (bytes.len() - body).to_string();
        bytes.splice(length..body - 4, real.into_bytes());
    }
}

/// What the golden commands make of a cluster.
pub(super) static STATE: LazyLock<MetaState> = LazyLock::new(|| {
    let mut state = MetaState::new(ClusterId(7), false);
    for envelope in golden_commands() {
        state.apply(&format::decode_command(envelope, 0).expect("golden")).ok();
    }
    state
});

struct Paper {
    env: Env,
    events: Events,
    state: Mutex<MetaState>,
}

impl Paper {
    fn apply(&self, command: &Command) -> Result<Done, ClusterError> {
        let mut state = self.state.lock();
        let outcome = state.clone().apply(command);
        obey(&mut state, command);
        Ok(outcome?)
    }

    fn volume(&self, name: &str) -> Result<VolumeId, ClusterError> {
        self.view().volume_named(name).map(|volume| volume.id).ok_or_else(|| ClusterError::NoVolume(name.to_owned()))
    }
}

fn now<'a, T: Send + 'a>(value: T) -> BoxFuture<'a, T> {
    Box::pin(ready(value))
}

impl Cluster for Paper {
    fn env(&self) -> &Env {
        &self.env
    }
    fn daemon(&self) -> Result<&Daemon, ClusterError> {
        Err(ClusterError::Invalid("this process has only metadata".into()))
    }
    fn view(&self) -> Arc<MetaState> {
        Arc::new(self.state.lock().clone())
    }
    fn changes(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::channel(0).1
    }
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        now(true)
    }
    fn events(&self) -> &Events {
        &self.events
    }
    fn propose(&self, command: Command) -> Doing<'_, Done> {
        now(self.apply(&command))
    }
    fn follow_pools(&self) -> Doing<'_, ()> {
        now(Ok(()))
    }
    fn leads(&self) -> bool {
        true
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        now(Reports::default())
    }
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts> {
        let view = select.map_or_else(|| self.view(), |select| Arc::new(self.view().only(select(&self.view()))));
        let facts = |node: &raft_meta::Node| NodeFacts {
            id: node.id,
            state: node.state,
            since_millis: 0,
            reason: String::new(),
            address: String::new(),
            metadata: None,
            report: None,
            while_down: None,
        };
        let nodes = view.nodes.values().filter(|node| view.node(node.id).is_some()).map(facts).collect();
        let dir = PathBuf::from("/run/xsan");
        now(Facts { metadata_answers: true, nodes, unplaced: None, io_backend: "threads", dir, view })
    }
    fn pin(&self, names: Vec<String>) -> Doing<'_, Vec<PinId>> {
        let pin = |name: &String| {
            let volume = self.volume(name)?;
            self.register(volume, RegisterChange::Pin)?;
            let view = self.view();
            let root = view.volumes[&volume].register().pins.last().map_or(0, |pin| pin.segment.number);
            Ok(PinId { volume, root })
        };
        now(names.iter().map(pin).collect())
    }
    fn vacate(&self, _: VolumeId, _: bool) -> Doing<'_, ()> {
        now(Ok(()))
    }
    fn retire(&self, volume: VolumeId) -> Doing<'_, ()> {
        now(self.register(volume, RegisterChange::Retire))
    }
    fn stop_node(&self, name: String, _: bool) -> Doing<'_, ()> {
        now(self.view().node_named(&name).map(drop).ok_or(ClusterError::NoNode(name)))
    }
    fn start_node(&self, name: String) -> Doing<'_, ()> {
        self.stop_node(name, false)
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }
    fn check_address(&self, _: String, _: ServiceAddress) -> Doing<'_, ()> {
        now(Ok(()))
    }
}

impl Paper {
    /// A change by whoever serves the volume.
    fn register(&self, volume: VolumeId, change: RegisterChange) -> Result<(), ClusterError> {
        let view = self.view();
        let register = view.volumes[&volume].register();
        let (generation, version): (Generation, u64) = (register.generation, register.version);
        let token = ChangeToken(version.into());
        self.apply(&Command::ChangeRegister { volume, generation, version, token, change }).map(drop)
    }
}

pub(super) fn admin(env: &Env, state: &MetaState) -> Admin {
    let state = Mutex::new(state.clone());
    let cluster = Paper { env: env.clone(), events: Events::default(), state };
    Admin { cluster: Arc::new(cluster), nbd: Arc::default() }
}

/// Sends the requests, and returns the responses.
pub(super) async fn exchange(stream: Stream, bytes: &[u8]) -> String {
    stream.write_all(bytes).await.ok();
    // Nothing here waits for time or disks: after some turns everything is answered that will be.
    for _ in 0..100 {
        xsan_env::yield_now().await;
    }
    stream.finish_writing();
    let (mut heard, mut part) = (Vec::new(), [0; 8192]);
    while let Ok(count @ 1..) = stream.read(&mut part).await {
        heard.extend(&part[..count.min(HEARD_MAX - heard.len())]);
    }
    String::from_utf8_lossy(&heard).into_owned()
}

fn run(bytes: &[u8]) -> Outcome {
    block_on(async {
        let env = OsRuntime::current();
        let (ours, theirs) = Stream::memory_pair(1 << 20);
        let task = env.spawn("admin connection", serve_connection(admin(&env, &STATE), theirs));
        let text = exchange(ours, bytes).await;
        task.join().await;
        let codes: Vec<&str> = text.split("HTTP/1.1 ").skip(1).filter_map(|answer| answer.get(..3)).collect();
        assert!(!codes.contains(&"500"), "an internal error: {text}");
        let known: Vec<Option<()>> = codes.iter().map(|code| (*code == "200").then_some(())).collect();
        Outcome { accepted: codes.contains(&"200"), shape: shape_of(&(known, kinds(&text))) }
    })
}

/// Kinds of the errors in an answer.
fn kinds(text: &str) -> u64 {
    let names = text.split("\"kind\":\"").skip(1).filter_map(|rest| rest.split('"').next());
    names.fold(0, |sum, name| name.bytes().fold(sum, |sum: u64, byte| sum.wrapping_mul(31) + u64::from(byte)))
}
