//! Composes one run from its features: the cluster, the faults with all that accompanies them, and the closing scenarios.
//! The parts are boxed, because their nested futures would overflow the stack of a test.

use super::beyond::Beyond;
use super::changes::Changes;
use super::classes::{self, ClassChanges};
use super::features::{Feature, Features};
use super::fleet::{Fleet, Layout};
use super::healing::Healing;
use super::machine::Role;
use super::story::Story;
use super::{automation, backups, clocks, devices, passing, reserve, sources, space, witness};
use crate::executor::{Dice, Executor};
use crate::run::{Options, Report};
use std::sync::Arc;
use std::time::Duration;
use xsan_types::Scheme;

/// To heal a loss takes about as long as so many other faults.
const FAULTS_PER_LOSS: u64 = 6;
/// Beyond what the pool tolerates, one disaster counts as so many faults.
const FAULTS_PER_DISASTER: u64 = 4;
const HEALTHY_WITHIN: Duration = Duration::from_secs(300);

const WITH_WITNESS: &[Role] = &[Role::Host, Role::Host, Role::Witness];

pub(super) async fn run(executor: &Executor, seed: u64, options: Options, features: Features) -> Report {
    let has = |feature| features.has(feature);
    let options = Options { beyond: has(Feature::Beyond), snapshots: has(Feature::Snapshots), ..options };
    if has(Feature::Workers) {
        executor.move_volumes();
    }
    if options.beyond {
        return Box::pin(disasters(executor, seed, options, features)).await;
    }
    let mut dice = Dice::new(seed);
    let fleet = cluster(executor, &mut dice, options, features).await;
    let changes = Changes::prepare(&fleet, features, seed).await;
    let mut story = Story::new(&fleet, dice);
    if has(Feature::Space) {
        Box::pin(space::run(story, seed, options.faults)).await;
        return fleet.report();
    }
    if has(Feature::Reserve) {
        Box::pin(reserve::run(story, seed, options.faults)).await;
        return fleet.report();
    }
    if has(Feature::Sources) {
        Box::pin(sources::seat_guests(&mut story)).await;
    } else {
        fleet.seat_guests().await;
    }
    let mut classes = has(Feature::Classes).then(|| ClassChanges::begin(&fleet));
    // The closing scenarios need a host that has had data from the start.
    let founder = story.host();
    let faults = if has(Feature::Mapped) { options.faults / 2 } else { options.faults };
    let all_faults = async {
        Box::pin(accompanied_faults(&mut story, features, classes.as_mut(), faults)).await;
        if has(Feature::Mapped) {
            // Its outages exceed what the pool tolerates.
            story.pause_guests().await;
            Box::pin(devices::run(story.fork(), options.faults - faults)).await;
            let is_healthy = || async { passing::is_healthy(&fleet.status().await) };
            story.wait_for(HEALTHY_WITHIN, "the cluster recovers from the outages", is_healthy).await;
            story.verify_all_volumes().await;
            story.all_is_whole("after the outages").await;
        }
    };
    changes.during(Box::pin(all_faults)).await;
    changes.settle(&story).await;
    if let Some(classes) = classes {
        classes.end(&mut story).await;
    }
    if has(Feature::Automation) {
        Box::pin(story.requests_are_delayed()).await;
    }
    if has(Feature::Stalls) {
        if has(Feature::Classes) {
            // Beside a witness, only the disk of the other class can replace the stalled one.
            story.drop_classes().await;
        }
        Box::pin(story.disk_stalls_until_it_is_rebuilt(&founder)).await;
    }
    if has(Feature::Rebuilds) {
        Healing::begin(story).await.tell(1 + options.faults / FAULTS_PER_LOSS).await;
    }
    fleet.report()
}

/// A cluster with a pool and no volumes.
async fn cluster(executor: &Executor, dice: &mut Dice, options: Options, features: Features) -> Arc<Fleet> {
    let has = |feature| features.has(feature);
    let disks = if has(Feature::Stalls) || has(Feature::Classes) { 2 } else { 1 };
    if has(Feature::Space) {
        Fleet::with_scaled_limits(executor, dice).await
    } else if has(Feature::Reserve) {
        Fleet::with_small_disks(executor, dice).await
    } else if has(Feature::Passing) {
        Fleet::empty_with_chassis(executor, dice, chassis(features)).await
    } else if has(Feature::Witness) {
        let scheme = Scheme::replica(2).expect("a scheme");
        Fleet::with_roles_and_disks(executor, dice, options, WITH_WITNESS, scheme, disks).await
    } else {
        Fleet::empty(executor, dice, options, disks).await
    }
}

fn chassis(features: Features) -> Layout {
    let roles = if features.has(Feature::Witness) { WITH_WITNESS } else { &[Role::Host; 4] };
    Layout { roles, disks_per_host: 1, has_small_disks: false }
}

/// The faults, while schedules and a program run.
async fn accompanied_faults(story: &mut Story, features: Features, classes: Option<&mut ClassChanges>, faults: u64) {
    let (fleet, mut dice) = (Arc::clone(&story.fleet), Dice::new(story.dice.word()));
    let program_dice = Dice::new(dice.word());
    let faults = async {
        let restore = features.has(Feature::Sources).then(|| story.fork());
        let faults = Box::pin(inject(story, features, classes, faults));
        let faults = async {
            match restore {
                Some(story) => Box::pin(sources::during(story, faults)).await,
                None => faults.await,
            }
        };
        if features.has(Feature::Automation) {
            automation::during(&fleet, program_dice, faults).await
        } else {
            faults.await
        }
    };
    if !features.has(Feature::Snapshots) {
        return faults.await;
    }
    let with_backups = async {
        backups::schedule(&fleet).await;
        faults.await;
        backups::check(&fleet).await;
    };
    clocks::during(&fleet, dice, Box::pin(with_backups)).await;
    fleet.seats().iter().for_each(|seat| seat.boot(&fleet, seat.home()));
}

async fn inject(story: &mut Story, features: Features, mut classes: Option<&mut ClassChanges>, faults: u64) {
    let has = |feature| features.has(feature);
    if has(Feature::Passing) {
        return Box::pin(passing::tell(story.fork(), chassis(features), faults)).await;
    }
    if story.fleet.disks_per_host == 1 {
        // The faults that are special to a witness replace hosts, and expect no other work in the cluster.
        let is_quiet = !has(Feature::Automation) && !has(Feature::Snapshots);
        return if has(Feature::Witness) && is_quiet {
            story.tell_with_witness(faults).await
        } else {
            story.tell(faults).await
        };
    }
    story.all_go_on("at the beginning").await;
    for fault in 0..faults {
        if let Some(classes) = classes.as_mut().filter(|_| fault % 2 == 0) {
            classes.change(story).await;
        }
        if has(Feature::Stalls) { story.stall_or_other_fault().await } else { story.tell(1).await }
    }
}

async fn disasters(executor: &Executor, seed: u64, options: Options, features: Features) -> Report {
    let mut dice = Dice::new(seed);
    let (has_witness, has_classes) = (features.has(Feature::Witness), features.has(Feature::Classes));
    let mut story = if has_witness {
        witness::begin(executor, dice, options).await
    } else if has_classes {
        classes::on_separate_hosts(executor, dice, options).await
    } else {
        Story::new(&Fleet::found(executor, &mut dice, options).await, Dice::new(dice.word()))
    };
    let (fleet, has_two_pools) = (Arc::clone(&story.fleet), story.dice.chance(500) && !has_witness && !has_classes);
    Beyond::begin(story, has_two_pools).await.tell(options.faults.div_ceil(FAULTS_PER_DISASTER)).await;
    fleet.report()
}
