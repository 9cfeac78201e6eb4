//! API tokens (RFC 0058).

use crate::handler::{Admin, Answer, Refusal, Routes, done, invalid};
use axum::Json;
use axum::extract::Path;
use xsan_api::{ApiTokenInfo, Caller, ClusterCa, CreateApiToken, CreatedApiToken, Done, Role};
use xsan_cluster::Member;
use xsan_https::tokens;

pub(super) fn routes() -> Routes {
    Routes::new()
        .get("/v1/whoami", Role::Viewer, "Show the caller's name and role", whoami)
        .get("/v1/ca", Role::Viewer, "Show the certificate of the cluster's CA", ca)
        .get("/v1/api-tokens", Role::Admin, "List API tokens", list)
        .post("/v1/api-tokens", Role::Admin, "Create an API token", create)
        .delete("/v1/api-tokens/{name}", Role::Admin, "Revoke an API token", revoke)
}

fn member(admin: &Admin) -> Result<&Member, Refusal> {
    admin.cluster.serving().map_or_else(|| invalid("this process has no metadata"), |serving| Ok(serving.member()))
}

async fn whoami(caller: Caller) -> Answer<Caller> {
    Ok(Json(caller))
}

async fn ca(admin: Admin) -> Answer<ClusterCa> {
    match &admin.cluster.view().hosts.authority {
        Some(authority) => Ok(Json(ClusterCa { certificate: authority.certificate.clone() })),
        None => invalid("this process has no CA; it requires a cluster of hosts or `xsan dev --processes`"),
    }
}

async fn list(admin: Admin) -> Answer<Vec<ApiTokenInfo>> {
    admin.cluster.catch_up().await;
    Ok(Json(tokens::list(&admin.cluster.view(), admin.cluster.time().latest_millis)?))
}

async fn create(admin: Admin, caller: Caller, Json(request): Json<CreateApiToken>) -> Answer<CreatedApiToken> {
    let now_millis = admin.cluster.time().millis;
    let created =
        member(&admin)?.transact(|view, changes| tokens::create(view, changes, &request, &caller, now_millis));
    Ok(Json(created.await?))
}

async fn revoke(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let revoked = member(&admin)?.transact(|view, changes| tokens::revoke(view, changes, &name));
    done(revoked.await)
}
