//! The map of a pool: which device holds which position, who is up. Swapped as a whole.

use crate::error::PoolError;
use crate::helper::Helper;
use crate::load::{Load, Loads};
use crate::stand_ins::StandIns;
use lsm_block::store::Revisions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xsan_types::{DeviceId, Epoch, PgId, PoolId};
use xsan_wire::node::{NodeApi, NodeError, NodeResult};

/// The most placement groups that a pool can have.
const GROUPS_MAX: u32 = 1 << 20;

/// A device as the pool's user knows it.
#[derive(Clone)]
pub struct DeviceView {
    /// The node that serves it. Devices of one node share one handle (same `Arc`).
    pub node: Arc<dyn NodeApi>,
    /// What fails together with it, by any name: two members of a set are never in the same domain.
    pub domain: Arc<str>,
    /// Whether it is believed to answer. Devices that are not up are not asked.
    pub up: bool,
    /// Whether it is being emptied: it carries no new journal members.
    pub leaving: bool,
    /// Free bytes, roughly; 0 when unknown.
    pub free: u64,
    /// Whether new data found no space on it when it was asked last.
    pub is_full: bool,
    /// Whether the pool's user runs on its node.
    pub is_local: bool,
    /// Its node as a helper. `None`: the pool's user computes the shards that it misses.
    pub helper: Option<Arc<dyn Helper>>,
}

/// The map of one pool under one epoch.
#[derive(Clone, Default)]
pub struct PoolView {
    /// Version of the cluster map; carried by shard writes.
    pub epoch: Epoch,
    /// Per placement group its devices in the order of the shard index (`placement::PgTable::positions`).
    pub table: Vec<Vec<Option<DeviceId>>>,
    /// While data moves: where it was, the newest table first, each in the shape of `table`. Reads that find nothing at a position's device
    /// try these (P11).
    pub before: Vec<Vec<Vec<Option<DeviceId>>>>,
    /// Group and index of the positions that have a place, present or past, which was marked lost.
    pub given_up: BTreeSet<(u32, usize)>,
    /// Devices that were marked lost. They are not in `devices`, and count as having nothing (docs/design/disks.md#giving-up).
    pub lost: BTreeSet<DeviceId>,
    /// All devices of the pool, also those that hold no position.
    pub devices: BTreeMap<DeviceId, DeviceView>,
    /// When shards that their positions cannot store are kept elsewhere.
    pub stand_ins: StandIns,
    /// When devices and groups last changed. Without it, every change makes every volume check all devices.
    pub revisions: Option<Arc<Revisions>>,
    /// The devices that are not of the pool's class (docs/design/placement.md#device-classes).
    pub other_class: BTreeSet<DeviceId>,
    /// The devices of its journal class, if it has one.
    pub journal_class: Option<BTreeSet<DeviceId>>,
    /// The pool for the index of its volumes.
    pub index_pool: Option<PoolId>,
    /// The devices of the witness (docs/design/hosts.md#the-witness). They are also in `other_class`.
    pub witness: BTreeSet<DeviceId>,
    /// The devices in the zone of the pool's user.
    pub nearby: BTreeSet<DeviceId>,
    /// If the pool has several copies in each zone: the number of the zone of each device in one of them.
    pub zones: BTreeMap<DeviceId, usize>,
    /// How many copies that is.
    pub copies_per_zone: usize,
}

/// How well a device suits the journals of a pool, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JournalRank {
    Preferred,
    DataClass,
    OtherClass,
    Witness,
}

impl PoolView {
    fn journal_rank(&self, device: DeviceId) -> JournalRank {
        match &self.journal_class {
            _ if self.witness.contains(&device) => JournalRank::Witness,
            Some(devices) if devices.contains(&device) => JournalRank::Preferred,
            _ if self.other_class.contains(&device) => JournalRank::OtherClass,
            Some(_) => JournalRank::DataClass,
            None => JournalRank::Preferred,
        }
    }

    /// Whether an owner has to look at its sets and holes again: anything but free space differs.
    pub(crate) fn differs(&self, other: &Self) -> bool {
        let same_device = |a: &DeviceView, b: &DeviceView| {
            Arc::ptr_eq(&a.node, &b.node) && a.up == b.up && a.leaving == b.leaving && a.domain == b.domain
        };
        self.epoch != other.epoch
            || self.table != other.table
            || self.before != other.before
            || self.stand_ins != other.stand_ins
            || self.revisions.as_ref().map(|it| it.number) != other.revisions.as_ref().map(|it| it.number)
            || !self.devices.keys().eq(other.devices.keys())
            || !self.devices.values().zip(other.devices.values()).all(|(a, b)| same_device(a, b))
    }
}

/// A device with its load, as every call uses it.
pub(crate) struct Link {
    pub(crate) device: DeviceId,
    pub(crate) node: Arc<dyn NodeApi>,
    pub(crate) domain: Arc<str>,
    pub(crate) up: bool,
    pub(crate) leaving: bool,
    pub(crate) free: u64,
    pub(crate) is_local: bool,
    pub(crate) is_nearby: bool,
    /// See [`PoolView::zones`].
    pub(crate) zone: Option<usize>,
    pub(crate) helper: Option<Arc<dyn Helper>>,
    pub(crate) load: Arc<Load>,
    /// It is of the pool's class.
    pub(crate) is_eligible: bool,
    pub(crate) journal_rank: JournalRank,
}

impl Link {
    pub(crate) fn is_witness(&self) -> bool {
        self.journal_rank == JournalRank::Witness
    }
}

/// Where the shards of a position may be: its device, and while data moves those where it was.
pub(crate) struct Holders<'a> {
    /// Asked first; up.
    pub(crate) first: &'a Arc<Link>,
    /// Asked one after the other if that has nothing or is silent; up.
    others: Vec<&'a Arc<Link>>,
    /// There is another one, which is down.
    other_is_offline: bool,
    /// Of the map that says so.
    epoch: Epoch,
}

impl<'a> Holders<'a> {
    /// One device and no other.
    pub(crate) fn only(first: &'a Arc<Link>, epoch: Epoch) -> Self {
        Self { first, others: Vec::new(), other_is_offline: false, epoch }
    }

    /// Puts a question about a shard, to the first device at once. The answer is `NotFound` only if the shard is nowhere.
    pub(crate) fn ask<T: Send + 'static>(
        &self,
        question: impl Fn(&Link) -> NodeResult<T> + Send + Sync + 'static,
    ) -> NodeResult<T> {
        let answer = question(self.first);
        if self.others.is_empty() && !self.other_is_offline {
            return answer;
        }
        let first = Arc::clone(self.first);
        let others: Vec<Arc<Link>> = self.others.iter().map(|link| Arc::clone(link)).collect();
        let (other_is_offline, epoch) = (self.other_is_offline, self.epoch);
        Box::pin(async move {
            let answer = answer.await;
            let is_silent = matches!(answer, Err(NodeError::Unavailable));
            if !is_silent && !is_absent(&answer) {
                return answer;
            }
            let mut newer = None;
            for link in &others {
                match question(link).await {
                    // Its shard may be where this map does not look.
                    Err(NodeError::StaleEpoch { current }) if current > epoch => newer = Some(current),
                    other if !is_absent(&other) => return other,
                    _ => {}
                }
            }
            // A shard that moves is at its new place before it goes from the old one.
            let answer = if is_silent { answer } else { question(&first).await };
            match (answer, newer) {
                (Err(NodeError::NotFound), Some(current)) => Err(NodeError::StaleEpoch { current }),
                (Err(NodeError::NotFound), None) if other_is_offline => Err(NodeError::Unavailable),
                (answer, _) => answer,
            }
        })
    }
}

fn is_absent<T>(answer: &Result<T, NodeError>) -> bool {
    matches!(answer, Err(NodeError::NotFound | NodeError::StaleEpoch { .. }))
}

/// A [`PoolView`] resolved for quick look-ups.
pub(crate) struct View {
    pub(crate) map: Arc<PoolView>,
    pool: PoolId,
    /// Index into `links` per position.
    groups: Vec<Box<[Option<u32>]>>,
    /// The same where data was, while it moves, the newest first.
    before: Vec<Vec<Box<[Option<u32>]>>>,
    /// Ordered by device.
    links: Vec<Arc<Link>>,
    /// The groups with the most positions up, and how many those have.
    pub(crate) best: Vec<u32>,
    pub(crate) best_up: usize,
    /// Each node once.
    pub(crate) nodes: Vec<Arc<dyn NodeApi>>,
    /// Failure domains that are not leaving, up or not.
    pub(crate) domains: usize,
    pub(crate) witness: Option<Arc<dyn NodeApi>>,
    /// Only one failure domain and the witness are online.
    pub(crate) relies_on_witness: bool,
}

impl View {
    /// Resolves a map.
    pub(crate) fn resolve(pool: PoolId, width: usize, map: &Arc<PoolView>, loads: &Loads) -> Result<Self, PoolError> {
        if map.table.is_empty() {
            return Err(PoolError::NoGroups);
        }
        let mut rows = map.table.iter().chain(map.before.iter().flatten()).enumerate();
        if let Some((group, row)) = rows.find(|(_, row)| row.len() != width) {
            return Err(PoolError::Width { group, found: row.len(), expected: width });
        }
        let links: Vec<Arc<Link>> = map
            .devices
            .iter()
            .map(|(&device, view)| {
                Arc::new(Link {
                    device,
                    node: Arc::clone(&view.node),
                    domain: Arc::clone(&view.domain),
                    up: view.up,
                    leaving: view.leaving,
                    free: view.free,
                    is_local: view.is_local,
                    is_nearby: map.nearby.contains(&device),
                    zone: map.zones.get(&device).copied(),
                    helper: view.helper.clone(),
                    load: loads.of(device),
                    is_eligible: !map.other_class.contains(&device),
                    journal_rank: map.journal_rank(device),
                })
            })
            .collect();
        let slot = |device: &Option<DeviceId>| {
            let device = (*device)?;
            links.binary_search_by_key(&device, |link| link.device).ok().and_then(|at| u32::try_from(at).ok())
        };
        let resolve = |table: &[Vec<Option<DeviceId>>]| -> Vec<Box<[Option<u32>]>> {
            table.iter().map(|row| row.iter().map(slot).collect()).collect()
        };
        let groups = resolve(&map.table);
        let before = map.before.iter().map(|table| resolve(table)).collect();
        let is_up = |at: &&u32| links[**at as usize].up;
        let ups: Vec<usize> = groups.iter().map(|group| group.iter().flatten().filter(is_up).count()).collect();
        let best_up = ups.iter().copied().max().unwrap_or(0);
        let best = (0..).zip(ups).filter(|(_, up)| *up == best_up).map(|(index, _)| index).collect();
        let mut nodes: Vec<Arc<dyn NodeApi>> = Vec::new();
        for link in &links {
            if !nodes.iter().any(|node| Arc::ptr_eq(node, &link.node)) {
                nodes.push(Arc::clone(&link.node));
            }
        }
        let domains =
            links.iter().filter(|link| !link.leaving).map(|link| &*link.domain).collect::<BTreeSet<_>>().len();
        let witness = links.iter().find(|link| link.is_witness()).map(|link| Arc::clone(&link.node));
        let online = links.iter().filter(|link| link.up && !link.is_witness()).map(|link| &link.domain);
        let relies_on_witness = witness.is_some() && online.collect::<BTreeSet<_>>().len() == 1;
        Ok(Self {
            witness,
            relies_on_witness,
            map: Arc::clone(map),
            pool,
            groups,
            before,
            links,
            best,
            best_up,
            nodes,
            domains,
        })
    }

    /// Devices, ordered by id.
    pub(crate) fn links(&self) -> &[Arc<Link>] {
        &self.links
    }

    /// A device, up or not.
    pub(crate) fn link(&self, device: DeviceId) -> Option<&Arc<Link>> {
        let at = self.links.binary_search_by_key(&device, |link| link.device).ok()?;
        self.links.get(at)
    }

    /// The row of a group in the tables. A group beyond their end comes from a split that this map does not know yet, and has the
    /// row of its parent (docs/design/placement.md#placement-groups). The name of a stand-in has no row.
    pub(crate) fn row(&self, pg: PgId) -> u32 {
        if pg.index < GROUPS_MAX { pg.index % self.groups.len() as u32 } else { pg.index }
    }

    /// The device of a position, up or not; nothing for a hole and for groups of other pools.
    pub(crate) fn position(&self, pg: PgId, index: usize) -> Option<&Arc<Link>> {
        if pg.pool != self.pool {
            return None;
        }
        let group = self.groups.get(self.row(pg) as usize)?;
        self.links.get(usize::try_from((*group.get(index)?)?).ok()?)
    }

    /// Where a position was before it moved, if it moves, the newest place first.
    pub(crate) fn former_holders(&self, pg: PgId, index: usize) -> Vec<&Arc<Link>> {
        let mut found: Vec<&Arc<Link>> = Vec::new();
        if pg.pool != self.pool || self.before.is_empty() {
            return found;
        }
        let now = self.position(pg, index).map(|link| link.device);
        for table in &self.before {
            let at = table.get(self.row(pg) as usize).and_then(|group| *group.get(index)?);
            let Some(link) = at.and_then(|at| self.links.get(at as usize)) else { continue };
            if Some(link.device) != now && found.iter().all(|other| other.device != link.device) {
                found.push(link);
            }
        }
        found
    }

    /// The devices that may have a position's shards; nothing if none of them is up.
    pub(crate) fn readable(&self, pg: PgId, index: usize) -> Option<Holders<'_>> {
        let (now, before) = (self.position(pg, index), self.former_holders(pg, index));
        let other_is_offline = now.into_iter().chain(before.iter().copied()).any(|link| !link.up);
        let mut up = now.into_iter().chain(before).filter(|link| link.up);
        Some(Holders { first: up.next()?, others: up.collect(), other_is_offline, epoch: self.map.epoch })
    }

    /// Whether no device has the position, nor had it before: nobody who returns will bring its shards.
    pub(crate) fn is_hole(&self, pg: PgId, index: usize) -> bool {
        pg.pool == self.pool && self.position(pg, index).is_none() && self.former_holders(pg, index).is_empty()
    }

    /// Whether the target of a position was marked lost, so that its shards have no place until the map changes.
    pub(crate) fn has_lost_target(&self, pg: PgId, index: usize) -> bool {
        self.map.given_up.contains(&(self.row(pg), index)) && self.position(pg, index).is_none()
    }

    /// Whether a device has a position, or had one before the running move.
    pub(crate) fn is_holder(&self, device: DeviceId) -> bool {
        let mut slots = self.before.iter().chain([&self.groups]).flatten().flatten().flatten();
        slots.any(|&at| self.links.get(at as usize).is_some_and(|link| link.device == device))
    }

    /// Whether all failure domains but one were marked lost. Nothing can have a second copy then (P3).
    pub(crate) fn has_one_domain_left(&self) -> bool {
        !self.map.lost.is_empty() && self.domains <= 1
    }

    /// The devices of a group's positions.
    pub(crate) fn devices_of(&self, group: u32) -> impl Iterator<Item = DeviceId> {
        let positions = self.groups.get(group as usize).into_iter().flatten().flatten();
        positions.filter_map(|&at| Some(self.links.get(at as usize)?.device))
    }

    /// The indexes of all groups.
    pub(crate) fn groups(&self) -> std::ops::Range<u32> {
        0..self.groups.len() as u32
    }

    /// Whether one of a group's positions lies on one of these devices.
    pub(crate) fn lies_on(&self, group: u32, devices: &BTreeSet<DeviceId>) -> bool {
        self.devices_of(group).any(|device| devices.contains(&device))
    }

    /// Whether a node has a device that is up.
    pub(crate) fn is_up(&self, node: &Arc<dyn NodeApi>) -> bool {
        self.links.iter().any(|link| link.up && Arc::ptr_eq(&link.node, node))
    }

    pub(crate) fn is_witness(&self, node: &Arc<dyn NodeApi>) -> bool {
        self.witness.as_ref().is_some_and(|witness| Arc::ptr_eq(witness, node))
    }

    /// Each node that has a device that is up, except the witness.
    pub(crate) fn nodes_up(&self) -> Vec<&Arc<dyn NodeApi>> {
        self.nodes.iter().filter(|node| self.is_up(node) && !self.is_witness(node)).collect()
    }

    /// The device of a position if it is up.
    pub(crate) fn up_position(&self, pg: PgId, index: usize) -> Option<&Arc<Link>> {
        self.position(pg, index).filter(|link| link.up)
    }
}
