//! NBD clients and grants (RFC 0057).

use crate::cluster::Cluster;
use crate::handler::{Admin, Answer, Routes, done, invalid};
use axum::Json;
use axum::extract::Path;
use raft_meta::{MetaState, Transaction};
use xsan_access::{clients, grants};
use xsan_api::{
    ClientInfo, ClusterAccess, CreateClient, Done, Grant, Grantee, IssuedCertificate, Problem, Role, RotateClient,
    SetDefaultAccess, VolumeAccess,
};
use xsan_cluster::{ClusterError, Facts, Member};
use xsan_types::VolumeId;

pub(super) fn routes() -> Routes {
    Routes::new()
        .get("/v1/clients", Role::Admin, "List NBD clients", list_clients)
        .post("/v1/clients", Role::Admin, "Create an NBD client", create_client)
        .delete("/v1/clients/{name}", Role::Admin, "Delete an NBD client and its grants", delete_client)
        .post("/v1/clients/{name}/rotate", Role::Admin, "Issue another certificate for a client", rotate)
        .post("/v1/clients/{name}/retire", Role::Admin, "Revoke all but the newest certificate of a client", retire)
        .post("/v1/clients/{name}/revoke", Role::Admin, "Revoke all certificates of a client", revoke)
        .get("/v1/access", Role::Admin, "List the grants of all volumes", list_all)
        .patch("/v1/access", Role::Admin, "Set the access to volumes without grants", set_default)
        // Operators need them for the definition of a guest's disk.
        .get("/v1/volumes/{name}/grants", Role::Operator, "List the grants of a volume", list)
        .post("/v1/volumes/{name}/grants", Role::Admin, "Add or change a grant", add)
        .delete("/v1/volumes/{name}/grants", Role::Admin, "Remove a grant", remove)
        .post("/v1/volumes/{name}/grants/reset", Role::Admin, "Return a volume to the default access", reset)
}

fn member(cluster: &dyn Cluster) -> Result<&Member, ClusterError> {
    cluster.serving().map_or_else(|| invalid("this process does not serve volumes"), |serving| Ok(serving.member()))
}

async fn transact<T: Send>(
    cluster: &dyn Cluster,
    decide: impl FnMut(&MetaState, &mut Transaction) -> Result<T, ClusterError> + Send,
) -> Result<T, ClusterError> {
    member(cluster)?.transact(decide).await
}

async fn list_clients(admin: Admin) -> Answer<Vec<ClientInfo>> {
    admin.cluster.catch_up().await;
    Ok(Json(clients::list(&admin.cluster.view())?))
}

async fn create_client(admin: Admin, Json(request): Json<CreateClient>) -> Answer<IssuedCertificate> {
    let cluster = &*admin.cluster;
    xsan_access::ensure_authority(member(cluster)?).await?;
    let (id, now) = (cluster.env().random(), cluster.time().millis);
    Ok(Json(transact(cluster, |view, changes| clients::create(view, changes, &request, id, now)).await?))
}

async fn delete_client(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    done(transact(&*admin.cluster, |view, changes| clients::delete(view, changes, &name)).await)
}

async fn rotate(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<RotateClient>,
) -> Answer<IssuedCertificate> {
    let (key, now) = (&request.public_key, admin.cluster.time().millis);
    Ok(Json(transact(&*admin.cluster, |view, changes| clients::rotate(view, changes, &name, key, now)).await?))
}

async fn retire(admin: Admin, Path(name): Path<String>) -> Answer<ClientInfo> {
    Ok(Json(transact(&*admin.cluster, |view, changes| clients::revoke(view, changes, &name, 1)).await?))
}

async fn revoke(admin: Admin, Path(name): Path<String>) -> Answer<ClientInfo> {
    Ok(Json(transact(&*admin.cluster, |view, changes| clients::revoke(view, changes, &name, 0)).await?))
}

async fn list_all(admin: Admin) -> Answer<ClusterAccess> {
    admin.cluster.catch_up().await;
    Ok(Json(grants::describe_all(&admin.cluster.view())?))
}

async fn set_default(admin: Admin, Json(request): Json<SetDefaultAccess>) -> Answer<Done> {
    let changed = transact(&*admin.cluster, |view, changes| {
        grants::set_default(view, changes, request.default);
        Ok(())
    });
    done(changed.await)
}

async fn list(admin: Admin, Path(name): Path<String>) -> Answer<VolumeAccess> {
    admin.cluster.catch_up().await;
    Ok(Json(grants::describe(&admin.cluster.view(), &name)?))
}

async fn add(admin: Admin, Path(name): Path<String>, Json(grant): Json<Grant>) -> Answer<VolumeAccess> {
    Ok(Json(transact(&*admin.cluster, |view, changes| grants::add(view, changes, &name, &grant)).await?))
}

async fn remove(admin: Admin, Path(name): Path<String>, Json(grantee): Json<Grantee>) -> Answer<VolumeAccess> {
    Ok(Json(transact(&*admin.cluster, |view, changes| grants::remove(view, changes, &name, &grantee)).await?))
}

async fn reset(admin: Admin, Path(name): Path<String>) -> Answer<VolumeAccess> {
    Ok(Json(transact(&*admin.cluster, |view, changes| grants::reset(view, changes, &name)).await?))
}

/// Restricts the volume `copy` if `origin` has grants. Call it before `copy` gets any data.
pub(crate) async fn restrict_copy(cluster: &dyn Cluster, origin: VolumeId, copy: &str) -> Result<(), ClusterError> {
    if !grants::has_grants(&cluster.view(), origin) {
        return Ok(());
    }
    transact(cluster, |view, changes| grants::restrict_copy(view, changes, copy)).await
}

/// Gives the grants of `old` to the volume that replaces it.
pub(crate) async fn copy_grants(cluster: &dyn Cluster, old: VolumeId, new: VolumeId) -> Result<(), ClusterError> {
    if ![old, new].into_iter().any(|volume| grants::has_grants(&cluster.view(), volume)) {
        return Ok(());
    }
    transact(cluster, |view, changes| grants::copy(view, changes, old, new)).await
}

/// The notices of health. `own_uris` are the NBD listeners of this process, which in `xsan dev` belong to no node.
pub(crate) fn notices(facts: &Facts, own_uris: &[String]) -> Vec<Problem> {
    let listening = facts.nodes.iter().filter(|node| node.told().is_some_and(|report| report.nbd_tcp.is_some()));
    let mut listeners: Vec<&str> = listening.filter_map(|node| Some(facts.view.node(node.id)?.name.as_str())).collect();
    if listeners.is_empty() && own_uris.iter().any(|uri| uri.starts_with("nbd://")) {
        listeners.push("this host");
    }
    xsan_access::health::notices(&facts.view, &listeners)
}
