//! Lists, IDs, labels and error codes.

use super::changes::host_with_pool;
use super::*;
use raft_meta::PinId;
use xsan_types::{ChangeToken, CheckpointRef, Crc32c, Generation, PgId, PoolId, RegisterChange, SegmentName};

/// Does what the owner of a volume does for a snapshot.
pub(super) fn pin(state: &mut MetaState, name: &str) -> PinId {
    let volume = state.volume_named(name).expect("a volume");
    let (volume, register) = (volume.id, volume.register().clone());
    let (generation, number) = (Generation(register.generation.0 + 1), register.checkpoint.map_or(1, |it| it.border));
    let segment = SegmentName { volume, generation, number, pg: PgId { pool: PoolId(1), index: 0 } };
    let checkpoint = CheckpointRef {
        segment,
        segment_bytes: 4096,
        root_offset: 0,
        root_bytes: 4096,
        root_crc: Crc32c(0),
        border: number + 1,
    };
    let changes = [RegisterChange::Take, RegisterChange::Checkpoint(checkpoint), RegisterChange::Pin];
    for (change, version) in changes.into_iter().zip(register.version..) {
        let token = ChangeToken(u128::from(version) + 1);
        state.apply(&Command::ChangeRegister { volume, generation, version, token, change }).expect("a change");
    }
    PinId { volume, root: number }
}

/// The response, or the error.
pub(super) async fn call(client: &Client, route: &str, body: Value) -> Result<Value, ApiError> {
    let (method, path) = route.split_once(' ').expect("a route");
    let response = client.send(method, path, body.to_string().into()).await?;
    Ok(serde_json::from_slice(&response).expect("JSON"))
}

pub(super) async fn ok(client: &Client, route: &str, body: Value) -> Value {
    call(client, route, body).await.unwrap_or_else(|error| panic!("{route}: {error:?}"))
}

pub(super) async fn code(client: &Client, route: &str, body: Value) -> String {
    call(client, route, body).await.err().map(|error| error.code).unwrap_or_default()
}

pub(super) fn volume(name: &str) -> Value {
    json!({ "name": name, "size": 4096 })
}

/// A host at the current feature version, with the pool `p`.
pub(super) async fn cluster() -> (Arc<Host>, Client) {
    let (host, client) = host_with_pool(1 << 20).await;
    host.propose(Command::RaiseVersion { version: raft_meta::format::FEATURE_VERSION }).await.expect("raised");
    (host, client)
}

/// The keys of all pages of a list.
async fn pages(client: &Client, list: &str) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let route = format!("GET {list}limit=2&after={}", keys.last().map_or("", String::as_str));
        let page = ok(client, &route, json!({})).await.as_array().expect("a list").clone();
        keys.extend(
            page.iter()
                .map(|it| ["volume", "name"].iter().filter_map(|key| it[key].as_str()).collect::<Vec<_>>().join("@")),
        );
        if page.len() < 2 {
            return keys;
        }
    }
}

#[tokio::test]
async fn pages_return_every_selected_object_once() {
    let (_host, client) = cluster().await;
    for (name, team) in [("b", "db"), ("a-1", "web"), ("a", "db"), ("c", "db"), ("a.2", "db")] {
        ok(&client, "POST /v1/volumes", json!({ "name": name, "size": 1, "labels": { "team": team } })).await;
    }
    for name in ["z", "x", "y"] {
        ok(&client, "POST /v1/snapshots", json!({ "volumes": ["a", "a-1"], "name": name, "labels": { name: "" } }))
            .await;
    }
    ok(&client, "PATCH /v1/volumes/c/labels", json!({ "labels": { "team": null } })).await;
    assert_eq!(pages(&client, "/v1/volumes?").await, ["a", "a-1", "a.2", "b", "c"]);
    assert_eq!(pages(&client, "/v1/volumes?label=team=db&").await, ["a", "a.2", "b"]);
    assert_eq!(pages(&client, "/v1/volumes?prefix=a&label=team&").await, ["a", "a-1", "a.2"]);
    assert_eq!(pages(&client, "/v1/snapshots?").await, ["a@x", "a@y", "a@z", "a-1@x", "a-1@y", "a-1@z"]);
    assert_eq!(pages(&client, "/v1/snapshots?label=y&").await, ["a@y", "a-1@y"]);
}

/// Counts allocations, which every visited volume causes when the label is compared.
#[tokio::test]
async fn a_page_costs_the_same_with_100_and_with_10000_volumes() {
    use futures::FutureExt;
    let (host, client) = cluster().await;
    let mut costs = Vec::new();
    for numbers in [0..100, 100..10_000] {
        let route = format!("GET /v1/volumes?label=&limit=20&after=v{:05}", numbers.end / 2);
        for number in numbers {
            let name = format!("v{number:05}").parse().expect("a name");
            host.propose(Command::CreateVolume { name, pool: PoolId(1), size: 4096, ack: None })
                .await
                .expect("created");
        }
        let cost = allocation_counter::measure(|| {
            let page = ok(&client, &route, json!({})).now_or_never().expect("it waits for nothing");
            assert_eq!(page.as_array().map(Vec::len), Some(20));
        });
        costs.push(cost.count_total);
    }
    println!("allocations: {costs:?}");
    assert!(costs[1] <= costs[0] + costs[0] / 20, "{costs:?}");
}

#[tokio::test]
async fn errors_name_their_causes_and_an_id_never_reaches_a_later_volume() {
    let (_host, client) = cluster().await;
    let id = ok(&client, "POST /v1/volumes", json!({ "name": "a", "size": 8192 })).await["id"].clone();
    let snapshot = ok(&client, "POST /v1/snapshots", json!({ "volumes": ["a"] })).await["snapshots"][0]["id"].clone();
    let clone = format!("POST /v1/volumes/id:{id}/snapshots/id:{}/clone", snapshot.as_str().expect("an ID"));
    let delete = format!("DELETE /v1/volumes/id:{id}");
    for (route, body, expected) in [
        ("POST /v1/volumes", json!({ "name": "a", "size": 8000 }), "exists"),
        ("POST /v1/volumes", volume("a"), "exists_with_other_parameters"),
        (&clone, volume("b"), "invalid"),
        (&clone, json!({ "name": "b", "size": 16384 }), ""),
        (&clone, json!({ "name": "b", "size": 16384 }), "exists"),
        (&clone, json!({ "name": "a" }), "exists_with_other_parameters"),
        ("PATCH /v1/volumes/a", json!({ "size": 1 }), "would_shrink"),
        ("PATCH /v1/volumes/a/labels", json!({ "description": "\u{1b}[2J" }), "invalid"),
        ("GET /v1/volumes?pool=id:1", json!({}), "invalid"),
        ("GET /v1/snapshots?label=a!=b", json!({}), "invalid"),
        ("POST /v1/pools", json!({ "scheme": "4+2" }), "does_not_fit"),
        ("DELETE /v1/pools/id:1", json!({}), "in_use"),
        (&delete, json!({}), "has_snapshots"),
        (&delete, json!({ "now": true }), "has_clones"),
        (&delete, json!({ "with_snapshots": true }), ""),
        ("POST /v1/volumes", volume("a"), ""),
        (&delete, json!({}), "not_found"),
    ] {
        assert_eq!(code(&client, route, body.clone()).await, expected, "{route} {body}");
    }
}

#[tokio::test]
async fn default_grants_never_give_an_operator_the_data_of_another_volume() {
    let (host, admin) = cluster().await;
    let operator = admin.with_token(&host.token("o", Role::Operator, host.env.wall_millis()).await);
    ok(&admin, "PATCH /v1/access", json!({ "default": "deny" })).await;
    ok(&admin, "POST /v1/volumes", volume("secret")).await;
    ok(&admin, "POST /v1/default-grants/pool/p", json!({ "grantee": { "kind": "local" } })).await;
    ok(&operator, "POST /v1/volumes", volume("own")).await;
    ok(&operator, "POST /v1/snapshots", json!({ "volumes": ["secret", "own"], "name": "s" })).await;
    for (client, parent, clone, grants) in
        [(&operator, "own", "a", 1), (&operator, "secret", "b", 0), (&admin, "secret", "c", 0)]
    {
        ok(client, &format!("POST /v1/volumes/{parent}/snapshots/s/clone"), json!({ "name": clone })).await;
        let access = ok(client, &format!("GET /v1/volumes/{clone}/grants"), json!({})).await;
        assert_eq!(access["grants"].as_array().map(Vec::len), Some(grants), "{clone}");
    }
}

#[tokio::test]
async fn a_delayed_deletion_by_id_spares_other_volumes_of_that_name() {
    let (host, client) = cluster().await;
    let id = ok(&client, "POST /v1/volumes", volume("a")).await["id"].clone();
    let delayed = crate::commit::Conditions::new(None, None, None).apply_to(async {
        crate::commit::bind_name(host.view().volume_named("a").expect("a volume"));
        ok(&client, &format!("PATCH /v1/volumes/id:{id}"), json!({ "name": "b" })).await;
        for (route, body) in [("POST /v1/volumes", volume("a")), ("DELETE /v1/volumes/a", json!({}))] {
            ok(&client, route, body).await;
            let how = xsan_api::DeleteVolume { force: true, with_snapshots: true, now: true };
            assert!(matches!(crate::trash::delete(&*host, "a", how).await, Err(ClusterError::NoVolume(_))), "{route}");
        }
    });
    delayed.await;
}

#[tokio::test]
async fn a_delayed_request_by_id_spares_a_later_snapshot_of_that_name() {
    use raft_meta::{Snapshot, SnapshotCommand};
    let (host, client) = cluster().await;
    ok(&client, "POST /v1/volumes", volume("a")).await;
    ok(&client, "POST /v1/snapshots", json!({ "volumes": ["a"], "name": "s" })).await;
    let snapshot =
        Snapshot { name: "s".parse().expect("a name"), created_millis: 0, locked_until_millis: 0, is_scheduled: false };
    for (method, action, body) in [
        ("DELETE", "", json!({})),
        ("POST", "/lock", json!({ "seconds": 600 })),
        ("POST", "/clone", json!({ "name": "b" })),
        ("POST", "/rollback", json!({})),
    ] {
        let id = ok(&client, "GET /v1/volumes/a/snapshots/s", json!({})).await["id"].clone();
        let pins = host.pin(vec!["a".into()]).await.expect("pinned");
        let delete = SnapshotCommand::Delete { volume: pins[0].volume, name: snapshot.name.clone(), now_millis: 0 };
        let replace = [delete, SnapshotCommand::Name { pins, snapshot: snapshot.clone() }];
        *host.overtaking.lock().expect("locked") = replace.map(Command::Snapshot).into();
        let route = format!("{method} /v1/volumes/a/snapshots/id:{}{action}", id.as_str().expect("an ID"));
        assert_eq!(code(&client, &route, body).await, "not_found", "{route}");
        let view = host.view();
        let all = view.live_volumes().map(|volume| view.snapshots_of(volume.id).map(|(.., it)| it).collect());
        assert_eq!(all.collect::<Vec<Vec<_>>>(), [[&snapshot]], "{route}");
    }
}

#[tokio::test]
async fn a_permanent_deletion_by_id_reaches_the_trash_and_spares_a_namesake() {
    let (_host, client) = cluster().await;
    let delete = format!("DELETE /v1/volumes/id:{}", ok(&client, "POST /v1/volumes", volume("a")).await["id"]);
    ok(&client, &delete, json!({})).await;
    ok(&client, "POST /v1/volumes", volume("a")).await;
    // A deletion of this volume would be refused.
    ok(&client, "POST /v1/snapshots", json!({ "volumes": ["a"] })).await;
    ok(&client, &delete, json!({ "now": true })).await;
    assert_eq!(code(&client, "POST /v1/trash/a/restore", json!({ "name": "b" })).await, "not_found");
}
