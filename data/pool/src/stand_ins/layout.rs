//! Where stand-ins go, and which losses a segment survives with them. Pure functions of the map.

use crate::plan::hash;
use crate::view::{Link, View};
use lsm_block::store::stand_ins::StandIn;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_types::{DeviceId, PgId, Scheme, ShardIndex};

/// Where the shards of a segment with holes are.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Layout {
    pub(crate) pg: PgId,
    pub(crate) holes: Vec<ShardIndex>,
    pub(crate) stand_ins: BTreeSet<StandIn>,
}

impl Layout {
    fn holders<'a>(&self, view: &'a View, index: ShardIndex) -> impl Iterator<Item = &'a Arc<Link>> {
        self.stand_ins.iter().filter(move |one| one.index == index).filter_map(|one| view.link(one.device))
    }

    /// How many failure domains may be lost, whichever they are. Offline devices count with what they hold.
    /// `None`: fewer than k shards exist.
    pub(crate) fn survives(&self, view: &View, scheme: Scheme) -> Option<usize> {
        let domains_of = |index: usize| -> BTreeSet<&str> {
            let shard = ShardIndex(index as u8);
            let position = view.position(self.pg, index).filter(|_| !self.holes.contains(&shard));
            position.into_iter().chain(self.holders(view, shard)).map(|link| &*link.domain).collect()
        };
        let shards: Vec<BTreeSet<&str>> = (0..scheme.width()).map(domains_of).collect();
        let existing = shards.iter().filter(|domains| !domains.is_empty()).count();
        let left_after = |losses: usize| {
            // A shard in more domains than are lost is safe. Any other is assumed to go with the first of its domains.
            let mut at_risk: BTreeMap<&str, usize> = BTreeMap::new();
            for domain in shards.iter().filter(|domains| domains.len() <= losses).filter_map(BTreeSet::first) {
                *at_risk.entry(domain).or_default() += 1;
            }
            let mut counts: Vec<usize> = at_risk.into_values().collect();
            counts.sort_unstable();
            existing - counts.iter().rev().take(losses).sum::<usize>()
        };
        (0..=scheme.tolerates()).take_while(|&losses| left_after(losses) >= scheme.k()).last()
    }

    /// The stand-ins that the holes `wanted` still need, as far as devices other than `refused` can take them.
    pub(crate) fn plan(
        &self,
        view: &View,
        scheme: Scheme,
        wanted: &[ShardIndex],
        refused: &BTreeSet<DeviceId>,
    ) -> Vec<(ShardIndex, Arc<Link>)> {
        let positions: Vec<&Arc<Link>> = (0..scheme.width()).filter_map(|at| view.position(self.pg, at)).collect();
        // The domain of a hole has just failed, and will hold that shard itself.
        let failed: BTreeSet<&str> =
            self.holes.iter().filter_map(|hole| Some(&*view.position(self.pg, hole.0.into())?.domain)).collect();
        // Other classes are a last resort: with one domain, the seal would fail.
        let own_class = view.links().iter().filter(|link| link.is_eligible && link.up && !link.leaving);
        let mut own_domains = own_class.map(|link| &*link.domain).filter(|domain| !failed.contains(domain));
        let uses_any_class = own_domains.next().is_none_or(|first| own_domains.all(|domain| domain == first));
        let takes_shards = |link: &Link| !link.leaving && !link.is_witness() && (link.is_eligible || uses_any_class);
        let is_usable = |link: &&Arc<Link>| {
            let stays = takes_shards(link) || positions.iter().any(|position| position.device == link.device);
            link.up && stays && !failed.contains(&*link.domain)
        };
        // Another disk in the domain of a hole. It serves as well as the position, if only the position's disk has failed.
        let is_sibling = |hole: ShardIndex, link: &Link| {
            let position = view.position(self.pg, hole.0.into());
            link.up
                && takes_shards(link)
                && position.is_some_and(|at| at.domain == link.domain && at.device != link.device)
        };
        // Domains that hold, or will hold, the only copy of a shard.
        let mut taken: BTreeSet<&str> = positions.iter().map(|link| &*link.domain).collect();
        let mut open = Vec::new();
        for &hole in wanted {
            if self.holders(view, hole).any(|link| is_sibling(hole, link)) {
                continue;
            }
            let held: BTreeSet<&str> = self.holders(view, hole).filter(is_usable).map(|link| &*link.domain).collect();
            if held.len() <= scheme.tolerates() && !held.iter().any(|domain| taken.insert(domain)) {
                open.push((hole, held));
            }
        }
        let mut planned = Vec::new();
        for (hole, mut held) in open {
            let mut candidates: Vec<&Arc<Link>> =
                view.links().iter().filter(is_usable).filter(|link| !refused.contains(&link.device)).collect();
            let seed = u64::from(self.pg.index) << 8 | u64::from(hole.0);
            let zone = view.position(self.pg, hole.0.into()).and_then(|position| position.zone);
            candidates.sort_by_key(|link| (link.zone != zone, hash(seed, link.device.0 as u64)));
            if let Some(spare) = candidates.iter().copied().find(|&link| taken.insert(&*link.domain)) {
                planned.push((hole, Arc::clone(spare)));
                continue;
            }
            if scheme.k() == 1 {
                // All shards are the same bytes: a second one in a domain protects nothing.
                let siblings = view.links().iter().filter(|link| is_sibling(hole, link));
                let sibling = siblings.filter(|link| !refused.contains(&link.device)).max_by_key(|link| link.free);
                planned.extend(sibling.map(|link| (hole, Arc::clone(link))));
                continue;
            }
            for link in candidates {
                if held.len() <= scheme.tolerates() && held.insert(&*link.domain) {
                    planned.push((hole, Arc::clone(link)));
                }
            }
        }
        if planned.is_empty() && scheme.k() == 1 {
            planned.extend(wanted.first().copied().zip(self.witness(view, scheme, refused).cloned()));
        }
        planned
    }

    /// A device of the witness, if a replicated segment has no second copy (docs/design/hosts.md#the-witness).
    fn witness<'a>(&self, view: &'a View, scheme: Scheme, refused: &BTreeSet<DeviceId>) -> Option<&'a Arc<Link>> {
        let usable = view.links().iter().filter(|link| link.is_witness() && link.up && !link.leaving);
        let mut usable = usable.filter(|link| !refused.contains(&link.device)).peekable();
        usable.peek()?;
        let stored = (0..scheme.width()).filter(|index| !self.holes.contains(&ShardIndex(*index as u8)));
        let stand_ins = self.stand_ins.iter().filter_map(|one| view.link(one.device)).filter(|link| !link.leaving);
        let copies = stored.filter_map(|index| view.position(self.pg, index)).chain(stand_ins);
        let domains: BTreeSet<&str> = copies.map(|link| &*link.domain).collect();
        usable.filter(|link| domains.len() == 1 && !domains.contains(&*link.domain)).max_by_key(|link| link.free)
    }
}
