//! Every route with every role, in one process.
#![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

mod boundary;
mod changes;
mod objects;
mod operations;
mod repeats;
mod requests;
mod tenants;

use super::*;
use crate::cluster::{Cluster, Daemon, SelectVolume};
use raft_meta::{Command, MetaError, MetaState, Outcome, ServiceAddress, Transaction};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Mutex;
use tokio::sync::watch;
use xsan_api::client::{Client, ClientError};
use xsan_api::{CreateApiToken, FORBIDDEN, Origin, UNAUTHENTICATED};
use xsan_cluster::report::Reports;
use xsan_cluster::{Done, Events, Facts};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, OsRuntime};
use xsan_types::ClusterId;

/// The lowest role of each route and whether tenants may use it, written independently of the declarations.
const ROLES: [Role; 3] = [Role::Viewer, Role::Operator, Role::Admin];

/// A host of an empty cluster.
struct Host {
    env: Env,
    events: Events,
    replica: Mutex<Arc<MetaState>>,
    /// The newest metadata; `None`: there is no quorum.
    quorum: Mutex<Option<Arc<MetaState>>>,
    /// How many more commands it can commit.
    proposals: Mutex<usize>,
    /// The next command is committed, but then the host loses its quorum before it learns that.
    fails_after_commit: Mutex<bool>,
    /// What other hosts commit before the next command arrives.
    overtaking: Mutex<Vec<Command>>,
}

impl Cluster for Host {
    fn env(&self) -> &Env {
        &self.env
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
        Arc::clone(&self.replica.lock().expect("locked"))
    }
    fn changes(&self) -> watch::Receiver<u64> {
        watch::channel(0).1
    }
    fn events(&self) -> &Events {
        &self.events
    }
    fn local_reports(&self) -> BoxFuture<'_, Reports> {
        Box::pin(async { Reports::default() })
    }
    fn collect_facts<'a>(&'a self, select: Option<SelectVolume<'a>>) -> BoxFuture<'a, Facts> {
        let view = select.map_or_else(|| self.view(), |select| Arc::new(self.view().only(select(&self.view()))));
        let (nodes, dir) = (Vec::new(), "/run/xsan".into());
        Box::pin(async { Facts { view, metadata_answers: true, nodes, unplaced: None, io_backend: "threads", dir } })
    }
    fn scrub(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }
    fn catch_up(&self) -> BoxFuture<'_, bool> {
        let has_failed =
            *self.fails_after_commit.lock().expect("locked") && *self.proposals.lock().expect("locked") == 0;
        let newest = self.quorum.lock().expect("locked").clone().filter(|_| !has_failed);
        let is_current = newest.map(|newest| *self.replica.lock().expect("locked") = newest).is_some();
        Box::pin(async move { is_current })
    }
    fn propose(&self, command: Command) -> Done<'_, Outcome> {
        let apply = || -> Result<Outcome, MetaError> {
            let (mut left, mut quorum) = (self.proposals.lock().expect("locked"), self.quorum.lock().expect("locked"));
            *left = left.checked_sub(1).ok_or(MetaError::NoAnswer)?;
            let state = quorum.as_mut().ok_or(MetaError::NoAnswer)?;
            for other in self.overtaking.lock().expect("locked").drain(..) {
                Arc::make_mut(state).apply(&other).expect("applied");
            }
            let outcome = Arc::make_mut(state).apply(&command);
            if *self.fails_after_commit.lock().expect("locked") {
                *left = 0;
                return Err(MetaError::NoAnswer);
            }
            *self.replica.lock().expect("locked") = Arc::clone(state);
            outcome
        };
        Box::pin(std::future::ready(apply().map_err(ClusterError::from)))
    }
    fn start_lock(&self, for_millis: u64) -> Done<'_, u64> {
        Box::pin(async move { Ok(self.env.wall_millis() + for_millis) })
    }
    fn retire(&self, _: xsan_types::VolumeId) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn vacate(&self, _: xsan_types::VolumeId, _: bool) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn follow_pools(&self) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
    fn pin(&self, names: Vec<String>) -> Done<'_, Vec<raft_meta::PinId>> {
        let mut quorum = self.quorum.lock().expect("locked");
        let state = Arc::make_mut(quorum.as_mut().expect("a quorum"));
        Box::pin(std::future::ready(Ok(names.iter().map(|name| objects::pin(state, name)).collect())))
    }
    fn check_address(&self, _: String, _: ServiceAddress) -> Done<'_, ()> {
        Box::pin(async { Ok(()) })
    }
}

impl Host {
    /// Returns the host, and a client without a token.
    fn start() -> (Arc<Self>, Client) {
        let mut state = MetaState::new(ClusterId(1), false);
        state.apply(&Command::RaiseVersion { version: raft_meta::format::FEATURE_VERSION_MIN }).expect("raised");
        let state = Arc::new(state);
        let (replica, quorum) = (Mutex::new(Arc::clone(&state)), Mutex::new(Some(state)));
        let (env, events) = (OsRuntime::current(), Events::default());
        let host = Arc::new(Self {
            env,
            events,
            replica,
            quorum,
            proposals: Mutex::new(0),
            fails_after_commit: Mutex::new(false),
            overtaking: Mutex::default(),
        });
        let client = site(Admin { cluster: host.clone(), nbd: Arc::default() }).client(Origin::default());
        (host, client)
    }

    /// Commits a change that this host's replica has not received yet.
    fn commit<T>(&self, decide: impl FnOnce(&MetaState, &mut Transaction) -> Result<T, ClusterError>) -> T {
        let (mut quorum, mut transaction) = (self.quorum.lock().expect("locked"), Transaction::default());
        let state = Arc::make_mut(quorum.as_mut().expect("a quorum"));
        let outcome = decide(state, &mut transaction).expect("decided");
        state.apply(&transaction.into()).expect("applied");
        outcome
    }

    /// A token that is valid for a day from `now_millis`.
    async fn token(&self, name: &str, role: Role, now_millis: u64) -> String {
        let request = CreateApiToken { name: name.into(), role, seconds: 86_400, tenant: None };
        let created =
            self.commit(|view, changes| tokens::create(view, changes, &request, &Caller::local(None), now_millis));
        self.catch_up().await;
        created.token
    }
}

/// The kind of the error, or an empty string.
async fn outcome(client: &Client, route: &str, body: &Value) -> String {
    let (method, path) = route.split_once(' ').expect("a route");
    match client.send(method, &path.replace(['{', '}'], ""), body.to_string().into()).await {
        Err(ClientError::Refused(error)) => error.kind,
        Err(ClientError::Older) => panic!("{route} is not served"),

        _ => String::new(),
    }
}

fn expected() -> impl Iterator<Item = (Role, String)> {
    xsan_api::op::ALL.iter().map(|rule| (rule.role, format!("{} {}", rule.method, rule.path)))
}

#[tokio::test]
async fn every_route_admits_exactly_its_roles() {
    let (host, anonymous) = Host::start();
    let (now, empty) = (host.env.wall_millis(), json!({}));
    let (expired, revoked) =
        (host.token("expired", Role::Admin, 0).await, host.token("revoked", Role::Admin, now).await);
    host.commit(|view, changes| tokens::revoke(view, changes, "revoked"));
    for role in ROLES {
        let client = anonymous.with_token(&host.token(&role.to_string(), role, now).await);
        for (lowest, route) in expected() {
            let kind = outcome(&client, &route, &empty).await;
            assert!(kind != UNAUTHENTICATED && (kind == FORBIDDEN) == (role < lowest), "{role}: {route}: {kind:?}");
        }
    }
    let forged = revoked.replace("-revoked", "-admin");
    for client in [&expired, &revoked, &forged].map(|token| anonymous.with_token(token)).iter().chain([&anonymous]) {
        for (_, route) in expected() {
            assert_eq!(outcome(client, &route, &empty).await, UNAUTHENTICATED, "{route}");
        }
    }
}

#[tokio::test]
async fn some_requests_to_operator_routes_need_an_admin() {
    let (host, anonymous) = Host::start();
    let requests = [
        ("DELETE /v1/volumes/a", json!({ "now": true })),
        ("PATCH /v1/volumes/a", json!({ "size": 4096, "shrink": true })),
        ("POST /v1/volumes", json!({ "name": "a", "size": 4096, "address": { "address": "10.0.0.1/24" } })),
        ("POST /v1/volumes/a/snapshots/s/lock", json!({ "seconds": 91 * 86_400 })),
        ("POST /v1/snapshots", json!({ "volumes": [], "name": "backup-schedule-0000002a-7" })),
        ("POST /v1/snapshots", json!({ "volumes": [], "name": "backup-1f2e3d4c-2026-01-31T23.59.00Z" })),
        ("POST /v1/nodes/a/maintenance", json!({ "seconds": 8 * 86_400 })),
        ("POST /v1/nodes/a/drain", json!({ "cancel": true })),
        ("PATCH /v1/options/pool/a", json!({})),
        ("PATCH /v1/options/policy/a", json!({})),
    ];
    for role in [Role::Operator, Role::Admin] {
        let client = anonymous.with_token(&host.token(&role.to_string(), role, host.env.wall_millis()).await);
        for (route, body) in &requests {
            assert_eq!(outcome(&client, route, body).await == FORBIDDEN, role == Role::Operator, "{role}: {route}");
        }
    }
}

#[tokio::test]
async fn an_operator_cannot_redirect_backups_or_grants_by_renaming_volumes() {
    use raft_meta::{AckPolicy, BackupAttempt, BackupCommand, BackupSettings, Name, NodeState, Schedule};
    use xsan_types::{DeviceId, NodeId, PoolId, Scheme, VolumeId};
    let (host, anonymous) = Host::start();
    let (name, node) = (|text: &str| text.parse::<Name>().expect("a name"), NodeId(1));
    let (scheme, ack) = (Scheme::replica(1).expect("a scheme"), AckPolicy::Replicated);
    let settings = BackupSettings {
        volumes: [VolumeId(1)].into(),
        place: "/nas".into(),
        repository: "r".into(),
        key_file: None,
        rule: Schedule { every_seconds: 60, keep: 1, daily: 0, weekly: 0 },
        offset_seconds: 0,
        nodes: [].into(),
    };
    for command in [
        Command::AddNode { name: name("n1"), host: name("h1"), rack: None, zone: None },
        Command::AddDevice { device: DeviceId(1), node, capacity: 1 << 30 },
        Command::SetNodeState { node, state: NodeState::Up },
        Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack },
        Command::CreateVolume { name: name("a.rollback"), pool: PoolId(1), size: 4096, ack: None },
        BackupCommand::Set { name: name("s"), id: 1, settings, now_millis: 0 }.into(),
        BackupCommand::Start { id: 1, attempt: BackupAttempt { number: 1, node, started_millis: 0 } }.into(),
    ] {
        Arc::make_mut(host.quorum.lock().expect("locked").as_mut().expect("a quorum"))
            .apply(&command)
            .expect("applied");
    }
    let client = anonymous.with_token(&host.token("a", Role::Operator, host.env.wall_millis()).await);
    assert_eq!(outcome(&client, "PATCH /v1/volumes/a.rollback", &json!({ "name": "b" })).await, FORBIDDEN);
    assert_eq!(outcome(&client, "POST /v1/volumes/a/snapshots/s/rollback", &json!({})).await, FORBIDDEN);
    let harmless = json!({ "volumes": [], "name": "backup-20260131-nightly" });
    assert_ne!(outcome(&client, "POST /v1/snapshots", &harmless).await, FORBIDDEN);
}

#[tokio::test]
async fn a_host_that_missed_a_revocation_allows_only_viewing() {
    let (host, anonymous) = Host::start();
    let client = anonymous.with_token(&host.token("a", Role::Admin, host.env.wall_millis()).await);
    host.commit(|view, changes| tokens::revoke(view, changes, "a"));
    let (newest, empty) = (host.quorum.lock().expect("locked").take(), json!({}));
    assert!(client.status().await.is_ok());
    for (_, route) in expected().filter(|(role, _)| *role > Role::Viewer) {
        assert_eq!(outcome(&client, &route, &empty).await, "unavailable", "{route}");
    }
    *host.quorum.lock().expect("locked") = newest;
    for route in ["POST /v1/scrub", "GET /v1/status"] {
        assert_eq!(outcome(&client, route, &empty).await, UNAUTHENTICATED, "{route}");
    }
}

#[test]
fn the_openapi_document_has_every_route_and_type() {
    let (document, mut ids) = (openapi(), BTreeSet::new());
    for (role, route) in expected() {
        let (method, path) = route.split_once(' ').expect("a route");
        let operation = &document["paths"][path][method.to_lowercase()];
        assert_eq!(operation["x-role"], json!(role), "{route}");
        assert!(ids.insert(operation["operationId"].to_string()), "{route}");
    }
    for reference in document.to_string().split(r##""$ref":"#"##).skip(1).filter_map(|rest| rest.split('"').next()) {
        assert!(document.pointer(reference).is_some(), "{reference}");
    }
    for rust in ["`None`", "[`", "::", "\"uint", "\"schema\":true"] {
        assert!(!document.to_string().contains(rust), "{rust}");
    }
    let body = &document["paths"]["/v1/volumes"]["post"]["requestBody"]["content"]["application/json"];
    assert_eq!(body["schema"]["$ref"], "#/components/schemas/CreateVolume");
    assert_eq!(document["components"]["schemas"]["CreateVolume"]["required"], json!(["name", "size"]));
    assert_eq!(document["paths"]["/v1/events"]["get"]["parameters"][0]["name"], "after");
}
