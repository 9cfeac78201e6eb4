//! Whole daemons, as `xsan node run` starts them: who joins, who is up, who serves, and how a pool heals.
//! They talk over simulated connections, by the bytes that travel between hosts.
//!
//! One thing at a time goes wrong, so that nothing may be lost, no guest may see an error, and each must go on soon.
//! Only at the end more is lost than the pool survives. With `beyond` that happens from the start.

mod admin;
mod automation;
mod backups;
mod beyond;
mod changes;
mod chassis;
mod classes;
mod clocks;
mod cold_sweep;
mod delays;
mod devices;
mod domains;
mod features;
mod fleet;
mod full_pool;
mod guest;
pub mod hardware;
mod healing;
mod idle;
mod images;
mod jobs;
mod links;
mod liveness;
mod machine;
mod mixed;
mod network;
mod notifications;
mod passing;
mod redundancy;
mod reserve;
mod restarts;
mod scale;
mod sites;
mod sources;
mod space;
mod stalls;
mod story;
mod traffic;
mod upgrade;
mod waits;
mod witness;

pub use cold_sweep::{BucketFault, simulate_returning_objects, sweep_cold_tier};
pub use delays::simulate_delayed_requests;
pub use domains::simulate_guests;
pub use features::{Coverage, Feature, Features};
pub use full_pool::simulate_full_pool;
pub use images::simulate_images;
pub use jobs::{simulate_drain_after_changes, simulate_missed_report};
pub use liveness::{Case, LASTING, Longest, simulate_liveness, simulate_needless_restarts};
pub use notifications::simulate_notifications;
pub use passing::simulate_passing_faults;
pub use restarts::simulate_restarts;
pub use scale::{Cost, simulate_scale};
pub use sites::{simulate_site_flaws, simulate_site_step, simulate_sites};
pub use stalls::simulate_stalled_disk;
pub use traffic::{Count, Purpose};
pub use upgrade::simulate_hold;
pub use witness::{Pauses, simulate_late_stand_in, simulate_pauses, simulate_slow_witness};

use crate::canary::Canary;
use crate::executor::{Dice, Executor, Limits};
use crate::run::{Failure, Options, Report, run_one};
use beyond::Beyond;
use fleet::Fleet;
use healing::Healing;
use std::time::Duration;
use story::Story;

const LIMITS: Limits = Limits { polls: 60_000_000, time: Duration::from_secs(5_000) };

/// Runs one seed, with the features that `options` ask for and those that the seed draws.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate_daemons(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    simulate_features(seed, options, Features::default().with_options(options).with_drawn(seed, options.canary))
}

/// Runs one seed with exactly these features, and those that `options` ask for.
///
/// # Errors
/// They conflict; as [`simulate_daemons`].
pub fn simulate_features(seed: u64, options: Options, features: Features) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| main(executor, seed, options, features.with_options(options)))
}

/// Runs one scenario alone: a disk fails while it holds open rows, and is then drained without a restart of its daemon.
///
/// # Errors
/// As [`simulate_daemons`].
pub fn simulate_failed_disk(seed: u64) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let fleet = Fleet::found(&executor, &mut dice, Options::default()).await;
        Healing::begin(Story::new(&fleet, dice)).await.failed_disk_is_drained().await;
        Report::default()
    })
}

/// Runs one disaster alone: two disks of a 2+1 pool fail while they are attached and guests write. The operator consents to remove
/// both, with or without spare disks.
///
/// # Errors
/// As [`simulate_daemons`].
pub fn simulate_two_failed_disks(seed: u64, has_spares: bool) -> Result<Report, Box<Failure>> {
    run_one(seed, false, LIMITS, |executor| async move {
        let mut dice = Dice::new(seed);
        let fleet = Fleet::found(&executor, &mut dice, Options { beyond: true, ..Options::default() }).await;
        Beyond::begin(Story::new(&fleet, dice), false).await.two_disks_fail(has_spares).await;
        Report::default()
    })
}

async fn main(executor: Executor, seed: u64, options: Options, features: Features) -> Report {
    let features = features.checked().unwrap_or_else(|conflict| panic!("{conflict}"));
    let story = async || {
        let mut dice = Dice::new(seed);
        Story::new(&Fleet::found(&executor, &mut dice, options).await, Dice::new(dice.word()))
    };
    match options.canary {
        Canary::HoldIsIgnored => return upgrade::run(executor.clone(), seed, options).await,
        Canary::WritesNeverAge => _ = story().await.disk_hangs().await,
        Canary::NeverProbes => _ = Healing::begin(story().await).await.disk_dies_in_a_quiet_pool().await,
        Canary::GivenUpIsOffline => Healing::begin(story().await).await.too_many_disks_are_lost().await,
        _ => return Box::pin(mixed::run(&executor, seed, options, features)).await,
    }
    Report::default()
}
