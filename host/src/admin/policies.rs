//! Policies in the admin API (RFC 0019).

use super::api::Done;
use super::homes::ack_of;
use super::server::{Admin, Answer};
use crate::error::ClusterError;
use axum::extract::{Path, State};
use axum::routing::{get, patch, post};
use axum::{Json, Router};
use raft_meta::{AckPolicy, MetaError, MetaState, Name, PolicyCommand, Term, Terms};
use serde::{Deserialize, Serialize};
use xsan_types::{BLOCK_BYTES, PoolId, format_bytes};

/// Less would keep clients waiting for so long that they seem to be gone.
const IOPS_MIN: u64 = 10;
const BANDWIDTH_MIN: u64 = 1 << 20;
/// More than any cluster does, and far from where sums overflow.
const RESERVABLE_MAX: u64 = 1_000_000_000;
const BURST_SECONDS_MAX: u64 = 3600;

/// What takes a term away that is no number.
pub const NO_TERM: &str = "none";

/// What a policy says. In a request: `None` changes nothing, 0, `false` or `none` takes a term away.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyTerms {
    /// Reads and writes a second that are reserved for each volume.
    pub min_iops: Option<u64>,
    /// Most reads and writes a second.
    pub max_iops: Option<u64>,
    /// Most bytes a second that are read and written.
    pub max_bandwidth: Option<u64>,
    /// So many seconds' worth of the limits a volume may save up.
    pub burst_seconds: Option<u64>,
    /// The pool of the volumes that have the policy themselves.
    pub pool: Option<String>,
    /// When writes are acknowledged: `replicated` or `persisted`.
    pub ack: Option<String>,
    /// Whether what is written from now on is compressed.
    pub compress: Option<bool>,
}

/// Makes a policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CreatePolicy {
    /// Its name.
    pub name: String,
    /// What it says.
    #[serde(flatten)]
    pub terms: PolicyTerms,
}

/// Gives a pool or a volume a policy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetPolicy {
    /// Its name; `None`: no policy any more, a volume has that of its pool then.
    pub policy: Option<String>,
}

/// A policy, and who has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyInfo {
    /// Its name.
    pub name: String,
    /// What it says.
    #[serde(flatten)]
    pub terms: PolicyTerms,
    /// Pools whose volumes have it if they have none of their own.
    pub pools: Vec<String>,
    /// Volumes that are held to it.
    pub volumes: Vec<String>,
}

/// Reads and writes a second, for all volumes together (RFC 0022).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservable {
    /// So many may be reserved.
    pub iops: u64,
    /// So many are.
    pub reserved_iops: u64,
}

impl Reservable {
    pub(super) fn of(view: &MetaState) -> Self {
        Self { iops: view.reservable_iops, reserved_iops: view.reserved_iops() }
    }
}

/// Says how many reads and writes a second may be reserved.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SetReservable {
    /// For all volumes together.
    pub iops: u64,
}

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/v1/policies", get(list).post(create))
        .route("/v1/policies/{name}", patch(change).delete(delete))
        .route("/v1/reservable", get(reservable).post(set_reservable))
        .route("/v1/pools/{name}/policy", post(set_of_pool))
        .route("/v1/volumes/{name}/policy", post(set_of_volume))
}

impl PolicyTerms {
    fn of(view: &MetaState, terms: &Terms) -> Self {
        let number = |term| terms.get(&term).copied();
        let pool = number(Term::Pool).and_then(|pool| view.pools.get(&PoolId(u32::try_from(pool).ok()?)));
        let ack = number(Term::Ack).map(|ack| if ack == 0 { AckPolicy::Replicated } else { AckPolicy::Persisted });
        Self {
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
    fn change(&self, view: &MetaState, mut terms: Terms) -> Result<Terms, ClusterError> {
        let refuse = |text: String| Err(ClusterError::Invalid(text));
        if self.max_iops.is_some_and(|most| (1..IOPS_MIN).contains(&most)) {
            return refuse(format!("the IOPS limit must be at least {IOPS_MIN}"));
        }
        if self.max_bandwidth.is_some_and(|most| (1..BANDWIDTH_MIN).contains(&most)) {
            return refuse(format!("the bandwidth limit must be at least {}/s", format_bytes(BANDWIDTH_MIN)));
        }
        if self.burst_seconds.is_some_and(|seconds| seconds > BURST_SECONDS_MAX) {
            return refuse(format!("the burst must be at most {BURST_SECONDS_MAX} s"));
        }
        // Numbers that may be 0.
        let pool = self.pool.as_deref().map(|name| pool_number(view, name)).transpose()?;
        let ack = self.ack.as_deref().map(ack_number).transpose()?;
        for (term, change) in [(Term::Pool, pool), (Term::Ack, ack)] {
            match change {
                None => {}
                Some(None) => drop(terms.remove(&term)),
                Some(Some(number)) => drop(terms.insert(term, number)),
            }
        }
        let changes = [
            (Term::MinIops, self.min_iops),
            (Term::MaxIops, self.max_iops),
            (Term::MaxBandwidth, self.max_bandwidth),
            (Term::Burst, self.burst_seconds),
            (Term::Compress, self.compress.map(u64::from)),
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
            if self.burst_seconds.is_some_and(|seconds| seconds > 0) {
                return refuse("a burst requires a limit; also set --max-iops or --max-bandwidth".to_owned());
            }
            terms.remove(&Term::Burst);
        }
        Ok(terms)
    }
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
            terms: PolicyTerms::of(view, terms),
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
    let terms = request.terms.change(&admin.cluster.view(), Terms::new())?;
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
    let terms = request.change(&view, view.policies.named[&name].clone())?;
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
