//! Whole daemons, as `xsan node run` starts them: who joins, who is up, who serves, and how a pool heals.
//! They talk over simulated connections, by the bytes that travel between hosts.
//!
//! One thing at a time goes wrong, so that nothing may be lost, no guest may see an error, and each must go on soon.
//! Only at the end more is lost than the pool survives. With `beyond` that happens from the start.

mod admin;
mod automation;
mod backups;
mod beyond;
mod chassis;
mod classes;
mod clocks;
mod cold_sweep;
mod delays;
mod devices;
mod fleet;
mod guest;
pub mod hardware;
mod healing;
mod idle;
mod images;
mod jobs;
mod links;
mod machine;
mod network;
mod passing;
mod reserve;
mod scale;
mod space;
mod stalls;
mod story;
mod traffic;
mod upgrade;
mod witness;

pub use cold_sweep::{BucketFault, simulate_returning_objects, sweep_cold_tier};
pub use delays::simulate_delayed_requests;
pub use images::simulate_images;
pub use jobs::{simulate_drain_after_changes, simulate_missed_report};
pub use passing::simulate_passing_faults;
pub use scale::{Cost, simulate_scale};
pub use stalls::simulate_stalled_disk;
pub use traffic::{Count, Purpose};
pub use upgrade::simulate_hold;
pub use witness::{Pauses, simulate_pauses};

use crate::canary::Canary;
use crate::executor::{Dice, Executor, Limits};
use crate::run::{Failure, Options, Report, run_one};
use beyond::Beyond;
use fleet::Fleet;
use healing::Healing;
use std::sync::Arc;
use std::time::Duration;
use story::Story;

const LIMITS: Limits = Limits { polls: 60_000_000, time: Duration::from_secs(5_000) };
/// To heal a loss takes about as long as so many other faults.
const FAULTS_PER_LOSS: u64 = 6;
/// Beyond what the pool tolerates, one disaster counts as so many faults.
const FAULTS_PER_DISASTER: u64 = 4;
/// With one seed in so many, each host has two disks.
const TWO_DISKS_EVERY: u64 = 8;
/// With one seed in so many, the pool is filled up to its rebuild reserve, and with another one up to its limit.
const FULL_POOL_EVERY: u64 = 16;
/// With one seed in so many, the client is a mapped device.
const DEVICES_EVERY: u64 = 16;
/// With one seed in so many, the pool has device classes.
const CLASSES_EVERY: u64 = 16;
/// With one seed in so many, the cluster is two hosts and a witness.
const WITNESS_EVERY: u64 = 16;
/// With one seed in so many, disks fail for a while.
const PASSING_EVERY: u64 = 16;
/// One seed in so many has a program that repeats its requests.
const AUTOMATION_EVERY: u64 = 16;
/// With one seed in so many, volumes keep changing their worker.
const MOVES_EVERY: u64 = 3;

/// Runs one seed; of `options` only the number of faults, `beyond`, `snapshots` (schedules run while a clock jumps), the canary and whether the story is told.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate_daemons(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| main(executor, seed, options))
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

async fn main(executor: Executor, seed: u64, options: Options) -> Report {
    if options.canary == Canary::HoldIsIgnored {
        return upgrade::run(executor, seed, options).await;
    }
    let options = Options { beyond: options.beyond || options.canary.is_beyond(), ..options };
    if options.canary == Canary::Off && seed.is_multiple_of(MOVES_EVERY) {
        executor.move_volumes();
    }
    let is_plain = options.canary == Canary::Off && !options.beyond && !options.snapshots;
    if is_plain && seed % FULL_POOL_EVERY == FULL_POOL_EVERY - 2 {
        return reserve::run(&executor, seed, options.faults).await.report();
    }
    if is_plain && is_space_seed(seed) {
        return space::run(&executor, seed, options.faults).await.report();
    }
    if is_plain && seed % DEVICES_EVERY == DEVICES_EVERY - 3 {
        return devices::run(&executor, seed, options.faults).await.report();
    }
    if is_plain && seed % CLASSES_EVERY == CLASSES_EVERY - 4 {
        return classes::run(&executor, seed, options.faults).await.report();
    }
    if is_plain && seed % PASSING_EVERY == PASSING_EVERY - 8 {
        return passing::run(&executor, seed, options.faults).await;
    }
    if is_plain && seed % TWO_DISKS_EVERY == TWO_DISKS_EVERY - 1 {
        return stalls::run(&executor, seed, options.faults).await.report();
    }
    let mut dice = Dice::new(seed);
    let has_witness = options.canary == Canary::Off && seed % WITNESS_EVERY == WITNESS_EVERY - 5;
    let has_classes = options.canary == Canary::Off && options.beyond && seed % CLASSES_EVERY == CLASSES_EVERY - 4;
    let mut story = if has_witness {
        witness::begin(&executor, dice.clone(), options).await
    } else if has_classes {
        classes::on_separate_hosts(&executor, dice.clone(), options).await
    } else {
        Story::new(&Fleet::found(&executor, &mut dice, options).await, Dice::new(dice.word()))
    };
    let fleet = Arc::clone(&story.fleet);
    match options.canary {
        _ if options.beyond => {
            let has_two_pools = story.dice.chance(500) && !has_witness && !has_classes;
            Beyond::begin(story, has_two_pools).await.tell(options.faults.div_ceil(FAULTS_PER_DISASTER)).await;
        }
        Canary::WritesNeverAge => _ = story.disk_hangs().await,
        Canary::NeverProbes => _ = Healing::begin(story).await.disk_dies_in_a_quiet_pool().await,
        Canary::GivenUpIsAway => Healing::begin(story).await.too_many_disks_are_lost().await,
        _ if options.snapshots => {
            let with_backups = async {
                backups::schedule(&fleet).await;
                story.tell(options.faults).await;
                backups::check(&fleet).await;
            };
            clocks::during(&fleet, Dice::new(dice.word()), with_backups).await;
        }
        Canary::Off if seed % AUTOMATION_EVERY == AUTOMATION_EVERY - 6 => automation::run(story, options.faults).await,
        _ if has_witness => story.tell_with_witness(options.faults).await,
        _ => {
            story.tell(options.faults).await;
            Healing::begin(story).await.tell(1 + options.faults / FAULTS_PER_LOSS).await;
        }
    }
    fleet.report()
}

/// Whether daemons with this seed run the scenario of a nearly full pool (R8).
#[must_use]
pub fn is_space_seed(seed: u64) -> bool {
    seed % FULL_POOL_EVERY == FULL_POOL_EVERY - 7
}
