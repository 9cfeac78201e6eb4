//! The whole cluster in one thread from one seed, with crashes.
//!
//! Real nodes, pools, metadata, volume engine and NBD gateway run over a simulated clock, simulated disks and simulated
//! links. Guests check every answer against a model of what R7 allows. A planner lets things fail within the budget of
//! the pools' schemes. When the faults stop, invariants must hold. The same seed gives the same run, proved by the hash
//! of its trace. README.md tells what goes wrong, and what is missing.
//!
//! Reading order: [`executor`], [`disk`], [`link`], [`socket`], [`meta`], [`shape`], [`world`], [`gateway`], `keeper`,
//! [`model`], [`guest`], [`budget`], [`mix`], [`planner`], `ordeal`, `full`, `idle`, `absence`, `salvage`, [`operations`],
//! [`snapshots`], [`invariant`], [`canary`], [`run`].
#![forbid(unsafe_code)]

mod absence;
pub mod arguments;
pub mod bandwidth;
pub mod bucket;
pub mod budget;
pub mod canary;
mod clones;
mod compression;
pub mod daemons;
pub mod disk;
mod encryption;
pub mod executor;
mod full;
pub mod gateway;
pub mod guest;
mod heartbeat;
mod homes;
mod idle;
pub mod invariant;
mod keeper;
mod lag;
pub mod link;
pub mod meta;
pub mod mix;
pub mod model;
pub mod operations;
mod ordeal;
pub mod planner;
pub mod run;
mod salvage;
pub mod shape;
pub mod snapshots;
pub mod socket;
pub mod volume;
pub mod world;

pub use canary::Canary;
pub use daemons::{simulate_daemons, simulate_failed_disk, simulate_notifications};
pub use executor::{Dice, Executor, Limits, Owner, Stuck};
pub use model::{Broken, Model};
pub use run::{Failure, Options, Report, simulate};
pub use shape::Shape;

/// The first of these seeds in which a rule that is broken on purpose is seen.
#[must_use]
pub fn first_seen(canary: Canary, seeds: impl IntoIterator<Item = u64>) -> Option<Box<Failure>> {
    let options = Options { faults: 8, canary, ..Options::default() };
    let mut seeds = seeds.into_iter().filter(|seed| canary.matters_in(&Shape::draw(&mut Dice::new(*seed))));
    let run = if canary.is_of_daemons() { simulate_daemons } else { simulate };
    seeds.find_map(|seed| run(seed, options).err().filter(|failure| canary.is_seen_in(failure)))
}
