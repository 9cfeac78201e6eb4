//! The hosts that can read the cold tier of a pool (docs/design/object-storage.md#readers-of-a-cold-tier). No I/O.

use crate::maps::domain;
use raft_meta::{MetaState, Node, Pool, Record, Table, Tier, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_placement::FailureDomain;
use xsan_types::{DeviceId, NodeId, PoolId};

const PREFIX: &str = "readers/";

/// Exists for a pool while some host cannot read its tier (docs/format/cold.md).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unshared {
    /// The location that was checked.
    pub place: String,
    /// The hosts that have the tier's marker, and therefore may have its objects.
    pub holders: Vec<NodeId>,
    /// The hosts that lack the marker, or do not see what the first holder writes.
    pub failing: Vec<NodeId>,
    /// It is a directory, and the other hosts are too few for the redundancy of the pool.
    pub is_recalled: bool,
}

impl Record for Unshared {
    const TABLE: Table = Table::ColdScrub;
}

impl Unshared {
    /// That of a pool's present tier.
    pub fn of(view: &MetaState, pool: PoolId) -> Option<Self> {
        let place = &view.tiers.get(&pool)?.place;
        view.record::<Self>(None, &format!("{PREFIX}{}", pool.0)).ok()?.filter(|it| it.place == *place)
    }

    /// What follows from a check; `None` if no host has failed it.
    pub fn judge(view: &MetaState, pool: &Pool, holders: Vec<NodeId>, failing: Vec<NodeId>) -> Option<Self> {
        let place = view.tiers.get(&pool.id).filter(|_| !failing.is_empty())?.place.clone();
        // A silent host may well read it, and an S3 server does not fail with the hosts that reach it.
        let readers = view.data_nodes().filter(|node| !failing.contains(&node.id));
        let is_recalled = !place.starts_with("s3:") && domains(readers, pool) < domains_needed(view, pool);
        Some(Self { place, holders, failing, is_recalled })
    }

    /// Stores or deletes the record of a pool.
    pub fn store(this: Option<&Self>, view: &MetaState, pool: PoolId, changes: &mut Transaction) {
        let name = format!("{PREFIX}{}", pool.0);
        match this {
            Some(this) => changes.put(view, None, &name, this),
            None => changes.delete::<Self>(view, None, &name),
        }
    }

    /// Deletes the records of tiers that were removed.
    pub fn delete_outdated(view: &MetaState, changes: &mut Transaction) {
        let pools = view.records::<Self>(None).filter_map(|(name, _)| name.strip_prefix(PREFIX)?.parse().ok());
        for pool in pools.map(PoolId).filter(|pool| Self::of(view, *pool).is_none()) {
            Self::store(None, view, pool, changes);
        }
    }
}

/// The tier of a pool as hosts apply it: one that too few of them can read is recalled.
pub fn tier_in_force(view: &MetaState, pool: PoolId) -> Option<Tier> {
    let mut tier = view.tiers.get(&pool)?.clone();
    if Unshared::of(view, pool).is_some_and(|it| it.is_recalled) {
        tier.cold_after_seconds = 0;
    }
    Some(tier)
}

/// What fails together with a node's access to the tier.
pub fn domain_of(node: &Node, pool: &Pool) -> String {
    let level = if pool.failure_domain == FailureDomain::Device { FailureDomain::Node } else { pool.failure_domain };
    domain(node, DeviceId(0), level)
}

fn domains<'a>(nodes: impl Iterator<Item = &'a Node>, pool: &Pool) -> usize {
    nodes.map(|node| domain_of(node, pool)).collect::<BTreeSet<_>>().len()
}

/// The failure domains that must read an object before its shards are freed: one more than may fail, and at least two, as far
/// as the cluster has them.
pub fn domains_needed(view: &MetaState, pool: &Pool) -> usize {
    (pool.scheme.tolerates().max(1) + 1).min(domains(view.data_nodes(), pool))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Command;

    #[test]
    fn a_tier_is_recalled_while_no_more_hosts_read_it_than_may_fail() {
        let (mut state, pool) = (crate::testing::cluster(6, "4+2", 32), PoolId(1));
        let tier = |place: &str| Some(Tier { place: place.into(), cold_after_seconds: 60 });
        state.apply(&Command::SetTier { pool, tier: tier("/a") }).unwrap();
        for (readers, seconds) in [(3, 60), (6, 60), (2, 0)] {
            let (holders, failing) = (1..=6).map(NodeId).partition(|node| node.0 <= readers);
            let (found, mut changes) =
                (Unshared::judge(&state, &state.pools[&pool], holders, failing), Transaction::default());
            assert_eq!(found.is_some(), readers < 6);
            Unshared::store(found.as_ref(), &state, pool, &mut changes);
            state.apply(&changes.into()).unwrap();
            assert_eq!(tier_in_force(&state, pool).unwrap().cold_after_seconds, seconds);
        }
        let bytes = postcard::to_vec(&Unshared::of(&state, pool).unwrap()).unwrap();
        assert_eq!(bytes, b"\x02/a\x02\x01\x02\x04\x03\x04\x05\x06\x01");
        state.apply(&Command::SetTier { pool, tier: tier("/b") }).unwrap();
        assert_eq!(tier_in_force(&state, pool), tier("/b"));
    }
}
