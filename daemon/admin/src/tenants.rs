//! Tenants, and the checks that keep them apart (docs/design/security.md#tenants). `paths` checks the names in paths, and `commit` the quota.

use crate::handler::{Admin, Answer, Routes, find_policy, find_pool, invalid};
use crate::pages::Page;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use raft_meta::{MetaState, Transaction};
use xsan_access::tenants::{self, Tenant};
use xsan_api::PageQuery;
use xsan_api::op;
use xsan_api::{ApiError, Caller, CreateTenant, Done, ErrorCode, FORBIDDEN, Role, TenantInfo, TenantSettings};
use xsan_cluster::ClusterError;
use xsan_https::{guard, tokens};
use xsan_scheduler::NamedRepository;
use xsan_types::{ErrorKind, PoolId};

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_tenants(), list)
        .serve(op::show_tenant(), show)
        .serve(op::create_tenant(), create)
        .serve(op::change_tenant(), change)
        .serve(op::delete_tenant(), delete)
}

/// The tenant to which a caller is limited.
pub(crate) fn of(view: &MetaState, caller: &Caller) -> Result<Option<Tenant>, ClusterError> {
    caller.tenant.as_ref().map(|name| tenants::find(view, name)).transpose()
}

/// Checks a new name for a volume or a client. `source` is the name under which its data has been known.
///
/// The name decides who may grant a volume, so only an admin can give data to a tenant, or take it away.
pub(crate) fn check_name(view: &MetaState, caller: &Caller, name: &str, source: Option<&str>) -> Result<(), ApiError> {
    if let Some(tenant) = caller.tenant.as_ref().filter(|_| !caller.sees(name)) {
        let message = format!("the names of tenant {tenant} must start with {tenant}_");
        return Err(ApiError::of_kind(FORBIDDEN, message, "add that prefix"));
    }
    if [name].into_iter().chain(source).any(xsan_cluster::points::is_state_name) {
        let message = "names such as guest-state-0123456789abcdef are reserved for the state of guests";
        return Err(ApiError::new(ErrorKind::Invalid, message, "use another volume or name"));
    }
    if source.is_some_and(|source| view.tenant_of(source) != view.tenant_of(name)) {
        guard::require(caller, Role::Admin, "move data to or from a tenant")?;
    }
    Ok(())
}

/// A pool that the caller may use.
pub(crate) fn usable_pool(view: &MetaState, caller: &Caller, name: &str) -> Result<PoolId, ClusterError> {
    crate::pages::refuse_id("pool", name)?;
    let is_allowed = |tenant: Tenant| view.pool_named(name).is_some_and(|pool| tenant.pools.contains(&pool.id));
    if !of(view, caller)?.is_none_or(is_allowed) {
        let message = format!("the tenant has no pool {name:?}");
        return Err(ApiError::new(ErrorKind::NotFound, message, "`xsan tenant list` shows its pools").into());
    }
    Ok(find_pool(view, name)?.id)
}

/// Checks that the caller may delete a volume permanently.
pub(crate) fn check_purge(view: &MetaState, caller: &Caller) -> Result<(), ClusterError> {
    if of(view, caller)?.is_some_and(|tenant| tenant.may_purge) {
        return Ok(());
    }
    Ok(guard::require(caller, Role::Admin, "purge a volume")?)
}

async fn list(admin: Admin, caller: Caller, Query(query): Query<PageQuery>) -> Answer<Vec<TenantInfo>> {
    let (view, page) = (admin.current_view().await, Page::selected_by(&query)?);
    let is_listed = |name: &str| page.contains(name) && caller.tenant.as_ref().is_none_or(|own| own == name);
    let tenants = view.records::<Tenant>(None).filter(|(name, _)| is_listed(name)).take(page.limit);
    Ok(Json(tenants.map(|(_, tenant)| tenant.map(|it| it.describe(&view))).collect::<Result<_, _>>()?))
}

async fn show(admin: Admin, caller: Caller, Path(name): Path<String>) -> Answer<TenantInfo> {
    if caller.tenant.is_some_and(|own| own != name) {
        return Err(tenants::unknown(&name).into());
    }
    let view = admin.current_view().await;
    Ok(Json(tenants::find(&view, &name)?.describe(&view)))
}

fn store(
    view: &MetaState,
    records: &mut Transaction,
    mut tenant: Tenant,
    new: &TenantSettings,
) -> Result<TenantInfo, ClusterError> {
    let limit = &mut tenant.quota.limit;
    (limit.bytes, limit.volumes) = (new.quota_bytes.unwrap_or(limit.bytes), new.max_volumes.unwrap_or(limit.volumes));
    tenant.may_purge = new.may_purge.unwrap_or(tenant.may_purge);
    if let Some(pools) = &new.pools {
        tenant.pools = pools.iter().map(|name| find_pool(view, name).map(|pool| pool.id)).collect::<Result<_, _>>()?;
    }
    if let Some(policy) = &new.policy {
        tenant.policy = (!policy.is_empty()).then(|| find_policy(view, policy)).transpose()?;
    }
    if let Some(repositories) = &new.repositories {
        for name in repositories {
            NamedRepository::find(view, name)?;
            records.require::<NamedRepository>(view, None, name);
        }
        tenant.repositories.clone_from(repositories);
    }
    records.put(view, None, tenant.name(), &tenant);
    Ok(tenant.describe(view))
}

async fn create(admin: Admin, Json(request): Json<CreateTenant>) -> Answer<TenantInfo> {
    if request.settings.quota_bytes.is_none() {
        return invalid("a new tenant needs a quota");
    }
    let id = admin.cluster.env().random();
    let created = admin.transact(|view, records| {
        let tenant = tenants::create(view, records, &request.name, request.adopt, id)?;
        let pools = view.default_pool().map(|pool| pool.id).into_iter().collect();
        store(view, records, Tenant { pools, ..tenant }, &request.settings)
    });
    // The first tenant changes the default to deny.
    crate::handler::revoking(&admin, created).await
}

async fn change(admin: Admin, Path(name): Path<String>, Json(request): Json<TenantSettings>) -> Answer<TenantInfo> {
    admin.transact(|view, records| store(view, records, tenants::find(view, &name)?, &request)).await
}

async fn delete(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let deleted = admin.transact(|view, records| {
        if let Some(property) = tenants::find(view, &name)?.property(view) {
            let next_step = format!("delete them permanently; their names start with {name}_");
            let error = ApiError::new(ErrorKind::Invalid, format!("tenant {name} still has {property}"), &next_step);
            return Err(error.with_code(ErrorCode::InUse).into());
        }
        for token in tokens::list(view, 0)?.iter().filter(|token| token.tenant.as_ref() == Some(&name)) {
            tokens::revoke(view, records, &token.name)?;
        }
        records.delete::<Tenant>(view, None, &name);
        Ok(Done {})
    });
    deleted.await
}

/// Refuses to delete a policy or a repository that a tenant names.
pub(crate) fn refuse_used(view: &MetaState, what: &str, uses: impl Fn(&Tenant) -> bool) -> Result<(), ApiError> {
    let Some((name, _)) = view.records::<Tenant>(None).find(|(_, it)| it.as_ref().is_ok_and(&uses)) else {
        return Ok(());
    };
    let (message, next_step) = (format!("tenant {name} uses {what}"), "change that with `xsan tenant set`");
    Err(ApiError::new(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::InUse))
}
