//! Which device holds which shard position of which placement group.
//!
//! Pure: functions of a [`Topology`], a [`Shape`] and, when there is one, the previous [`PgTable`]. No I/O, no clock,
//! no randomness; the same inputs give the same table on every machine (only integer and IEEE basic operations decide),
//! in whatever order the devices are listed. Reading order: [`topology`], [`table`], `hash`, [`mod@assign`],
//! [`holders`], [`mod@plan`], [`mod@check`].
//!
//! The rule: weighted highest-random-weight hashing over failure domains, then over the devices of a domain, with
//! bounded load. Positions are pinned. A shard's index is part of its bytes, so an ordered list that shifts would move
//! several times more data than a set that changes.
#![forbid(unsafe_code)]

pub mod assign;
pub mod check;
pub mod error;
mod hash;
pub mod holders;
pub mod plan;
pub mod redirect;
pub mod table;
mod targets;
pub mod topology;
mod zones;

pub use assign::{assign, assign_with_holes, assign_with_returns, suggested_pg_count};
pub use check::{DeviceLoad, Report, check};
pub use error::PlacementError;
pub use holders::{HOLDERS_MAX, Holders};
pub use plan::plan;
pub use redirect::{divert, redirect, revert};
pub use table::{FormerPositions, PgTable, Position, Shape};
pub use topology::{Device, DeviceState, FailureDomain, Topology};
