//! API tokens (docs/design/security.md#remote-administration).

use crate::commit::transact_secret;
use crate::handler::{Admin, Answer, Routes, found, invalid};
use crate::pages::Page;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use xsan_api::PageQuery;
use xsan_api::op;
use xsan_api::text::in_words;
use xsan_api::{ApiTokenInfo, Caller, ClusterCa, CreateApiToken, CreatedApiToken, Done};
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::{ClusterError, refused};
use xsan_https::{tls, tokens};
use xsan_types::ErrorKind;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::whoami(), whoami)
        .serve(op::show_ca(), ca)
        .serve(op::list_api_tokens(), list)
        .serve(op::show_api_token(), show)
        .serve(op::log_in(), whoami)
        .serve(op::create_api_token(), create)
        .serve(op::revoke_api_token(), revoke)
}

async fn whoami(caller: Caller) -> Answer<Caller> {
    Ok(Json(caller))
}

async fn ca(admin: Admin) -> Answer<ClusterCa> {
    let facts = admin.cluster.facts().await;
    let Some(authority) = &facts.view.hosts.authority else {
        return invalid("this process has no CA; it requires a cluster of hosts or `xsan dev --processes`");
    };
    let configured = facts.reports().filter_map(|report| report.start.as_ref()).flat_map(|start| &start.https_names);
    // Hosts that do not respond have at least these.
    let known = facts
        .view
        .hosts
        .nodes
        .iter()
        .filter_map(|(id, record)| Some(tls::default_names(&record.address, facts.view.node(*id)?.host.as_str())));
    let (names, serial) = (known.flatten().chain(configured.cloned()), admin.cluster.env().random());
    let certificate = tls::constrained_authority(facts.view.cluster, &authority.key, names, serial)?;
    Ok(Json(ClusterCa { certificate, for_any_name: Some(authority.certificate.clone()) }))
}

async fn all(admin: &Admin) -> Result<Vec<ApiTokenInfo>, ClusterError> {
    tokens::list(&*admin.current_view().await, admin.cluster.time().latest_millis)
}

async fn list(admin: Admin, Query(query): Query<PageQuery>) -> Answer<Vec<ApiTokenInfo>> {
    Ok(Json(Page::selected_by(&query)?.of(all(&admin).await?, |token| &token.name)))
}

async fn show(admin: Admin, Path(name): Path<String>) -> Answer<ApiTokenInfo> {
    found(all(&admin).await?.into_iter().find(|token| token.name == name), "api-token", &name)
}

/// A token starts by the earlier of two clocks and expires by the later one, so that neither can prolong it.
fn check_lifetime(time: &ClusterTime, seconds: u64) -> Result<(), ClusterError> {
    let spread = (time.latest_millis - time.millis) / 1000;
    // A lifetime of 0 has its own message.
    if !(1..=spread).contains(&seconds) {
        return Ok(());
    }
    Err(refused(
        ErrorKind::Unavailable,
        format!("the API token would expire at once, because the hosts' clocks differ by {}", in_words(spread)),
        "correct the clocks that `xsan health` reports, and try again",
    ))
}

async fn create(admin: Admin, caller: Caller, Json(request): Json<CreateApiToken>) -> Answer<CreatedApiToken> {
    let time = admin.cluster.time();
    check_lifetime(&time, request.seconds)?;
    let created = transact_secret(&*admin.cluster, |view, changes| {
        if let Some(tenant) = &request.tenant {
            xsan_access::tenants::find(view, tenant)?.touch(view, changes);
        }
        tokens::create(view, changes, &request, &caller, time.millis)
    });
    Ok(Json(created.await?))
}

async fn revoke(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    admin.transact(|view, changes| tokens::revoke(view, changes, &name).map(|()| Done {})).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_token_is_issued_that_has_already_expired() {
        let time = ClusterTime::of_clocks(0, vec![3_600_000]);
        assert!(check_lifetime(&time, 3600).is_err());
        assert!(check_lifetime(&time, 3601).is_ok());
        assert!(check_lifetime(&ClusterTime::of_clocks(0, vec![3_600_000; 2]), 1).is_ok());
    }
}
