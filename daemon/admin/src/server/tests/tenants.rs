//! A tenant neither sees nor affects what is not its own.

use super::objects::{call, cluster, code, ok, volume};
use super::*;

/// Returns an admin, and an operator and a viewer of the tenant `acme`. All names of others contain `secret`.
async fn two_tenants() -> (Arc<Host>, [Client; 3]) {
    let (host, admin) = cluster().await;
    let tenant = |name| json!({ "name": name, "quota_bytes": 5 * 4096, "may_purge": true, "adopt": true });
    assert_eq!(code(&admin, "POST /v1/tenants", tenant("acme")).await, "invalid", "volumes are still open");
    let repository = xsan_scheduler::NamedRepository { place: "/nas".into(), key_file: None, identity: "1".into() };
    host.commit(|view, records| {
        records.put(view, None, "secret_a", &repository);
        records.put(view, None, "secret_a", &xsan_access::records::Client { id: 1, certificates: Vec::new() });
        Ok(())
    });
    for (route, body) in [
        ("PATCH /v1/access", json!({ "default": "deny" })),
        ("POST /v1/tenants", tenant("acme")),
        ("POST /v1/tenants", tenant("secret")),
        ("POST /v1/pools", json!({ "name": "secret_a", "scheme": "replica(1)" })),
        ("POST /v1/volumes", volume("secret_a")),
        ("DELETE /v1/volumes/secret_a", json!({})),
        ("POST /v1/volumes", volume("secret_a")),
        ("POST /v1/snapshots", json!({ "volumes": ["secret_a"], "name": "s" })),
        ("POST /v1/volumes/secret_a/snapshots/s/clone", json!({ "name": "acme_a" })),
        ("POST /v1/snapshots", json!({ "volumes": ["acme_a"], "name": "s" })),
        ("POST /v1/volumes/acme_a/snapshots/s/clone", json!({ "name": "acme-secret" })),
        ("POST /v1/volumes/acme-secret/flatten", json!({})),
    ] {
        ok(&admin, route, body).await;
    }
    let client = async |role: &str| {
        let created =
            ok(&admin, "POST /v1/api-tokens", json!({ "name": role, "role": role, "seconds": 600, "tenant": "acme" }))
                .await;
        admin.with_token(created["token"].as_str().expect("a token"))
    };
    let clients = [admin.clone(), client("operator").await, client("viewer").await];
    (host, clients)
}

#[tokio::test]
async fn every_route_hides_the_objects_of_others_from_a_tenant() {
    let (host, [admin, operator, viewer]) = two_tenants().await;
    let (before, job) = (host.view(), ok(&admin, "GET /v1/jobs", json!({})).await[0]["id"].clone());
    for rule in xsan_api::op::ALL {
        let (route, is_open) = (&*format!("{} {}", rule.method, rule.path), rule.is_for_tenants);
        let to = |name: &str| {
            route
                .replace("{name}", name)
                .replace("{snapshot}", "s")
                .replace("{job}", job.as_str().expect("an ID"))
                .replace(['{', '}'], "")
        };
        let body = if route == "DELETE /v1/volumes/{name}/grants" {
            json!({ "kind": "local" })
        } else if route.ends_with("{id}/restore") {
            json!({ "name": "acme_b" })
        } else {
            json!({})
        };
        let own = call(&viewer, &to("acme_a"), body.clone()).await;
        assert_eq!(
            own.as_ref().is_err_and(|it| it.kind == FORBIDDEN),
            !(is_open && route.starts_with("GET")),
            "{route}"
        );
        assert!(route.contains("openapi") || !format!("{own:?}").contains("secret"), "{route}: {own:?}");
        // An object of another tenant, by name or by ID, gets the response of one that does not exist.
        for (other, missing) in [("secret_a", "secret_b"), ("secret", "nobody"), ("id:1", "id:98"), ("id:2", "id:99")] {
            let response = call(&operator, &to(other), body.clone()).await;
            let kind = response.as_ref().err().map_or("", |error| error.kind.as_str());
            assert_eq!(kind == FORBIDDEN, !is_open, "{route}");
            if is_open && route.contains('{') {
                let expected = call(&operator, &to(missing), body.clone()).await;
                assert_eq!(
                    (kind, format!("{response:?}").replace(other, missing)),
                    ("not_found", format!("{expected:?}")),
                    "{route}"
                );
            }
        }
    }
    assert!(host.view() == before);
}

#[tokio::test]
async fn no_field_of_a_request_crosses_the_boundary_of_a_tenant() {
    let (host, [admin, tenant, _]) = two_tenants().await;
    let operator = admin.with_token(&host.token("o", Role::Operator, host.env.wall_millis()).await);
    let (before, clone) = (host.view(), "POST /v1/volumes/acme_a/snapshots/s/clone");
    for (client, route, body, expected) in [
        (&tenant, "POST /v1/volumes", volume("secret_a"), FORBIDDEN),
        (&tenant, "POST /v1/volumes", volume("acme"), FORBIDDEN),
        (&tenant, "POST /v1/volumes", json!({ "name": "acme_b", "size": 1, "pool": "secret_a" }), "not_found"),
        (&tenant, "POST /v1/volumes", json!({ "name": "acme_b", "size": 1, "policy": "gold" }), FORBIDDEN),
        (&tenant, "POST /v1/volumes/acme_a/pool", json!({ "pool": "secret_a" }), "not_found"),
        (&tenant, "PATCH /v1/volumes/acme_a", json!({ "name": "free" }), FORBIDDEN),
        (&tenant, clone, json!({ "name": "free" }), FORBIDDEN),
        (&tenant, "POST /v1/snapshots", json!({ "volumes": ["acme_a", "id:2"] }), "not_found"),
        (&tenant, "POST /v1/clients", json!({ "name": "free", "public_key": "" }), FORBIDDEN),
        (
            &tenant,
            "POST /v1/volumes/acme_a/grants",
            json!({ "grantee": { "kind": "client", "name": "secret_a" } }),
            "not_found",
        ),
        (&tenant, "POST /v1/volumes/acme_a/backups", json!({ "repository": "secret_a" }), "not_found"),
        (&operator, "POST /v1/volumes/secret_a/snapshots/s/clone", json!({ "name": "acme_b" }), FORBIDDEN),
        (&operator, "PATCH /v1/volumes/acme-secret", json!({ "name": "acme_b" }), FORBIDDEN),
        (&operator, "POST /v1/trash/secret_a/restore", json!({ "name": "acme_b" }), FORBIDDEN),
        (
            &admin,
            "POST /v1/api-tokens",
            json!({ "name": "b", "role": "admin", "seconds": 9, "tenant": "acme" }),
            "invalid",
        ),
        (&admin, "PATCH /v1/access", json!({ "default": "allow" }), "invalid"),
        (&admin, "DELETE /v1/tenants/acme", json!({}), "in_use"),
    ] {
        assert_eq!(code(client, route, body.clone()).await, expected, "{route} {body}");
    }
    let refusal = call(&tenant, "DELETE /v1/volumes/acme_a", json!({ "now": true })).await.expect_err("it has a clone");
    assert!(refusal.code == "has_clones" && !format!("{refusal:?}").contains("secret"), "{refusal:?}");
    assert_eq!(ok(&tenant, "GET /v1/trash?name=secret_a", json!({})).await, json!([]));
    assert!(host.view() == before);
}

#[tokio::test]
async fn the_quota_counts_snapshots_clones_and_the_trash() {
    let (_host, [admin, tenant, _]) = two_tenants().await;
    let clone = "POST /v1/volumes/acme_a/snapshots/s/clone";
    for (route, body, is_refused) in [
        (clone, json!({ "name": "acme_b", "size": 4 * 4096 }), true),
        (clone, json!({ "name": "acme_b", "size": 3 * 4096 }), false),
        ("POST /v1/snapshots", json!({ "volumes": ["acme_a"] }), true),
        ("PATCH /v1/volumes/acme_a", json!({ "size": 8192 }), true),
        ("DELETE /v1/volumes/acme_b", json!({}), false),
        ("DELETE /v1/volumes/acme_a/snapshots/s", json!({}), false),
        ("POST /v1/volumes", volume("acme_c"), true),
    ] {
        assert_eq!(code(&tenant, route, body).await, if is_refused { "quota_exceeded" } else { "" }, "{route}");
    }
    let changed = ok(&admin, "PATCH /v1/tenants/acme", json!({ "quota_bytes": 0, "may_purge": false })).await;
    assert_eq!(changed["used_bytes"], 5 * 4096);
    assert_eq!(code(&tenant, "DELETE /v1/volumes/acme_b", json!({ "now": true })).await, FORBIDDEN);
    ok(&tenant, "POST /v1/trash/acme_b/restore", json!({})).await;
}

#[tokio::test]
async fn a_new_size_counts_until_its_request_is_known_to_have_failed() {
    let (host, [admin, ..]) = two_tenants().await;
    let caller = Caller { tenant: Some("acme".into()), ..Caller::local(None) };
    let id = host.view().volume_named("acme_a").expect("a volume").id;
    let used = async || ok(&admin, "GET /v1/tenants/acme", json!({})).await["used_bytes"].clone();
    for (error, blocks) in [(ClusterError::Invalid(String::new()), 2), (MetaError::NoAnswer.into(), 4)] {
        let resize = async {
            assert_eq!(used().await, 4 * 4096);
            Err::<(), _>(error)
        };
        crate::provision::with_reserved_size(&*host, &caller, id, 3 * 4096, resize).await.expect_err("it fails");
        assert_eq!(used().await, blocks * 4096);
    }
}

#[tokio::test]
async fn a_tenant_cannot_reserve_space_beyond_its_quota() {
    // Three of its five blocks are left.
    let (_host, [_, operator, _]) = two_tenants().await;
    let request = json!({ "name": "acme_b", "size": 4096, "space_reservation_percent": 400 });
    assert_eq!(code(&operator, "POST /v1/volumes", request).await, "quota_exceeded");
    ok(&operator, "POST /v1/volumes", volume("acme_b")).await;
}
