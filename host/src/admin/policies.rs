//! Policies in the admin API (RFC 0019).

use super::api::Done;
use super::homes::ack_of;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, State};
use axum::routing::{get, patch, post};
use axum::{Json, Router};
use raft_meta::{AckPolicy, MetaError, MetaState, Name, PolicyCommand, Term, Terms};
pub use xsan_api::{CreatePolicy, NO_TERM, PolicyInfo, PolicyTerms, Reservable, SetPolicy, SetReservable};
use xsan_types::{BLOCK_BYTES, PoolId, format_bytes};

/// Less would keep clients waiting for so long that they seem to be gone.
const IOPS_MIN: u64 = 10;
const BANDWIDTH_MIN: u64 = 1 << 20;
/// More than any cluster does, and far from where sums overflow.
const RESERVABLE_MAX: u64 = 1_000_000_000;
const BURST_SECONDS_MAX: u64 = 3600;

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/v1/policies", get(list).post(create))
        .route("/v1/policies/{name}", patch(change).delete(delete))
        .route("/v1/reservable", get(reservable).post(set_reservable))
        .route("/v1/pools/{name}/policy", post(set_of_pool))
        .route("/v1/volumes/{name}/policy", post(set_of_volume))
}

fn pool_number(view: &MetaState, name: &str) -> Result<Option<u64>, ClusterError> {
    if name == NO_TERM {
        return Ok(None);
    }
    view.pool_named(name).map(|pool| Some(pool.id.0.into())).ok_or_else(|| ClusterError::NoPool(name.to_owned()))
}

fn ack_number(name: &str) -> Result<Option<u64>, ClusterError> {
    if name == NO_TERM {
        return Ok(None);
    }
    Ok(Some(u64::from(ack_of(name)? == AckPolicy::Persisted)))
}

fn parse(name: &str) -> Result<Name, ClusterError> {
    name.parse().map_err(ClusterError::from)
}

/// One that is there.
pub(super) fn find(view: &MetaState, name: &str) -> Result<Name, ClusterError> {
    let name = parse(name)?;
    if view.policies.named.contains_key(&name) { Ok(name) } else { Err(MetaError::NoPolicy.into()) }
}

fn infos(view: &MetaState) -> Vec<PolicyInfo> {
    let info = |(name, terms): (&Name, &Terms)| {
        let has_it = |volume: &&raft_meta::Volume| view.policy_of(volume.id).is_some_and(|(of, _)| of == name);
        let pools = view.pools.values().filter(|pool| view.policies.of_pools.get(&pool.id) == Some(name));
        let volumes = view.volume_names.values().filter_map(|id| view.volume(*id)).filter(has_it);
        PolicyInfo {
            name: name.to_string(),
            terms: terms_of(view, terms),
            pools: pools.map(|pool| pool.name.to_string()).collect(),
            volumes: volumes.map(|volume| volume.name.to_string()).collect(),
        }
    };
    view.policies.named.iter().map(info).collect()
}

async fn list(State(admin): State<Admin>) -> Answer<Vec<PolicyInfo>> {
    Ok(Json(infos(&admin.cluster.view())))
}

async fn create(State(admin): State<Admin>, Json(request): Json<CreatePolicy>) -> Answer<Done> {
    let terms = changed_terms(&request.terms, &admin.cluster.view(), Terms::new())?;
    let name = parse(&request.name)?;
    admin.cluster.propose(PolicyCommand::Create { name, terms }.into()).await?;
    Ok(Json(Done {}))
}

async fn change(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<PolicyTerms>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let name = find(&view, &name)?;
    let terms = changed_terms(&request, &view, view.policies.named[&name].clone())?;
    admin.cluster.propose(PolicyCommand::Change { name, terms }.into()).await?;
    Ok(Json(Done {}))
}

async fn delete(State(admin): State<Admin>, Path(name): Path<String>) -> Answer<Done> {
    admin.cluster.propose(PolicyCommand::Delete { name: parse(&name)? }.into()).await?;
    Ok(Json(Done {}))
}

async fn reservable(State(admin): State<Admin>) -> Answer<Reservable> {
    Ok(Json(Reservable::of(&admin.cluster.view())))
}

async fn set_reservable(State(admin): State<Admin>, Json(request): Json<SetReservable>) -> Answer<Done> {
    if request.iops > RESERVABLE_MAX {
        return Err(ClusterError::Invalid(format!("the reservable IOPS must be at most {RESERVABLE_MAX}")).into());
    }
    admin.cluster.propose(PolicyCommand::SetReservable { iops: request.iops }.into()).await?;
    Ok(Json(Done {}))
}

async fn set_of_pool(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<SetPolicy>,
) -> Answer<Done> {
    let view = admin.cluster.view();
    let pool = view.pool_named(&name).map(|pool| pool.id).ok_or_else(|| ClusterError::NoPool(name.clone()))?;
    let policy = request.policy.as_deref().map(parse).transpose()?;
    let terms = policy.as_ref().and_then(|policy| view.policies.named.get(policy));
    if let Some(other) = terms.and_then(|terms| terms.get(&Term::Pool)).filter(|other| **other != u64::from(pool.0)) {
        let other =
            view.pools.values().find(|one| u64::from(one.id.0) == *other).map_or("another", |one| one.name.as_str());
        let text = format!(
            "the policy places its volumes in pool {other}; assign it to individual volumes, not to pool {name}"
        );
        return Err(ClusterError::Invalid(text).into());
    }
    admin.cluster.propose(PolicyCommand::OfPool { pool, policy }.into()).await?;
    Ok(Json(Done {}))
}

async fn set_of_volume(
    State(admin): State<Admin>,
    Path(name): Path<String>,
    Json(request): Json<SetPolicy>,
) -> Answer<Done> {
    let volume =
        admin.cluster.view().volume_named(&name).map(|volume| volume.id).ok_or(ClusterError::NoVolume(name))?;
    let policy = request.policy.as_deref().map(parse).transpose()?;
    admin.cluster.propose(PolicyCommand::OfVolume { volume, policy }.into()).await?;
    Ok(Json(Done {}))
}

fn terms_of(view: &MetaState, terms: &Terms) -> PolicyTerms {
    let number = |term| terms.get(&term).copied();
    let pool = number(Term::Pool).and_then(|pool| view.pools.get(&PoolId(u32::try_from(pool).ok()?)));
    let ack = number(Term::Ack).map(|ack| if ack == 0 { AckPolicy::Replicated } else { AckPolicy::Persisted });
    PolicyTerms {
        pool: pool.map(|pool| pool.name.to_string()),
        ack: ack.map(|ack| ack.to_string()),
        compress: terms.contains_key(&Term::Compress).then_some(true),
        min_iops: number(Term::MinIops),
        max_iops: number(Term::MaxIops),
        max_bandwidth: number(Term::MaxBandwidth),
        burst_seconds: number(Term::Burst),
    }
}

/// What `terms` say after this change.
fn changed_terms(request: &PolicyTerms, view: &MetaState, mut terms: Terms) -> Result<Terms, ClusterError> {
    let refuse = |text: String| Err(ClusterError::Invalid(text));
    if request.max_iops.is_some_and(|most| (1..IOPS_MIN).contains(&most)) {
        return refuse(format!("the IOPS limit must be at least {IOPS_MIN}"));
    }
    if request.max_bandwidth.is_some_and(|most| (1..BANDWIDTH_MIN).contains(&most)) {
        return refuse(format!("the bandwidth limit must be at least {}/s", format_bytes(BANDWIDTH_MIN)));
    }
    if request.burst_seconds.is_some_and(|seconds| seconds > BURST_SECONDS_MAX) {
        return refuse(format!("the burst must be at most {BURST_SECONDS_MAX} s"));
    }
    // Numbers that may be 0.
    let pool = request.pool.as_deref().map(|name| pool_number(view, name)).transpose()?;
    let ack = request.ack.as_deref().map(ack_number).transpose()?;
    for (term, change) in [(Term::Pool, pool), (Term::Ack, ack)] {
        match change {
            None => {}
            Some(None) => drop(terms.remove(&term)),
            Some(Some(number)) => drop(terms.insert(term, number)),
        }
    }
    let changes = [
        (Term::MinIops, request.min_iops),
        (Term::MaxIops, request.max_iops),
        (Term::MaxBandwidth, request.max_bandwidth),
        (Term::Burst, request.burst_seconds),
        (Term::Compress, request.compress.map(u64::from)),
    ];
    for (term, number) in changes {
        match number {
            None => {}
            Some(0) => drop(terms.remove(&term)),
            Some(number) => drop(terms.insert(term, number)),
        }
    }
    let blocks = terms.get(&Term::MaxBandwidth).map(|bytes| bytes / BLOCK_BYTES);
    let most = terms.get(&Term::MaxIops).copied().into_iter().chain(blocks).min();
    if let (Some(&least), Some(most)) = (terms.get(&Term::MinIops), most)
        && least > most
    {
        return refuse(format!("cannot reserve {least} IOPS: the policy's limits allow only {most} IOPS"));
    }
    if !terms.contains_key(&Term::MaxIops) && !terms.contains_key(&Term::MaxBandwidth) {
        if request.burst_seconds.is_some_and(|seconds| seconds > 0) {
            return refuse("a burst requires a limit; also set --max-iops or --max-bandwidth".to_owned());
        }
        terms.remove(&Term::Burst);
    }
    Ok(terms)
}
