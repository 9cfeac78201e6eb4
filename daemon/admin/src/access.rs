//! NBD clients and grants (docs/design/security.md#grants).

use crate::cluster::Cluster;
use crate::handler::{Admin, Answer, Routes, find_volume, found, invalid, revoking};
use crate::pages::Page;
use crate::paths::Path;
use crate::tenants;
use axum::Json;
use axum::extract::Query;
use raft_meta::MetaState;
use raft_meta::options::{Scope, Target};
use xsan_access::copies::Audience;
use xsan_access::{clients, defaults, grants};
use xsan_api::PageQuery;
use xsan_api::op;
use xsan_api::{
    Caller, ClientInfo, ClusterAccess, CreateClient, DefaultAccess, DefaultGrants, Done, Grant, Grantee,
    IssuedCertificate, RotateClient, SetDefaultAccess, VolumeAccess, VolumeOffer,
};
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_clients(), list_clients)
        .serve(op::show_client(), show_client)
        .serve(op::create_client(), create_client)
        .serve(op::delete_client(), delete_client)
        .serve(op::rotate_client(), rotate)
        .serve(op::retire_certificates(), retire)
        .serve(op::revoke_client(), revoke)
        .serve(op::list_access(), list_all)
        .serve(op::set_default_access(), set_default)
        .serve(op::list_grants(), list)
        .serve(op::add_grant(), add)
        .serve(op::remove_grant(), remove)
        .serve(op::reset_grants(), reset)
        .serve(op::offer_volume(), offer)
        .serve(op::withdraw_offer(), withdraw)
        .serve(op::list_default_grants(), list_defaults)
        .serve(op::add_default_grant(), add_default)
        .serve(op::remove_default_grant(), remove_default)
}

async fn list_clients(admin: Admin, caller: Caller, Query(query): Query<PageQuery>) -> Answer<Vec<ClientInfo>> {
    let clients = clients::list(&*admin.current_view().await)?.into_iter().filter(|client| caller.sees(&client.name));
    Ok(Json(Page::selected_by(&query)?.of(clients, |client| &client.name)))
}

async fn show_client(admin: Admin, Path(name): Path<String>) -> Answer<ClientInfo> {
    found(clients::list(&*admin.current_view().await)?.into_iter().find(|client| client.name == name), "client", &name)
}

async fn create_client(admin: Admin, caller: Caller, Json(request): Json<CreateClient>) -> Answer<IssuedCertificate> {
    let cluster = &*admin.cluster;
    tenants::check_name(&cluster.view(), &caller, &request.name, None)?;
    xsan_access::ensure_authority(cluster.daemon()?.serving.member()).await?;
    let (id, now) = (cluster.env().random(), cluster.time().millis);
    let created = admin.transact(|view, changes| {
        tenants::of(view, &caller)?.iter().try_for_each(|tenant| tenant.admit_client(view, changes))?;
        clients::create(view, changes, &request, id, now)
    });
    created.await
}

async fn delete_client(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    revoking(&admin, admin.transact(|view, changes| clients::delete(view, changes, &name).map(|()| Done {}))).await
}

async fn rotate(
    admin: Admin,
    Path(name): Path<String>,
    Json(request): Json<RotateClient>,
) -> Answer<IssuedCertificate> {
    let (key, now) = (&request.public_key, admin.cluster.time().millis);
    admin.transact(|view, changes| clients::rotate(view, changes, &name, key, now)).await
}

async fn retire(admin: Admin, Path(name): Path<String>) -> Answer<ClientInfo> {
    revoking(&admin, admin.transact(|view, changes| clients::revoke(view, changes, &name, 1))).await
}

async fn revoke(admin: Admin, Path(name): Path<String>) -> Answer<ClientInfo> {
    revoking(&admin, admin.transact(|view, changes| clients::revoke(view, changes, &name, 0))).await
}

async fn list_all(admin: Admin, caller: Caller, Query(query): Query<PageQuery>) -> Answer<ClusterAccess> {
    let (view, page) = (admin.current_view().await, Page::selected_by(&query)?);
    let volumes = page.volumes(&view.volume_names, &caller).filter(|(name, _)| page.contains(name));
    Ok(Json(grants::describe_some(&view, volumes.take(page.limit))?))
}

async fn set_default(admin: Admin, Json(request): Json<SetDefaultAccess>) -> Answer<Done> {
    let changed = admin.transact(|view, changes| {
        if request.default == DefaultAccess::Allow && view.has_tenants() {
            return invalid(
                "the default must stay deny while there are tenants, whose clients could open other volumes",
            );
        }
        grants::set_default(view, changes, request.default);
        Ok(Done {})
    });
    revoking(&admin, changed).await
}

async fn list(admin: Admin, Path(name): Path<String>) -> Answer<VolumeAccess> {
    Ok(Json(grants::describe(&*admin.current_view().await, &name)?))
}

/// A tenant knows only its own clients, and no user of the hosts.
fn check_grantee(caller: &Caller, grantee: &Grantee) -> Result<(), ClusterError> {
    match grantee {
        Grantee::Client { name } if !caller.sees(name) => Err(clients::unknown(name)),
        Grantee::Socket { .. } => Ok(xsan_https::guard::refuse_tenant(caller, "create a socket on the hosts")?),
        _ => Ok(()),
    }
}

async fn add(admin: Admin, caller: Caller, Path(name): Path<String>, Json(grant): Json<Grant>) -> Answer<VolumeAccess> {
    check_grantee(&caller, &grant.grantee)?;
    let (mut may_revoke, added) = (grant.read_only, [grant]);
    let outcome = admin.transact(|view, changes| {
        may_revoke |= !grants::describe(view, &name)?.restricted;
        grants::add(view, changes, &name, &added)
    });
    let outcome = outcome.await;
    if may_revoke { revoking(&admin, async { outcome }).await } else { outcome }
}

async fn remove(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(grantee): Json<Grantee>,
) -> Answer<VolumeAccess> {
    let removed = admin.transact(|view, changes| {
        // A tenant may remove any grant of its volume, but must not learn which other clients exist.
        grants::remove(view, changes, &name, &grantee).or_else(|error| check_grantee(&caller, &grantee).and(Err(error)))
    });
    revoking(&admin, removed).await
}

async fn reset(admin: Admin, Path(name): Path<String>) -> Answer<VolumeAccess> {
    revoking(&admin, admin.transact(|view, changes| grants::reset(view, changes, &name))).await
}

async fn offer(admin: Admin, Path(name): Path<String>, Json(offer): Json<VolumeOffer>) -> Answer<Done> {
    let volume = find_volume(&*admin.current_view().await, &name)?.id;
    admin.cluster.daemon()?.offers.make(volume, offer.guest, admin.cluster.env().now());
    Ok(Json(Done {}))
}

async fn withdraw(admin: Admin, Path(name): Path<String>, Json(offer): Json<VolumeOffer>) -> Answer<Done> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    admin.cluster.daemon()?.offers.withdraw(volume, offer.guest);
    Ok(Json(Done {}))
}

fn find_target(view: &MetaState, (scope, name): &(Scope, String)) -> Result<Target, ClusterError> {
    if *scope == Scope::Volume {
        return invalid("only a pool or a policy has default grants");
    }
    crate::options::find_target(view, *scope, name)
}

async fn list_defaults(admin: Admin, Path(path): Path<(Scope, String)>) -> Answer<DefaultGrants> {
    let view = admin.current_view().await;
    Ok(Json(defaults::describe(&view, &find_target(&view, &path)?)?))
}

async fn add_default(
    admin: Admin,
    Path(path): Path<(Scope, String)>,
    Json(grant): Json<Grant>,
) -> Answer<DefaultGrants> {
    let added = admin.transact(|view, changes| {
        defaults::set(view, changes, &find_target(view, &path)?, &grant.grantee, Some(grant.read_only))
    });
    added.await
}

async fn remove_default(
    admin: Admin,
    Path(path): Path<(Scope, String)>,
    Json(grantee): Json<Grantee>,
) -> Answer<DefaultGrants> {
    admin.transact(|view, changes| defaults::set(view, changes, &find_target(view, &path)?, &grantee, None)).await
}

/// Makes `copy` admit nobody whom `origin` does not admit. Call it before `copy` gets any data.
pub(crate) async fn restrict_copy(cluster: &dyn Cluster, origin: VolumeId, copy: VolumeId) -> Result<(), ClusterError> {
    if ![origin, copy].into_iter().any(|volume| grants::has_grants(&cluster.view(), volume)) {
        return Ok(());
    }
    let member = cluster.daemon()?.serving.member();
    member.transact(|view, changes| Audience::of(view, origin).limit(view, changes, copy)).await
}

/// Gives the grants of `old` to the volume that replaces it.
pub(crate) async fn copy_grants(cluster: &dyn Cluster, old: VolumeId, new: VolumeId) -> Result<(), ClusterError> {
    if ![old, new].into_iter().any(|volume| grants::has_grants(&cluster.view(), volume)) {
        return Ok(());
    }
    cluster.daemon()?.serving.member().transact(|view, changes| grants::copy(view, changes, old, new)).await
}
