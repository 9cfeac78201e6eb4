//! Checks which hosts can read a cold tier: before it is set, and periodically on the leader
//! (docs/design/object-storage.md#readers-of-a-cold-tier).

use super::ColdTiers;
use futures::future::join_all;
use raft_meta::{Consensus, MetaState, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::cold_readers::Unshared;
use xsan_cluster::maps::answers;
use xsan_cluster::probe::{self, Probe};
use xsan_cluster::{ClusterError, Member, refused};
use xsan_types::{ErrorKind, NodeId, PoolId};

const STEP_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// The time between two checks while all hosts read the tier, and otherwise.
const EVERY: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(10));

/// Asks a host to perform a step of a probe at a location, or without one to read the marker there.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckTier {
    place: String,
    probe: Option<Probe>,
}
xsan_cluster::request!(CheckTier -> Result<(), Failure>);

/// Why a step has failed; `None` if the host or the store did not respond.
type Failure = Option<String>;

/// What the last check of a pool's tier has found.
#[derive(Default)]
struct Last {
    found: Option<Unshared>,
    /// The location and the hosts of the last probe, if all of them have read it.
    probed: Option<(String, Vec<NodeId>)>,
}

fn online(view: &MetaState) -> impl Iterator<Item = NodeId> {
    view.data_nodes().filter(|node| answers(node.state)).map(|node| node.id)
}

impl ColdTiers {
    /// Handles [`CheckTier`].
    pub(crate) async fn check_here(
        &self,
        member: &Member,
        CheckTier { place, probe }: CheckTier,
    ) -> Result<(), Failure> {
        let (objects, cluster) = ((self.opener)(&place)?, member.view().cluster);
        let step = async {
            let Some(probe) = probe else { return xsan_tier::has_mark(&*objects, cluster).await };
            let is_found =
                probe.perform(&*objects, &xsan_tier::probe_prefix(cluster)).await.map_err(xsan_tier::words)?;
            is_found.then_some(()).ok_or_else(|| "it is not the same storage as on this host".to_owned())
        };
        Ok(self.env.timeout(STEP_TIMEOUT, step).await.ok_or(None)??)
    }

    async fn check_on(&self, member: &Member, node: NodeId, place: &str, probe: Option<Probe>) -> Result<(), Failure> {
        let request = CheckTier { place: place.to_owned(), probe };
        match member.is(node) {
            true => self.check_here(member, request).await,
            false => member.call(node, &request, CALL_TIMEOUT).await.ok_or(None)?,
        }
    }

    /// Checks that a location is the cluster's bucket. If it `is_new`, it is marked as such once all online hosts have read
    /// what this one writes there.
    ///
    /// # Errors
    /// A host cannot use it, or does not respond.
    pub async fn adopt(&self, member: &Member, place: &str, is_new: bool) -> Result<(), ClusterError> {
        let (view, own) = (member.view(), member.own().unwrap_or_default());
        let next_step = if place.starts_with("s3:") {
            "on every host, the daemon needs AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and \
             AWS_ENDPOINT_URL for providers other than Amazon, or an AWS profile; see docs/use/object-storage.md"
        } else {
            "the directory must exist, be shared by all hosts under the same path, and be writable by the daemon"
        };
        let unusable =
            |why: String| refused(ErrorKind::Invalid, format!("this host cannot use {place}: {why}"), next_step);
        let failed_here = |why: Failure| unusable(why.unwrap_or_else(|| "it does not respond".to_owned()));
        if !is_new {
            return self.check_on(member, own, place, None).await.map_err(failed_here);
        }
        let others: Vec<NodeId> = online(&view).filter(|node| !member.is(*node)).collect();
        let reads =
            probe::run(self.env.random(), own, &others, |node, step| self.check_on(member, node, place, Some(step)));
        let reads = reads.await.map_err(failed_here)?;
        if let Some(failure) = reads.iter().filter_map(|read| read.as_ref().err()).max() {
            let alike = others.iter().zip(&reads).filter(|(_, read)| read.as_ref().err() == Some(failure));
            let names: Vec<&str> = alike.filter_map(|(node, _)| Some(view.node(*node)?.name.as_str())).collect();
            return Err(match failure {
                Some(why) => unusable(format!("on {}, {why}", names.join(", "))),
                None => refused(
                    ErrorKind::Unavailable,
                    format!("{} did not confirm that they can read {place}", names.join(", ")),
                    "try again when these hosts respond and are upgraded",
                ),
            });
        }
        let objects = (self.opener)(place).map_err(unusable)?;
        xsan_tier::in_time(&self.env, xsan_tier::mark(&*objects, view.cluster)).await.map_err(unusable)
    }

    /// Returns the hosts that have the marker, and those that cannot read the tier. The marker alone could be in several
    /// separate places, so a probe follows whenever other hosts have it than before.
    async fn survey(&self, member: &Member, place: &str, last: &mut Last) -> (Vec<NodeId>, Vec<NodeId>) {
        let nodes: Vec<NodeId> = online(&member.view()).collect();
        let markers = join_all(nodes.iter().map(|node| self.check_on(member, *node, place, None))).await;
        let select = |nodes: &[NodeId], results: &[Result<(), Failure>], is_meant: fn(&Result<(), Failure>) -> bool| {
            nodes.iter().zip(results).filter(|(_, result)| is_meant(result)).map(|(node, _)| *node).collect::<Vec<_>>()
        };
        let has_failed = |result: &Result<(), Failure>| matches!(result, Err(Some(_)));
        let (holders, mut failing) = (select(&nodes, &markers, Result::is_ok), select(&nodes, &markers, has_failed));
        let probed = Some((place.to_owned(), holders.clone()));
        if let [first, others @ ..] = &holders[..]
            && !others.is_empty()
            && last.probed != probed
            && let Ok(reads) = probe::run(self.env.random(), *first, others, |node, step| {
                self.check_on(member, node, place, Some(step))
            })
            .await
        {
            failing.extend(select(others, &reads, has_failed));
            last.probed = probed.filter(|_| reads.iter().all(Result::is_ok));
        }
        (holders, failing)
    }

    /// Checks every tier once, and records what has changed. Returns whether any host has failed.
    async fn check_all(&self, member: &Member, checks: &mut BTreeMap<PoolId, Last>) -> bool {
        let (view, mut changes) = (member.view(), Transaction::default());
        checks.retain(|pool, _| view.tiers.contains_key(pool));
        Unshared::delete_outdated(&view, &mut changes);
        for (pool, tier) in view.pools.values().filter_map(|pool| Some((pool, view.tiers.get(&pool.id)?))) {
            let last = checks.entry(pool.id).or_default();
            let (holders, failing) = self.survey(member, &tier.place, last).await;
            // A bucket that no host reaches says nothing about who shares it.
            if holders.is_empty() {
                last.found = None;
                continue;
            }
            let found = Unshared::judge(&view, pool, holders, failing);
            // One failed request must not start a recall.
            let is_certain = found.is_none() || found == last.found;
            if is_certain && found != Unshared::of(&view, pool.id) {
                Unshared::store(found.as_ref(), &view, pool.id, &mut changes);
            }
            last.found = found;
        }
        if !changes.is_empty()
            && let Err(error) = member.propose(changes.into()).await
        {
            tracing::info!(%error, "cannot record which hosts read the cold tier");
        }
        checks.values().any(|last| last.found.is_some())
    }
}

/// Runs until it is aborted or the metadata shuts down.
pub(crate) async fn watch(member: Member, tiers: Arc<ColdTiers>) {
    let (mut status, mut applied, mut checks) = (member.group.status(), member.group.subscribe(), BTreeMap::new());
    while member.own().is_some() {
        if member.leads() && (!member.view().tiers.is_empty() || !checks.is_empty()) {
            let has_failed = tiers.check_all(&member, &mut checks).await;
            member.env.sleep(if has_failed { EVERY.1 } else { EVERY.0 }).await;
            continue;
        }
        checks.clear();
        tokio::select! {
            biased;
            changed = status.changed() => if changed.is_err() { return },
            changed = applied.changed() => if changed.is_err() { return },
        }
    }
}
