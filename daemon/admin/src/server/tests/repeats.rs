//! A request with an idempotency key has one effect.

use super::objects::{call, cluster, code, ok, volume};
use super::*;
use crate::commit;
use raft_meta::receipts::{NewReceipt, Receipt, StoredResponse};

#[tokio::test]
async fn a_request_whose_host_fails_after_the_commit_is_not_executed_again() {
    let (host, admin) = cluster().await;
    let requests = [
        ("POST /v1/pools", json!({ "name": "q", "scheme": "replica(1)" }), "name"),
        ("POST /v1/policies", json!({ "name": "gold", "max_iops": 1000 }), "name"),
        ("POST /v1/volumes", json!({ "name": "a", "size": 1, "shared": true, "labels": { "a": "b" } }), "id"),
        ("POST /v1/snapshots", json!({ "volumes": ["a"] }), "snapshots"),
        ("POST /v1/snapshots", json!({ "volumes": ["a"], "name": "s" }), "snapshots"),
        ("POST /v1/volumes/a/snapshots/s/clone", json!({ "name": "b", "pool": "q", "policy": "gold" }), "id"),
        ("POST /v1/volumes/b/flatten", json!({}), "job"),
        ("POST /v1/volumes/a/pool", json!({ "pool": "q" }), "job"),
        ("DELETE /v1/volumes/a/snapshots/s", json!({}), ""),
        ("POST /v1/volumes/b/grants", json!({ "grantee": { "kind": "local" } }), "grants"),
        ("DELETE /v1/volumes/b/grants", json!({ "kind": "local" }), "grants"),
        ("PATCH /v1/volumes/b", json!({ "name": "c" }), ""),
        ("DELETE /v1/volumes/c", json!({}), "kept_seconds"),
        ("POST /v1/trash/c/restore", json!({}), "name"),
    ];
    for (key, (route, body, field)) in requests.into_iter().enumerate() {
        let (client, before) = (admin.with_idempotency_key(&key.to_string()), host.view());
        *host.fails_after_commit.lock().expect("locked") = true;
        assert!(call(&client, route, body.clone()).await.expect_err("no quorum").retry, "{route}");
        (*host.fails_after_commit.lock().expect("locked"), *host.proposals.lock().expect("locked")) = (false, 100);
        host.catch_up().await;
        let (after, response) = (host.view(), ok(&client, route, body).await);
        assert!(before != after && host.view() == after, "{route}");
        assert!(field.is_empty() || !response[field].is_null(), "{route}: {response}");
    }
}

#[tokio::test]
async fn a_key_belongs_to_one_request_of_one_token_and_stores_no_secret() {
    let (host, admin) = cluster().await;
    let keyed = admin.with_idempotency_key("k");
    assert_eq!(code(&keyed, "POST /v1/volumes", volume("-")).await, "invalid");
    ok(&keyed, "POST /v1/volumes", volume("a")).await;
    assert_eq!(code(&keyed, "POST /v1/volumes", volume("b")).await, "key_reused");
    let other = keyed.with_token(&host.token("other", Role::Admin, host.env.wall_millis()).await);
    let request = json!({ "name": "t", "role": "viewer", "seconds": 60 });
    ok(&other, "POST /v1/api-tokens", request.clone()).await;
    assert_eq!(code(&other, "POST /v1/api-tokens", request).await, "response_withheld");

    let expired = |hours: u64| crate::idempotency::expired(&host.view(), host.env.wall_millis() + hours * 3_600_000);
    assert!(expired(23).is_empty());
    host.propose(expired(25).into()).await.expect("deleted");
    ok(&keyed, "POST /v1/volumes", volume("b")).await;
}

#[tokio::test]
async fn a_request_cannot_be_guessed_from_its_receipt_without_the_key_of_the_ca() {
    let mut digests = BTreeSet::new();
    for key in ["one", "other"] {
        let (host, admin) = cluster().await;
        let [before, after] = ["before", "after"].map(|name| admin.with_idempotency_key(name));
        ok(&before, "POST /v1/volumes", volume("a")).await;
        let authority = raft_meta::Authority { certificate: "public".into(), key: key.into() };
        host.propose(Command::SetAuthority(authority)).await.expect("set");
        ok(&after, "POST /v1/volumes", volume("b")).await;
        for (client, name) in [(&before, "a"), (&after, "b")] {
            ok(client, "POST /v1/volumes", volume(name)).await;
        }
        digests.extend(host.view().records::<Receipt>(None).map(|(_, receipt)| receipt.expect("valid").digest));
    }
    assert_eq!(digests.len(), 3, "only the digests without a key are the same in both clusters");
}

#[tokio::test]
async fn a_destructive_request_is_not_executed_again_while_its_first_host_may_run_it() {
    let (host, admin) = cluster().await;
    ok(&admin, "POST /v1/volumes", json!({ "name": "a", "size": 8192 })).await;
    ok(&admin, "POST /v1/snapshots", json!({ "volumes": ["a"], "name": "s" })).await;
    for (key, route, body) in [
        ("1", "POST /v1/volumes/a/snapshots/s/rollback", json!({})),
        ("2", "PATCH /v1/volumes/a", json!({ "size": 4096, "shrink": true })),
        ("3", "DELETE /v1/volumes/a", json!({ "now": true, "with_snapshots": true })),
    ] {
        let client = admin.with_idempotency_key(key);
        *host.fails_after_commit.lock().expect("locked") = true;
        call(&client, route, body.clone()).await.expect_err("no quorum");
        (*host.fails_after_commit.lock().expect("locked"), *host.proposals.lock().expect("locked")) = (false, 100);
        assert_eq!(code(&client, route, body).await, "in_progress", "{route}");
    }
}

fn receipt(key: &str) -> NewReceipt {
    let (caller, key) = ("token a".to_owned(), key.to_owned());
    NewReceipt { caller, key, digest: [0; 16], at_millis: 0, response: StoredResponse::Pending }
}

#[tokio::test]
async fn a_delayed_execution_sets_nothing_after_its_repetition() {
    let (host, admin) = cluster().await;
    ok(&admin.with_idempotency_key("first"), "POST /v1/volumes", volume("a")).await;
    for (key, route, body) in [
        ("1", "POST /v1/volumes/a/shared", json!({ "shared": true })),
        ("2", "PATCH /v1/options/volume/a", json!({ "quota": 1 << 30 })),
    ] {
        let (mut repetition, mut expected) = (raft_meta::Batch::default(), MetaState::clone(&host.view()));
        repetition.receipt = Some(receipt(key));
        expected.apply(&repetition.clone().into()).expect("applied");
        host.overtaking.lock().expect("locked").push(repetition.into());
        // The digest of that receipt is made up.
        assert_eq!(code(&admin.with_idempotency_key(key), route, body).await, "key_reused");
        assert!(*host.view() == expected, "{route}");
    }
}

#[tokio::test]
async fn a_renewal_keeps_a_request_in_progress() {
    let (host, _) = cluster().await;
    let request = async {
        commit::begin(&*host).await.expect("begun");
        assert!(commit::renew(&*host).await);
    };
    commit::Conditions::new(None, Some(receipt("k")), None).apply_to(request).await;
    let stored = host.view().record::<Receipt>(None, &receipt("k").name()).expect("decoded");
    assert!(stored.is_some_and(|it| it.at_millis > 0 && it.response == StoredResponse::Pending));
}

#[tokio::test]
async fn a_change_whose_receipt_cannot_be_stored_must_be_repeated() {
    let (host, admin) = cluster().await;
    ok(&admin.with_idempotency_key("first"), "POST /v1/volumes", volume("a")).await;
    let (client, before) = (admin.with_idempotency_key("k"), host.view());
    let (route, body) = ("PATCH /v1/options/volume/a", json!({ "quota": 1 << 30 }));
    *host.proposals.lock().expect("locked") = 1;
    assert!(call(&client, route, body.clone()).await.expect_err("no receipt").retry);
    assert!(host.view() != before, "the option was set");
    *host.proposals.lock().expect("locked") = 100;
    ok(&client, route, body).await;
}
