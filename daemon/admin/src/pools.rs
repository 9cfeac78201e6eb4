//! Creating, changing and deleting pools.

use super::handler::{Admin, Answer, Routes, detached, done, find_pool, unavailable};
use super::{classes, options, reserve};
use crate::cluster::Cluster;
use crate::commit::{commit, preview};
use crate::paths::Path;
use axum::Json;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::options::{Changes, ON_FULL, POOL_ENCRYPT, REBUILD_AFTER, REBUILD_RESERVE, Target, UNPROTECTED_WRITES};
use raft_meta::{AckPolicy, Classes, Command, Creation, MetaError, MetaState, Name, NewObject, NodeState};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::op;
use xsan_api::text::counted;
use xsan_api::{ChangePool, CreatePool, Done, ErrorCode, PoolSummary, command};
use xsan_cluster::{ClusterError, refused};
use xsan_placement::{FailureDomain, PlacementError};
use xsan_types::{ErrorKind, Scheme};

/// How long a new pool waits for joining nodes. One whose daemon runs is up within a few seconds.
const JOINED_WITHIN: Duration = Duration::from_secs(15);
const POLL_EVERY: Duration = Duration::from_millis(100);

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::create_pool(), create).serve(op::change_pool(), change).serve(op::delete_pool(), delete)
}

fn changes_of(request: ChangePool) -> Result<Changes, ClusterError> {
    let values = [
        (ON_FULL, request.on_full.map(|choice| choice as u64)),
        (UNPROTECTED_WRITES, request.unprotected_writes.map(|choice| choice as u64)),
        (REBUILD_AFTER, request.rebuild_after_seconds.map(u64::from)),
        (POOL_ENCRYPT, request.encrypt.map(u64::from)),
        (REBUILD_RESERVE, request.rebuild_reserve.map(u64::from)),
    ];
    values.into_iter().filter(|(_, value)| value.is_some()).map(|(tag, value)| options::checked(tag, value)).collect()
}

pub(crate) fn check_domain(domain: Option<FailureDomain>) -> Result<(), ClusterError> {
    // A lost host would take several shards of a segment with it.
    (domain != Some(FailureDomain::Device))
        .ok_or_else(|| ClusterError::Invalid("the failure domain of a pool must be node, host, rack or zone".into()))
}

async fn create(admin: Admin, Json(request): Json<CreatePool>) -> Answer<PoolSummary> {
    detached(admin.clone(), async move {
        let name = create_requested(&*admin.cluster, request).await?;
        Ok(Json(summary(&admin.cluster.view(), name.as_str())?))
    })
    .await
}

fn summary(view: &MetaState, name: &str) -> Result<PoolSummary, ClusterError> {
    Ok(crate::objects::pool(view, find_pool(view, name)?))
}

async fn change(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangePool>) -> Answer<Done> {
    let pool = find_pool(&admin.cluster.view(), &name)?.id;
    done(options::set(&*admin.cluster, Target::Pool(pool), changes_of(request)?).await)
}

/// Creates a pool with the default settings, apart from the seconds that devices may be offline.
pub async fn create_pool(
    cluster: &dyn Cluster,
    name: &str,
    scheme: Scheme,
    failure_domain: Option<FailureDomain>,
    rebuild_after_seconds: Option<u32>,
) -> Result<(), ClusterError> {
    let request = CreatePool { rebuild_after_seconds, ..CreatePool::new(Some(name.into()), scheme, failure_domain) };
    create_requested(cluster, request).await.map(drop)
}

async fn create_requested(cluster: &dyn Cluster, request: CreatePool) -> Result<Name, ClusterError> {
    let CreatePool { name, scheme, failure_domain, on_full, unprotected_writes, rebuild_after_seconds, .. } = request;
    check_domain(failure_domain)?;
    let classes = Classes {
        data: classes::of_pool(request.class.as_deref())?,
        journal: classes::of_pool(request.journal_class.as_deref())?,
    };
    let (on_full, encrypt, rebuild_reserve) = (Some(on_full), Some(request.encrypt), Some(request.rebuild_reserve));
    let mut changes =
        changes_of(ChangePool { on_full, unprotected_writes, rebuild_after_seconds, encrypt, rebuild_reserve })?;
    changes.retain(|_, value| value.is_some());
    let name: Name = name.unwrap_or_else(|| default_name(&cluster.view(), scheme, failure_domain, &classes)).parse()?;
    if cluster.view().pool_named(name.as_str()).is_some() {
        let next_step = "use the existing pool, or choose another name";
        return Err(refused(ErrorKind::Exists, format!("pool {:?} already exists", name.as_str()), next_step));
    }
    options::check_supported(cluster, &changes).await?;
    let has_classes = classes != Classes::default();
    if has_classes {
        classes::wait_until_detected(cluster).await;
    }
    let object = match shared_zones(&cluster.view(), scheme, failure_domain) {
        Some(zones) => NewObject::PoolInZones { scheme, zones, classes },
        None if has_classes => NewObject::PoolWithClasses { scheme, failure_domain, classes },
        None => NewObject::Pool { scheme, failure_domain, ack: AckPolicy::Replicated },
    };
    let pool = Creation { name: name.clone(), object, options: changes };
    reserve::check_new_pool(cluster, &pool).await?;
    create_when_joined(cluster, &pool).await?;
    // Repair needs features when a host is gone and cannot be asked, so they are enabled now (docs/design/metadata.md#feature-versions).
    if let Some(command) = cluster.view().raise_command(FEATURE_VERSION)
        && cluster.check_all_know(FEATURE_VERSION).await.is_ok()
        && let Err(error) = cluster.propose(command).await
    {
        // The pool exists, so its creation has not failed.
        tracing::warn!(%error, "cannot raise the cluster's feature version now; the leader will retry");
    }
    cluster.follow_pools().await.map(|()| name)
}

/// The zones, if each of them gets several replicas. A host without a zone could be in any room, so there must be none.
fn shared_zones(view: &MetaState, scheme: Scheme, domain: Option<FailureDomain>) -> Option<BTreeSet<Name>> {
    let nodes = view.data_nodes().filter(|node| node.state.takes_data() || node.state == NodeState::Joining);
    let zones: BTreeSet<Name> = nodes.map(|node| node.zone.clone()).collect::<Option<_>>()?;
    let is_shared = (2..scheme.width()).contains(&zones.len()) && scheme.width().is_multiple_of(zones.len());
    (domain == Some(FailureDomain::Zone) && scheme.is_replica() && is_shared).then_some(zones)
}

/// Creates a pool, and waits for joining nodes if it needs them.
async fn create_when_joined(cluster: &dyn Cluster, pool: &Creation) -> Result<(), ClusterError> {
    let (env, began) = (cluster.env(), cluster.env().now());
    loop {
        let joining = joining_nodes(&cluster.view());
        let created = async {
            // The leader decides whether it fits: this view may not show a node that has just joined.
            let response = preview(&cluster.view(), &pool.clone().into())
                .and_then(|after| summary(&after, pool.name.as_str()))
                .ok();
            commit(cluster, pool.clone(), &response).await
        };
        let error = match created.await {
            Err(error) if missing_domains(&error).is_some_and(|missing| missing <= joining.len()) => error,
            Err(error) if missing_domains(&error).is_some() && cluster.view().witness().is_some() => {
                return Err(refused(
                    error.kind(),
                    format!("{error}; the witness does not count, because it holds no pool data"),
                    advice_for_fewer_domains(&cluster.view(), pool, missing_domains(&error).unwrap_or(0)),
                )
                .with_code(ErrorCode::DoesNotFit));
            }
            outcome => return outcome.map(drop),
        };
        while joining_nodes(&cluster.view()) == joining {
            if env.now().since(began) >= JOINED_WITHIN {
                let text = format!("{error}; not up yet: {}", joining.join(", "));
                return unavailable(
                    text,
                    "start the daemons of these nodes, and try again when `xsan node list` shows them as up",
                );
            }
            env.sleep(POLL_EVERY).await;
        }
    }
}

/// It keeps the failure domain and the classes of the request, because a pool without them would not survive what it should.
fn advice_for_fewer_domains(view: &MetaState, pool: &Creation, missing: usize) -> String {
    let (scheme, domain, classes) = match &pool.object {
        NewObject::PoolWithClasses { scheme, failure_domain, classes } => (*scheme, *failure_domain, classes.clone()),
        NewObject::Pool { scheme, failure_domain, .. } => (*scheme, *failure_domain, Classes::default()),
        _ => return format!("add {missing} more host(s), so that each zone has one for each of its copies"),
    };
    let (found, unit) = (scheme.width().saturating_sub(missing), domain.unwrap_or(FailureDomain::Host));
    if unit == FailureDomain::Host && classes == Classes::default() {
        return format!("run `{}`", first_pool_command(view));
    }
    let mut advice = format!("add hosts in {missing} more {unit}(s)");
    if found >= 2 {
        let copies = found.min(3);
        let mut smaller = command!("pool create --replicas {} --failure-domain {}", copies, unit).to_string();
        smaller.extend(classes.data.iter().map(|class| format!(" --class {class}")));
        smaller.extend(classes.journal.iter().map(|class| format!(" --journal-class {class}")));
        advice += &format!(", or keep {copies} copies with `{smaller}`");
    }
    if unit == FailureDomain::Zone && found == 2 {
        advice += "; `--replicas 4` keeps two in each zone, if all hosts have one";
    }
    advice
}

fn joining_nodes(view: &MetaState) -> Vec<String> {
    view.data_nodes().filter(|node| node.state == NodeState::Joining).map(|node| node.name.to_string()).collect()
}

fn missing_domains(error: &ClusterError) -> Option<usize> {
    match error {
        ClusterError::Meta(MetaError::Placement(
            PlacementError::TooFewDomains { found, needed, .. } | PlacementError::TooFewInZone { found, needed, .. },
        )) => Some(needed.saturating_sub(*found)),
        _ => None,
    }
}

async fn delete(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    let view = admin.cluster.view();
    let pool = find_pool(&view, &name)?.id;
    let volumes = || view.volumes_in(pool).filter(|volume| !view.is_trashed(volume.id));
    let in_use = |message: String, next_step: String| {
        Err(refused(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::InUse).into())
    };
    if let Some(volume) = volumes().find(|volume| volume.pool != pool) {
        let message = format!("volume {:?} is still migrating out of pool {name:?}", volume.name.as_str());
        return in_use(message, "see `xsan job list` for the progress of the migration".to_owned());
    }
    if let Some(volume) = volumes().next().map(|volume| volume.name.as_str()) {
        let message = format!("pool {name:?} contains {}, including {volume:?}", counted(volumes().count(), "volume"));
        let set = command!("volume set {} --pool POOL", volume);
        return in_use(message, format!("move the volumes to another pool (`{set}`), or delete them"));
    }
    if let Some(volume) = view.volumes_in(pool).next().map(|volume| volume.name.as_str()) {
        let delete = command!("volume delete {} --now", volume);
        return in_use(
            format!("pool {name:?} still has volumes in the trash, including {volume:?}"),
            format!(
                "check `xsan volume trash`, and permanently delete the volumes if you do not need them: `{delete}`"
            ),
        );
    }
    commit(&*admin.cluster, Command::DeletePool { pool }, &Done {}).await?;
    done(admin.cluster.follow_pools().await)
}

/// The name of a pool that was given none: `ec-4-2`, `replica-3-ssd`.
fn default_name(view: &MetaState, scheme: Scheme, domain: Option<FailureDomain>, classes: &Classes) -> String {
    let name = match scheme.is_replica() {
        true => format!("replica-{}", scheme.width()),
        false => format!("ec-{}-{}", scheme.k(), scheme.tolerates()),
    };
    let name = classes.data.iter().chain(&classes.journal).fold(name, |name, class| format!("{name}-{class}"));
    match domain {
        Some(domain) if view.pool_named(&name).is_some() => format!("{name}-{domain}"),
        _ => name,
    }
}

/// The command that creates a suitable first pool.
pub(super) fn first_pool_command(view: &MetaState) -> String {
    let place = |node: &raft_meta::Node| if view.single_host { node.name.clone() } else { node.host.clone() };
    let is_usable = |node: &&raft_meta::Node| node.state.takes_data() || node.state == NodeState::Joining;
    let places: BTreeSet<Name> = view.data_nodes().filter(is_usable).map(place).collect();
    let scheme = default_scheme(places.len());
    match scheme.is_replica() {
        true => command!("pool create --replicas {}", scheme.width()).to_string(),
        false => command!("pool create --ec {}+{}", scheme.k(), scheme.tolerates()).to_string(),
    }
}

/// The recommended scheme for a number of failure domains.
pub fn default_scheme(nodes: usize) -> Scheme {
    let scheme = match nodes {
        0 | 1 => Scheme::replica(1),
        2 => Scheme::replica(2),
        3 => Scheme::rs(2, 1),
        4 | 5 => Scheme::rs(2, 2),
        _ => Scheme::rs(4, 2),
    };
    scheme.expect("valid by construction")
}
