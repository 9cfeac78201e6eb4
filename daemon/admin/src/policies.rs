//! Storage policies and IOPS reservations (docs/design/scheduling.md).

use super::handler::{Admin, Answer, Routes, done, find_policy, find_pool, find_volume, found, invalid};
use super::{options, redundancy};
use crate::pages::Page;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use raft_meta::options::{
    ACK, BURST, COMPRESS, Changes, MAX_BANDWIDTH, MAX_IOPS, MIN_IOPS, POLICY_ENCRYPT, POLICY_SPACE_RESERVATION, POOL,
    Target, changed_terms,
};
use raft_meta::{Creation, MetaState, Name, NewObject, PolicyCommand, Terms};
use xsan_api::PageQuery;
use xsan_api::op;
use xsan_api::{ChangePolicy, Done, command};
use xsan_api::{CreatePolicy, PolicyInfo, PolicyTerms, Reservable, SetPolicy, SetReservable};
use xsan_cluster::error::ClusterError;

/// More than any cluster does, and far from where sums overflow.
const RESERVABLE_MAX: u64 = 1_000_000_000;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_policies(), list)
        .serve(op::show_policy(), show)
        .serve(op::create_policy(), create)
        .serve(op::change_policy(), change)
        .serve(op::delete_policy(), delete)
        .serve(op::reservable(), reservable)
        .serve(op::set_reservable(), set_reservable)
        .serve(op::set_pool_policy(), set_of_pool)
        .serve(op::set_volume_policy(), set_of_volume)
}

/// The options of a policy, as the policy routes report them.
fn terms_of(view: &MetaState, name: &Name) -> PolicyTerms {
    let number = |tag| view.option(Target::Policy(name.clone()), tag);
    let text = |tag| number(tag).map(|value| tag.definition().format(Some(value), view));
    PolicyTerms {
        pool: text(POOL),
        ack: text(ACK),
        compress: (number(COMPRESS) == Some(1)).then_some(true),
        encrypt: (number(POLICY_ENCRYPT) == Some(1)).then_some(true),
        min_iops: number(MIN_IOPS),
        max_iops: number(MAX_IOPS),
        max_bandwidth: number(MAX_BANDWIDTH),
        burst_seconds: number(BURST).filter(|seconds| *seconds > 0),
        space_reservation_percent: number(POLICY_SPACE_RESERVATION).filter(|percent| *percent > 0),
    }
}

/// The changes in a request to the policy routes, where 0 resets an option.
fn changes_of(view: &MetaState, request: PolicyTerms) -> Result<Changes, ClusterError> {
    let numbers = [
        (MIN_IOPS, request.min_iops),
        (MAX_IOPS, request.max_iops),
        (MAX_BANDWIDTH, request.max_bandwidth),
        (BURST, request.burst_seconds),
        (POLICY_SPACE_RESERVATION, request.space_reservation_percent),
        (COMPRESS, request.compress.map(u64::from)),
        (POLICY_ENCRYPT, request.encrypt.map(u64::from)),
    ];
    let number =
        |(tag, value): (_, Option<u64>)| value.map(|value| options::checked(tag, (value > 0).then_some(value)));
    let word = |(tag, text): (_, Option<String>)| text.map(|text| options::parsed(tag, &text, view));
    let words = [(POOL, request.pool), (ACK, request.ack)].into_iter().filter_map(word);
    numbers.into_iter().filter_map(number).chain(words).collect()
}

async fn list(admin: Admin, Query(query): Query<PageQuery>) -> Answer<Vec<PolicyInfo>> {
    Ok(Json(Page::selected_by(&query)?.of(infos(&admin.cluster.view()), |policy| &policy.name)))
}

fn named(view: &MetaState, name: &str) -> Answer<PolicyInfo> {
    found(infos(view).into_iter().find(|policy| policy.name == name), "policy", name)
}

async fn show(admin: Admin, Path(name): Path<String>) -> Answer<PolicyInfo> {
    named(&*admin.current_view().await, &name)
}

pub(super) fn infos(view: &MetaState) -> Vec<PolicyInfo> {
    let info = |name: &Name| {
        let has_it = |volume: &&raft_meta::Volume| view.policy_of(volume.id).is_some_and(|(of, _)| of == name);
        let pools = view.pools.values().filter(|pool| view.policies.of_pools.get(&pool.id) == Some(name));
        let volumes = view.volume_names.values().filter_map(|id| view.volume(*id)).filter(has_it);
        PolicyInfo {
            name: name.to_string(),
            terms: terms_of(view, name),
            pools: pools.map(|pool| pool.name.to_string()).collect(),
            volumes: volumes.map(|volume| volume.name.to_string()).collect(),
        }
    };
    view.policies.named.keys().map(info).collect()
}

async fn create(admin: Admin, Json(request): Json<CreatePolicy>) -> Answer<PolicyInfo> {
    let (view, name) = (admin.cluster.view(), request.name.parse::<Name>()?);
    let mut changes = changes_of(&view, request.terms)?;
    options::complete_limits(&view, &Target::Policy(name.clone()), &mut changes)?;
    let terms = changed_terms(Terms::new(), &changes);
    // Only these options are not terms.
    changes.retain(|tag, value| [POLICY_ENCRYPT, POLICY_SPACE_RESERVATION].contains(tag) && value.is_some());
    options::check_supported(&*admin.cluster, &changes).await?;
    let new = Creation { name, object: NewObject::Policy(terms), options: changes };
    let response = named(&crate::commit::preview(&view, &new.clone().into())?, &request.name)?;
    crate::commit::commit(&*admin.cluster, new, &response.0).await?;
    Ok(response)
}

async fn change(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangePolicy>) -> Answer<Done> {
    let view = admin.cluster.view();
    let (policy, changes) = (find_policy(&view, &name)?, changes_of(&view, request.terms)?);
    if !request.allow_less_redundancy {
        redundancy::check_policy(&view, &policy, &changes)?;
    }
    done(options::set(&*admin.cluster, Target::Policy(policy), changes).await)
}

async fn delete(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let uses = |tenant: &xsan_access::tenants::Tenant| tenant.policy.as_ref().is_some_and(|it| it.as_str() == name);
    crate::tenants::refuse_used(&admin.cluster.view(), &format!("policy {name}"), uses)?;
    admin.apply(PolicyCommand::Delete { name: name.parse()? }.into()).await
}

async fn reservable(admin: Admin) -> Answer<Reservable> {
    Ok(Json(Reservable::of(&admin.cluster.view())))
}

async fn set_reservable(admin: Admin, Json(request): Json<SetReservable>) -> Answer<Done> {
    if request.iops > RESERVABLE_MAX {
        return invalid(format!("the reservable IOPS must be at most {RESERVABLE_MAX}"));
    }
    admin.apply(PolicyCommand::SetReservable { iops: request.iops }.into()).await
}

async fn set_of_pool(admin: Admin, Path(name): Path<String>, Json(request): Json<SetPolicy>) -> Answer<Done> {
    let view = admin.cluster.view();
    let pool = find_pool(&view, &name)?.id;
    let policy = request.policy.as_deref().map(str::parse::<Name>).transpose()?;
    if let Some(other) = policy.as_ref().and_then(|policy| terms_of(&view, policy).pool).filter(|other| *other != name)
    {
        return invalid(format!(
            "the policy places its volumes in pool {other}; assign it to individual volumes, not to pool {name}"
        ));
    }
    admin.apply(PolicyCommand::OfPool { pool, policy }.into()).await
}

async fn set_of_volume(admin: Admin, Path(name): Path<String>, Json(request): Json<SetPolicy>) -> Answer<Done> {
    let view = admin.cluster.view();
    let volume = find_volume(&view, &name)?;
    let policy = request.policy.as_deref().map(str::parse::<Name>).transpose()?;
    if let Some(policy) = policy.as_ref().filter(|_| !request.allow_less_redundancy)
        && let Some(pool) = view.pool_selected_by(policy.as_str())
    {
        redundancy::check_move(&view, volume, pool, &command!("volume set {} --policy {}", volume.name, policy))?;
    }
    admin.apply(PolicyCommand::OfVolume { volume: volume.id, policy }.into()).await
}
