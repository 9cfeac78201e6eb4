//! A request means what it says, or is refused.

use super::*;

async fn admin_client() -> Client {
    let (host, anonymous) = Host::start();
    anonymous.with_token(&host.token("a", Role::Admin, host.env.wall_millis()).await)
}

/// The message, if the request is refused for its form.
async fn refusal(client: &Client, route: &str, body: &Value) -> Option<String> {
    let (method, path) = route.split_once(' ').expect("a route");
    match client.send(method, &path.replace(['{', '}'], ""), body.to_string().into()).await {
        Err(ClientError::Refused(error)) if error.next_step.as_ref().is_some_and(|next| next.contains("openapi")) => {
            assert_eq!(error.kind, "invalid", "{route}");
            Some(error.message)
        }
        _ => None,
    }
}

#[tokio::test]
async fn every_route_refuses_unknown_fields_and_arrays() {
    let client = admin_client().await;
    let names = |message: Option<String>, word| message.is_some_and(|message| message.contains(word));
    for (_, route) in expected() {
        let route = route.as_str();
        assert!(names(refusal(&client, &format!("{route}?typo=1"), &json!({})).await, "`typo`"), "{route}");
        if route.starts_with("GET") {
            continue;
        }
        assert!(names(refusal(&client, route, &json!([])).await, "array"), "{route}");
        // The handler of the options knows their names.
        if !route.contains("/options/") {
            let body = json!({ "typo": true, "kind": "local" });
            let message = refusal(&client, route, &body).await;
            assert!(names(message, "unknown field"), "{route}");
        }
    }
}

#[tokio::test]
async fn a_refusal_names_the_field_at_any_depth() {
    let client = admin_client().await;
    let grants = "POST /v1/volumes/a/grants";
    let requests = [
        (grants, json!({ "grantee": { "kind": "local" }, "readonly": true }), "`readonly`"),
        (grants, json!({ "grantee": { "kind": "local", "read_only": true } }), "`grantee.read_only`"),
        (grants, json!({ "grantee": { "kind": "client", "name": "c", "user": "u" } }), "`grantee.user`"),
        (grants, json!({ "grantee": { "kind": "nobody" } }), "`grantee.kind`"),
        (grants, json!({ "grantee": ["client", "c"] }), "`grantee`"),
        ("POST /v1/policies", json!({ "name": "p", "encrypted": true }), "`encrypted`"),
        ("POST /v1/volumes", json!({ "name": "a", "size": 1, "incomplete": [1, "import"] }), "`incomplete`"),
        ("POST /v1/volumes", json!({ "name": "a", "size": 1, "address": { "ip": "x" } }), "`address.ip`"),
        ("POST /v1/volumes", json!({ "name": "a", "size": "1 GiB" }), "size"),
        ("POST /v1/api-tokens", json!({ "name": "b", "role": { "admin": null }, "seconds": 1 }), "`role`"),
        ("POST /v1/volumes/a/quota", json!({ "$serde_json::private::RawValue": "{}" }), "RawValue"),
    ];
    for (route, body, field) in requests {
        let message = refusal(&client, route, &body).await;
        assert!(message.as_ref().is_some_and(|message| message.contains(field)), "{body}: {message:?}");
    }
}

#[tokio::test]
async fn a_refusal_names_the_field_that_is_missing_or_has_a_wrong_value() {
    let (client, grants) = (admin_client().await, "POST /v1/volumes/a/grants");
    for (route, body, field) in [
        (grants, json!({ "grantee": "local" }), "grantee: "),
        (grants, json!({ "grantee": { "kind": "client" } }), "grantee: missing field `name`"),
        (grants, json!({ "grantee": { "kind": "local" }, "read_only": 1 }), "read_only: "),
        ("POST /v1/snapshots", json!({ "volumes": ["a", 7] }), "volumes[1]: "),
        ("POST /v1/volumes/a/schedule", json!({ "keep": 1_u64 << 32 }), "keep: "),
        ("GET /v1/jobs?limit=5&prefix=1&state=done", json!({}), "state: "),
        ("GET /v1/jobs?limit=-1", json!({}), "limit: "),
    ] {
        let message = refusal(&client, route, &body).await.unwrap_or_default();
        assert!(message.contains(field), "{route} {body}: {message}");
    }
}

/// One request of each kind that has more than plain values, with all fields that any release sends.
#[tokio::test]
async fn the_requests_of_earlier_releases_are_accepted() {
    let client = admin_client().await;
    let mark = json!({ "token": 1, "operation": "import", "replaces": null });
    let volume = json!({
        "name": "a", "size": 1, "pool": null, "ack": null, "shared": false, "quota_bytes": null, "policy": null,
        "address": { "address": null, "interface": null }, "incomplete": mark,
    });
    let policy = json!({
        "name": "p", "min_iops": null, "max_iops": 1, "max_bandwidth": null, "burst_seconds": null, "pool": null,
        "ack": null, "compress": null, "encrypt": null,
    });
    let requests = [
        ("POST /v1/volumes", volume),
        ("POST /v1/policies", policy),
        ("POST /v1/snapshots", json!({ "volumes": ["a"], "name": null, "lock_seconds": 0 })),
        ("POST /v1/volumes/a/grants", json!({ "grantee": { "kind": "socket", "user": "u" }, "read_only": false })),
        ("DELETE /v1/volumes/a/grants", json!({ "kind": "network", "network": "10.0.0.0/8" })),
        ("PATCH /v1/options/volume/a", json!({ "quota": "1GiB", "shared": null })),
        ("DELETE /v1/volumes/a/suspect?accept_data_loss=true", json!({})),
        ("POST /v1/volumes/a/attach", json!({})),
        ("GET /v1/events?after=0&wait=0", json!({})),
        ("GET /v1/events/history?", json!({})),
    ];
    for (route, body) in requests {
        assert_eq!(refusal(&client, route, &body).await, None, "{route}");
    }
}

#[test]
fn the_openapi_document_closes_requests_and_leaves_responses_open() {
    let document = openapi();
    let is_closed = |name: &str| document["components"]["schemas"][name]["additionalProperties"] == false;
    assert!(["CreateVolume", "CreatePolicy", "SetAddress", "GrantRequest"].into_iter().all(is_closed));
    assert!(!["Grant", "ClusterStatus"].into_iter().any(is_closed));
    let body = &document["paths"]["/v1/volumes/{name}/grants"]["post"]["requestBody"]["content"]["application/json"];
    assert_eq!(body["schema"]["$ref"], "#/components/schemas/GrantRequest");
}
