//! The four commands that plan moves before feature version 19 (docs/design/placement.md#older-feature-versions).
//! Each adds one complete table.
//!
//! Frozen: they are in stored logs, which must always give the same state.

use crate::command::{Command, Outcome};
use crate::error::MetaError;
use crate::format::REVERT_SINCE;
use crate::moves::Rebalance;
use crate::state::{MetaState, NodeState, Pool};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_placement::{DeviceState, PgTable, assign_with_returns, divert, redirect, revert};
use xsan_types::{DeviceId, PoolId};

/// Tables that a pool remembers while it moves: whoever looks for a shard may have to ask that many devices.
const REDIRECTS_MAX: usize = 16;
/// With more tables a move does not revert. The rest is kept for hosts that die.
const REVERTS_MAX: usize = 10;
/// With more it is not diverted. The rest is kept for hosts that return.
const DIVERSIONS_MAX: usize = 8;

impl MetaState {
    /// The older command that comes closest to `wanted`. The simulator needs it to begin the moves that an upgrade must continue.
    pub(crate) fn legacy_plan(&self, pool: &Pool, wanted: Rebalance) -> Option<Command> {
        let Rebalance { pool: id, full: from, available: to, .. } = wanted;
        let is_out =
            |device: &DeviceId| self.devices.get(device).is_some_and(|record| record.state == DeviceState::Out);
        if pool.next.is_none() {
            Some(Command::PlanMove { pool: id, holes_allowed: false })
        } else if self.version >= REVERT_SINCE && self.reverted(pool).is_some() {
            Some(Command::RevertMove { pool: id })
        } else if self.version >= REVERT_SINCE && self.diverted(pool, &from, &to).is_some() {
            Some(Command::Divert { pool: id, from, to })
        } else {
            pool.places().devices().iter().any(is_out).then_some(Command::RedirectMove { pool: id })
        }
    }

    pub(super) fn plan_move(&mut self, id: PoolId, holes_allowed: bool) -> Result<Outcome, MetaError> {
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
        self.forget_former_positions(id, &topology);
        self.prune_former_positions();
        Ok(Outcome::Done)
    }

    pub(super) fn redirect_move(&mut self, id: PoolId) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        // Used all the same: from now on all hosts know it (docs/design/metadata.md#feature-versions).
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
    pub fn reverted(&self, pool: &Pool) -> Option<PgTable> {
        let (next, before) = (pool.next.as_ref()?, self.tables_before(pool));
        let is_back = |device: &DeviceId| {
            let record = self.devices.get(device).filter(|record| record.state == DeviceState::In);
            record.and_then(|record| self.node(record.node)).is_some_and(|node| node.state == NodeState::Up)
        };
        let mut returned = self.former_positions.get(&pool.id)?.clone();
        returned.retain(|device, former| is_back(device) && !former.is_empty());
        if returned.is_empty() || before.len() > REVERTS_MAX {
            return None;
        }
        let emptied = self.emptied.get(&pool.id).cloned().unwrap_or_default();
        Some(revert(&self.topology().ok()?, next, &before, &emptied, &returned)).filter(|turned| turned != &**next)
    }

    pub(super) fn revert(&mut self, id: PoolId) -> Result<Outcome, MetaError> {
        let pool = self.pools.get(&id).ok_or(MetaError::NoPool(id))?;
        let Some((next, turned)) = pool.next.clone().zip(self.reverted(pool)) else { return Ok(Outcome::Done) };
        for (device, former) in self.former_positions.get_mut(&id).into_iter().flatten() {
            if turned.positions_of(*device).ne(next.positions_of(*device)) {
                *former = &*former - &turned.positions_of(*device).collect();
            }
        }
        self.move_on(id, next, turned);
        Ok(Outcome::Done)
    }

    /// The places of a pool that moves, as [`crate::Command::Divert`] would leave them; `None`: as they are.
    fn diverted(&self, pool: &Pool, from: &BTreeSet<DeviceId>, to: &BTreeSet<DeviceId>) -> Option<PgTable> {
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

    pub(super) fn divert(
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
        self.redirected.entry(id).or_default().push(before);
        self.move_to(id, next);
    }
}
