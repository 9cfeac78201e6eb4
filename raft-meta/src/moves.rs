//! Where a pool's data is while it moves (RFC 0006, RFC 0009, RFC 0028).

use crate::command::Outcome;
use crate::error::MetaError;
use crate::state::{MetaState, NodeState, Pool, shared};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_placement::{DeviceState, PgTable, assign_with_returns, divert, redirect, turn_back};
use xsan_types::{DeviceId, Epoch, PoolId};

/// Tables that a pool remembers while it moves: whoever looks for a shard may have to ask that many devices.
const REDIRECTS_MAX: usize = 16;
/// With more tables a move does not turn back. The rest is kept for hosts that die.
const TURNS_BACK_MAX: usize = 10;
/// With more it is not diverted. The rest is kept for hosts that return.
const DIVERSIONS_MAX: usize = 8;

/// A table that several versions of the state share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SharedTable(#[serde(with = "shared")] Arc<PgTable>);

impl MetaState {
    /// While a pool moves: the tables before the one that is written by, the newest first.
    #[must_use]
    pub fn tables_before<'a>(&'a self, pool: &'a Pool) -> Vec<&'a PgTable> {
        if pool.next.is_none() {
            return Vec::new();
        }
        let redirected = self.redirected.get(&pool.id).into_iter().flatten().rev();
        redirected.map(|table| &*table.0).chain([&*pool.table]).collect()
    }

    /// Every table by which a pool may have data somewhere.
    pub(crate) fn tables_of<'a>(&'a self, pool: &'a Pool) -> impl Iterator<Item = &'a PgTable> {
        std::iter::once(pool.places()).chain(self.tables_before(pool))
    }

    /// Whether a pool may have data on a device.
    #[must_use]
    pub fn is_on(&self, pool: &Pool, device: DeviceId) -> bool {
        self.tables_of(pool).any(|table| table.holds(device))
    }

    /// Whether any pool may have data on a device.
    #[must_use]
    pub fn is_placed(&self, device: DeviceId) -> bool {
        self.pools.values().any(|pool| self.is_on(pool, device))
    }

    /// Whether a device may hold what nobody else has: it is not forgotten then.
    #[must_use]
    pub fn is_in_use(&self, device: DeviceId) -> bool {
        self.is_placed(device) || self.journals_on(device).next().is_some()
    }

    /// Devices that hold shards of a pool which now belong elsewhere, and have not said that all of them are there.
    #[must_use]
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

    /// Where the positions are now that a device had before, while a pool moves.
    #[must_use]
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

    pub(crate) fn plan_move(&mut self, id: PoolId, holes_allowed: bool) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        if pool.next.is_some() {
            return Err(MetaError::Moving);
        }
        let least = if holes_allowed { pool.scheme.k() } else { pool.scheme.width() };
        let topology = self.topology()?;
        let former = self.former_positions.get(&id).cloned().unwrap_or_default();
        let next = assign_with_returns(&topology, pool.table.shape(), least, Some(&pool.table), &former)?;
        if next != *pool.table {
            self.move_to(id, next);
        }
        for (device, held) in self.former_positions.get_mut(&id).into_iter().flatten() {
            if topology.device(*device).is_some_and(|device| device.takes_data()) {
                held.clear();
            }
        }
        self.prune_former_positions();
        Ok(Outcome::Done)
    }

    pub(crate) fn redirect_move(&mut self, id: PoolId) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        // Used all the same: from now on all hosts know it (RFC 0011).
        let Some(next) = pool.next.clone() else { return Ok(Outcome::Done) };
        let before = self.tables_before(pool);
        if before.len() > REDIRECTS_MAX {
            return Err(MetaError::Moving);
        }
        let emptied = self.emptied.get(&id).cloned().unwrap_or_default();
        let redirected = redirect(&self.topology()?, &next, &before, &emptied);
        if redirected != *next {
            self.move_on(id, next, redirected);
        }
        Ok(Outcome::Done)
    }

    /// The places of a pool that moves, with what returned devices can have back; `None`: that is nothing.
    #[must_use]
    pub fn turned_back(&self, pool: &Pool) -> Option<PgTable> {
        let (next, before) = (pool.next.as_ref()?, self.tables_before(pool));
        let is_back = |device: &DeviceId| {
            let record = self.devices.get(device).filter(|record| record.state == DeviceState::In);
            record.and_then(|record| self.node(record.node)).is_some_and(|node| node.state == NodeState::Up)
        };
        let mut returned = self.former_positions.get(&pool.id)?.clone();
        returned.retain(|device, former| is_back(device) && !former.is_empty());
        if returned.is_empty() || before.len() > TURNS_BACK_MAX {
            return None;
        }
        let emptied = self.emptied.get(&pool.id).cloned().unwrap_or_default();
        Some(turn_back(&self.topology().ok()?, next, &before, &emptied, &returned)).filter(|turned| turned != &**next)
    }

    pub(crate) fn turn_back(&mut self, id: PoolId) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        let Some((next, turned)) = pool.next.clone().zip(self.turned_back(pool)) else { return Ok(Outcome::Done) };
        for (device, former) in self.former_positions.get_mut(&id).into_iter().flatten() {
            if turned.positions_of(*device).ne(next.positions_of(*device)) {
                *former = &*former - &turned.positions_of(*device).collect();
            }
        }
        self.move_on(id, next, turned);
        Ok(Outcome::Done)
    }

    /// The places of a pool that moves, as [`crate::Command::Divert`] would leave them; `None`: as they are.
    #[must_use]
    pub fn diverted(&self, pool: &Pool, from: &BTreeSet<DeviceId>, to: &BTreeSet<DeviceId>) -> Option<PgTable> {
        let (next, before) = (pool.next.as_ref()?, self.tables_before(pool));
        if from.is_empty() || before.len() > DIVERSIONS_MAX {
            return None;
        }
        let to = to - &next.positions.iter().flatten().flatten().copied().collect();
        if to.is_empty() {
            return None;
        }
        let emptied = self.emptied.get(&pool.id).cloned().unwrap_or_default();
        Some(divert(&self.topology().ok()?, next, &before, &emptied, (from, &to)))
            .filter(|diverted| diverted != &**next)
    }

    pub(crate) fn divert(
        &mut self,
        id: PoolId,
        from: &BTreeSet<DeviceId>,
        to: &BTreeSet<DeviceId>,
    ) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        let Some((next, diverted)) = pool.next.clone().zip(self.diverted(pool, from, to)) else {
            return Ok(Outcome::Done);
        };
        // They may have less than their share. The next move is planned for devices with former positions.
        for device in to.iter().filter(|device| diverted.holds(**device) && !next.holds(**device)) {
            self.former_positions
                .entry(id)
                .or_default()
                .entry(*device)
                .or_default()
                .extend(diverted.positions_of(*device));
        }
        self.move_on(id, next, diverted);
        Ok(Outcome::Done)
    }

    /// Puts other places in the stead of those that data is on its way to.
    fn move_on(&mut self, id: PoolId, before: Arc<PgTable>, next: PgTable) {
        self.redirected.entry(id).or_default().push(SharedTable(before));
        // What was seen before says nothing of the new places.
        self.emptied.remove(&id);
        self.move_to(id, next);
    }

    fn move_to(&mut self, id: PoolId, next: PgTable) {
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
