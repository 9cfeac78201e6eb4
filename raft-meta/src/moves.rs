//! Data movement (docs/design/placement.md#moves): the targets and holders of a pool's positions, and the commands that change them.
//!
//! The targets are `Pool::next`, and the origins `Pool::table`. The other holders are packed into the tables of `redirected`,
//! whose unused cells repeat the origin. Such a table is not a placement: its cells were targets at different times.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::{GIVE_UP_SINCE, OPTIONS_SINCE};
use crate::state::{MetaState, NodeState, Pool};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_placement::{Holders, PgTable, Position, Topology};
use xsan_types::{DeviceId, Epoch, PoolId};

/// Gives the positions of a pool the targets that the planner chooses. It starts a move, or changes the running one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// The pool.
    pub pool: PoolId,
    /// The pool's map epoch that the leader saw. The command is refused under any other.
    pub map_epoch: Epoch,
    /// Devices that are online and full.
    pub full: BTreeSet<DeviceId>,
    /// Devices that are online and have free space.
    pub available: BTreeSet<DeviceId>,
}

impl MetaState {
    /// The holders of a moving pool besides its targets, the origins last. A position may have the same device in several tables.
    pub fn tables_before<'a>(&'a self, pool: &'a Pool) -> Vec<&'a PgTable> {
        if pool.next.is_none() {
            return Vec::new();
        }
        let redirected = self.redirected.get(&pool.id).into_iter().flatten().rev();
        redirected.map(|table| &**table).chain([&*pool.table]).collect()
    }

    /// All holders of a pool, the targets first.
    pub(crate) fn tables_of<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a PgTable> {
        std::iter::once(pool.places()).chain(self.tables_before(pool))
    }

    /// Whether a pool may have data on a device.
    pub fn is_on(&self, pool: &Pool, device: DeviceId) -> bool {
        self.tables_of(pool).any(|table| table.holds(device))
    }

    /// Whether any pool may have data on a device.
    pub fn is_placed(&self, device: DeviceId) -> bool {
        self.pools.values().any(|pool| self.is_on(pool, device))
    }

    /// Whether a device may hold the only copy of something, and so cannot be removed.
    pub fn is_in_use(&self, device: DeviceId) -> bool {
        self.is_placed(device) || self.journals_on(device).next().is_some()
    }

    /// The holders of positions with another target that are not emptied yet.
    pub fn devices_to_empty(&self, pool: &Pool) -> BTreeSet<DeviceId> {
        let Some(next) = &pool.next else { return BTreeSet::new() };
        let mut left = BTreeSet::new();
        for table in self.tables_before(pool) {
            let pairs = table.positions.iter().flatten().zip(next.positions.iter().flatten());
            left.extend(pairs.filter(|(from, to)| from != to && to.is_some()).filter_map(|(from, _)| *from));
        }
        match self.emptied.get(&pool.id) {
            Some(emptied) => &left - emptied,
            None => left,
        }
    }

    /// The targets of the positions that are leaving a device.
    pub fn new_places_of(&self, pool: &Pool, device: DeviceId) -> BTreeSet<DeviceId> {
        let places = || pool.next.iter().flat_map(|next| next.positions.iter().flatten());
        let left = |table: &PgTable| {
            let pairs = table.positions.iter().flatten().zip(places());
            pairs
                .filter(|(from, to)| **from == Some(device) && from != to)
                .filter_map(|(_, to)| *to)
                .collect::<Vec<_>>()
        };
        self.tables_before(pool).into_iter().flat_map(left).collect()
    }

    /// The command that carries out `wanted` at the cluster's feature version; `None` if it would not change a running move.
    pub fn rebalance_command(&self, wanted: Rebalance) -> Option<Command> {
        let pool = self.pools.get(&wanted.pool)?;
        if self.version < OPTIONS_SINCE {
            return self.legacy_plan(pool, wanted);
        }
        let has_effect =
            pool.next.is_none() || self.plan(&self.topology_of(pool.id).ok()?, pool, &wanted).ok()? != *pool.places();
        has_effect.then_some(Command::Rebalance(wanted))
    }

    /// How many placement groups a pool had before its first split.
    fn first_groups(&self, id: PoolId) -> u32 {
        let current = || self.pools.get(&id).map_or(1, |pool| pool.table.shape().pg_count);
        self.first_groups.get(&id).copied().unwrap_or_else(current)
    }

    fn plan(&self, topology: &Topology, pool: &Pool, command: &Rebalance) -> Result<PgTable, MetaError> {
        let is_up = |device: &DeviceId| {
            let node = self.devices.get(device).and_then(|record| self.node(record.node));
            node.is_some_and(|node| node.state == NodeState::Up)
        };
        let mut returned = self.former_positions.get(&pool.id).cloned().unwrap_or_default();
        returned.retain(|device, _| pool.next.is_none() || is_up(device));
        let emptied = &self.emptied.get(&pool.id).cloned().unwrap_or_default();
        let holders = Holders { topology, targets: pool.places(), earlier: &self.tables_before(pool), emptied };
        let plan = |holders| {
            xsan_placement::plan(holders, self.first_groups(pool.id), &returned, &command.full, &command.available)
        };
        // Too few failure domains are left for a balanced table. The planner of a running move still replaces the lost targets that it can.
        let as_moving = Holders { earlier: &[&pool.table], ..holders };
        match plan(&holders) {
            Err(_) if self.version >= GIVE_UP_SINCE && !self.lost_targets(pool).is_empty() => Ok(plan(&as_moving)?),
            planned => Ok(planned?),
        }
    }

    /// The devices that were given up, and whose positions in a pool have no other target yet.
    pub fn lost_targets(&self, pool: &Pool) -> BTreeSet<DeviceId> {
        pool.places().positions.iter().flatten().flatten().copied().filter(|device| self.is_given_up(*device)).collect()
    }

    pub(crate) fn rebalance(&mut self, command: &Rebalance) -> Result<Outcome, MetaError> {
        let mut pool = self.pools.get(&command.pool).ok_or(MetaError::NoPool(command.pool))?.clone();
        if pool.map_epoch != command.map_epoch {
            return Err(MetaError::Outdated);
        }
        let (topology, split) = (self.topology_of(pool.id)?, self.split_count(&pool));
        if let Some(count) = split {
            pool.table = Arc::new(pool.table.split(count));
        }
        let (before, targets) = (pool.places(), self.plan(&topology, &pool, command)?);
        if split.is_some() {
            self.first_groups.insert(pool.id, self.first_groups(pool.id));
            self.bump_epoch();
            self.pools.insert(pool.id, Pool { map_epoch: self.epoch, ..pool.clone() });
        }
        let placed = before.devices();
        for at in before.all_positions().filter(|at| before.get(*at) != targets.get(*at)) {
            self.keep_holder(&pool, at);
            let Some(target) = targets.get(at) else { continue };
            // The next move is planned for devices with former positions: for a returned one that lacks some, and
            // for one that gets its first positions in a running move, which may be less than its share.
            let former = self.former_positions.entry(pool.id).or_default();
            let has_returned =
                pool.table.get(at) == Some(target) && former.get_mut(&target).is_some_and(|held| held.remove(&at));
            if pool.next.is_some() && !has_returned && !placed.contains(&target) {
                former.entry(target).or_default().insert(at);
            }
        }
        if pool.next.is_none() {
            self.forget_former_positions(pool.id, &topology);
        }
        if targets != *before {
            self.move_to(pool.id, targets);
        }
        self.prune_former_positions();
        Ok(Outcome::Done)
    }

    /// Records the target of a position as one of its holders, before a plan replaces it.
    fn keep_holder(&mut self, pool: &Pool, at: Position) {
        let (origin, target) = (pool.table.get(at), pool.places().get(at));
        if target == origin {
            return;
        }
        let tables = self.redirected.entry(pool.id).or_default();
        let find = |device| tables.iter().position(|table| table.get(at) == device);
        let index = find(target).or_else(|| find(origin)).unwrap_or(tables.len());
        if index == tables.len() {
            tables.push(Arc::clone(&pool.table));
        }
        Arc::make_mut(&mut tables[index]).set(at, target);
    }

    /// After a plan at rest, every device that accepts data has its share.
    pub(crate) fn forget_former_positions(&mut self, id: PoolId, topology: &Topology) {
        for (device, held) in self.former_positions.get_mut(&id).into_iter().flatten() {
            if topology.device(*device).is_some_and(|device| device.takes_data()) {
                held.clear();
            }
        }
    }

    /// Sets the targets. A holder that was emptied for the previous ones has to be emptied again.
    pub(crate) fn move_to(&mut self, id: PoolId, next: PgTable) {
        self.emptied.remove(&id);
        self.bump_epoch();
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.next = Some(Arc::new(next));
            pool.map_epoch = self.epoch;
        }
    }

    pub(crate) fn place_emptied(
        &mut self,
        id: PoolId,
        map_epoch: Epoch,
        device: DeviceId,
    ) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        if pool.next.is_none() {
            return Err(MetaError::NotMoving);
        }
        if pool.map_epoch != map_epoch {
            return Err(MetaError::Outdated);
        }
        let mut left = self.devices_to_empty(pool);
        if left.remove(&device) {
            self.emptied.entry(id).or_default().insert(device);
        }
        if left.is_empty() { self.end_move(id, true) } else { Ok(Outcome::Done) }
    }

    pub(crate) fn end_move(&mut self, id: PoolId, done: bool) -> Result<Outcome, MetaError> {
        let pool = self.pools.get_mut(&id).ok_or(MetaError::NoPool(id))?;
        let next = pool.next.take().ok_or(MetaError::NotMoving)?;
        self.emptied.remove(&id);
        self.redirected.remove(&id);
        if done {
            pool.table = next;
        }
        self.epoch = self.epoch.next();
        pool.map_epoch = self.epoch;
        self.prune_former_positions();
        Ok(Outcome::Done)
    }
}
