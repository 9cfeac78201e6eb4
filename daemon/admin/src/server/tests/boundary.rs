//! No request gives the client of a tenant a volume of another, and no tenant fills the metadata.

use super::objects::{call, cluster, code, ok, volume};
use super::*;
use xsan_access::records::{Client as NbdClient, Grant, Grantee, Grants};
use xsan_types::Random;

const TENANTS: [&str; 2] = ["acme", "beta"];

/// An admin, and an operator of each tenant. Each tenant has the client `NAME_hv`, whose ID is its index.
async fn provider() -> (Arc<Host>, [Client; 3]) {
    let (host, admin) = cluster().await;
    ok(&admin, "PATCH /v1/access", json!({ "default": "deny" })).await;
    ok(&admin, "POST /v1/policies", json!({ "name": "gold" })).await;
    let mut clients = vec![admin.clone()];
    for (id, name) in (0..).zip(TENANTS) {
        let client = NbdClient { id, certificates: Vec::new() };
        host.commit(|view, records| {
            records.put(view, None, &format!("{name}_hv"), &client);
            Ok(())
        });
        let tenant =
            json!({ "name": name, "quota_bytes": 1 << 30, "may_purge": true, "adopt": true, "max_volumes": 8 });
        ok(&admin, "POST /v1/tenants", tenant).await;
        let token = json!({ "name": name, "role": "operator", "seconds": 600, "tenant": name });
        clients
            .push(admin.with_token(ok(&admin, "POST /v1/api-tokens", token).await["token"].as_str().expect("a token")));
    }
    (host, clients.try_into().unwrap_or_else(|_| unreachable!()))
}

fn grant(client: &str) -> Value {
    json!({ "grantee": { "kind": "client", "name": client } })
}

/// The volumes that a tenant's client can open although they are not the tenant's: the volume, its owner and the client.
fn crossings(view: &MetaState) -> BTreeSet<(u64, String, u64)> {
    let of_volume = |(name, id): (&raft_meta::Name, &xsan_types::VolumeId)| {
        let Grants(grants) = view.record(Some(*id), "").expect("a record").unwrap_or_default();
        let owner = name.as_str()[..4].to_owned();
        let crossing = |grant: Grant| match grant.grantee {
            Grantee::Client(client) if TENANTS[client as usize] != owner => Some((id.0, owner.clone(), client)),
            _ => None,
        };
        Vec::from_iter(grants.into_iter().filter_map(crossing))
    };
    view.volume_names.iter().flat_map(of_volume).collect()
}

#[tokio::test]
async fn no_tenant_reaches_the_volume_of_another_without_an_admins_grant_for_that_volume() {
    let mut done = BTreeSet::new();
    for seed in 0..12 {
        let ((host, callers), mut random, mut explicit) = (provider().await, Random::new(seed), BTreeSet::new());
        for _ in 0..250 {
            let caller = random.below(4).saturating_sub(1) as usize;
            let mut name = || {
                let owner = if caller > 0 && random.below(5) > 0 { caller - 1 } else { random.below(3) as usize };
                format!("{}_{}", ["acme", "beta", "host"][owner], random.below(3))
            };
            let (one, other, client) = (name(), name(), random.below(2));
            let grant = grant(&format!("{}_hv", TENANTS[client as usize]));
            let requests = [
                ("POST /v1/volumes".to_owned(), volume(&one)),
                ("POST /v1/volumes".to_owned(), json!({ "name": one, "size": 4096, "policy": "gold" })),
                (format!("POST /v1/volumes/{one}/grants"), grant.clone()),
                (format!("DELETE /v1/volumes/{one}/grants"), grant["grantee"].clone()),
                ("POST /v1/default-grants/pool/p".to_owned(), grant.clone()),
                ("POST /v1/default-grants/policy/gold".to_owned(), grant.clone()),
                ("POST /v1/snapshots".to_owned(), json!({ "volumes": [one], "name": "s" })),
                (format!("POST /v1/volumes/{one}/snapshots/s/clone"), json!({ "name": other })),
                (format!("PATCH /v1/volumes/{one}"), json!({ "name": other })),
                (format!("DELETE /v1/volumes/{one}"), json!({ "with_snapshots": true })),
                (format!("POST /v1/trash/{one}/restore"), json!({ "name": other })),
            ];
            let kind = random.below(requests.len() as u64) as usize;
            let (route, body) = requests[kind].clone();
            if call(&callers[caller], &route, body).await.is_err() {
                continue;
            }
            done.insert(kind);
            let is_own = |name: &str| caller == 0 || name.starts_with(TENANTS[caller - 1]);
            assert!(is_own(&one) && (![7, 8, 10].contains(&kind) || is_own(&other)), "seed {seed}: {route}");
            if let Some(volume) = host.view().volume_named(&one).filter(|_| kind == 2 && caller == 0) {
                explicit.insert((volume.id.0, one[..4].to_owned(), client));
            }
            assert!(crossings(&host.view()).is_subset(&explicit), "seed {seed}: {route} to {other}");
            assert!(xsan_access::health::warnings(&host.view(), []).is_empty(), "seed {seed}: {route}");
        }
    }
    assert_eq!(done.len(), 11, "every kind of request has succeeded");
}

#[tokio::test]
async fn a_grant_across_tenants_that_already_exists_is_reported_until_it_is_confirmed() {
    let (host, [admin, _, beta]) = provider().await;
    ok(&beta, "POST /v1/volumes", volume("beta_db")).await;
    let id = host.view().volume_named("beta_db").map(|volume| volume.id);
    let grants = Grants(vec![Grant { grantee: Grantee::Client(0), read_only: false }]);
    host.commit(|view, records| {
        records.put(view, id, "", &grants);
        Ok(())
    });
    ok(&beta, "POST /v1/volumes/beta_db/grants", grant("beta_hv")).await;
    let problems = async || ok(&admin, "GET /v1/status", json!({})).await["problems"].to_string();
    assert!(problems().await.contains("xsan grant remove beta_db --client acme_hv"));
    ok(&admin, "POST /v1/volumes/beta_db/grants", grant("acme_hv")).await;
    assert!(!problems().await.contains("GRANT_CROSSES_TENANTS"));
}

#[tokio::test]
async fn a_tenant_has_a_share_of_the_metadata_and_can_always_shrink_it() {
    let (_host, [_, acme, beta]) = provider().await;
    ok(&acme, "POST /v1/volumes", volume("acme_db")).await;
    let labels: Value = (0..15).map(|key| (key.to_string(), Value::from("x".repeat(256)))).collect();
    let snapshot =
        |volume: &str, number: u32| json!({ "volumes": [volume], "name": format!("s{number}"), "labels": labels });
    let mut count = 0;
    while code(&acme, "POST /v1/snapshots", snapshot("acme_db", count)).await.is_empty() {
        count += 1;
        assert!(count < 100, "256 KiB hold about 67 of them");
    }
    assert_eq!(
        (count, code(&acme, "POST /v1/snapshots", snapshot("acme_db", count)).await),
        (67, "quota_exceeded".into())
    );
    ok(&acme, "DELETE /v1/volumes/acme_db/snapshots/s0", json!({})).await;
    ok(&beta, "POST /v1/volumes", volume("beta_db")).await;
    ok(&beta, "POST /v1/snapshots", snapshot("beta_db", 0)).await;
}
