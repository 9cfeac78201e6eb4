//! One run: a seed in, a report or a broken promise out.

use crate::bucket;
use crate::canary::Canary;
use crate::clones;
use crate::compression;
use crate::encryption;
use crate::executor::{Dice, Executor, Limits};
use crate::homes;
use crate::planner::Planner;
use crate::snapshots;
use crate::world::World;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use std::time::Duration;

/// How to run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Faults per run.
    pub faults: u64,
    /// A rule that is broken on purpose.
    pub canary: Canary,
    /// Let more fail than the scheme tolerates, and demand nothing but honesty.
    pub beyond: bool,
    /// Make snapshots and clones as well.
    pub snapshots: bool,
    /// Make two pools at least, and have volumes go from one to the other.
    pub homes: bool,
    /// Switch compression on and off.
    pub compress: bool,
    /// Encrypt all volumes.
    pub encrypt: bool,
    /// Write the hot stream however full the pools are.
    pub hot: bool,
    /// Tell the story on standard error as it happens.
    pub print: bool,
}

impl Options {
    /// Whether snapshots are made: asked for, or what a broken rule is about.
    #[must_use]
    pub fn has_snapshots(self) -> bool {
        self.snapshots
            || matches!(
                self.canary,
                Canary::PinsForgotten | Canary::BucketForgets | Canary::NeverPacks | Canary::PackForgotten
            )
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            faults: 12,
            canary: Canary::Off,
            beyond: false,
            snapshots: false,
            homes: false,
            compress: false,
            encrypt: false,
            hot: false,
            print: false,
        }
    }
}

/// What a run did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Hash of every decision: equal runs have equal hashes.
    pub trace: u64,
    /// Tasks run.
    pub polls: u64,
    /// Simulated time.
    pub time: Duration,
    /// Acknowledged changes.
    pub writes: u64,
    /// Answered reads.
    pub reads: u64,
    /// Answered flushes.
    pub flushes: u64,
    /// Requests of guests that failed.
    pub errors: u64,
    /// Take-overs that were read back.
    pub takeovers: u64,
    /// Clusters that were killed at a chosen step.
    pub kills: u64,
    /// Blocks copied by cleaners, as far as the last owners know.
    pub copied: u64,
    /// Bytes that they wrote to a hot stream.
    pub hot: u64,
    /// A lower bound of the pinned segments that cleaners have packed.
    pub packed: u64,
    /// Bytes that compression saved when volumes were checked.
    pub saved: u64,
    /// Appends that shared a device write with those of other volumes.
    pub shared: u64,
    /// Bytes that were evacuated from shared chunks.
    pub evacuated: u64,
}

/// A run that broke a promise or did not end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed:#x}: {what}")]
pub struct Failure {
    /// The run.
    pub seed: u64,
    /// What broke.
    pub what: String,
    /// Hash of the trace up to there.
    pub trace: u64,
    /// What happened, one line an event.
    pub story: Vec<String>,
}

impl Failure {
    /// Whether a guest was given what is wrong or old, or can never have again what it wrote. A rule that is broken on
    /// purpose must be seen by that, and not by something that hangs.
    #[must_use]
    pub fn is_of_data(&self) -> bool {
        [
            "sector at ",
            "the last read of ",
            "does not open",
            "too few shards of its data remain",
            "too few intact shards",
        ]
        .iter()
        .any(|sign| self.what.contains(sign))
    }
}

const LIMITS: Limits = Limits { polls: 60_000_000, time: Duration::from_secs(1_000) };

/// Runs one seed.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    run_one(seed, options.print, LIMITS, |executor| main(executor, seed, options))
}

/// Warns, once per process, if this build cannot seed tokio's generator.
fn warn_unless_repeatable() {
    static WARNED: Once = Once::new();
    if !cfg!(tokio_unstable) {
        WARNED.call_once(|| {
            eprintln!(
                "warning: the simulator was built without `--cfg tokio_unstable`, so a seed may not repeat its run. \
                 Unset RUSTFLAGS, or add that option to it, and build again in the repository."
            );
        });
    }
}

/// Runs `main` in a world of its own, and tells how it ended.
pub(crate) fn run_one<M: Future<Output = Report> + Send + 'static>(
    seed: u64,
    print: bool,
    limits: Limits,
    main: impl FnOnce(Executor) -> M,
) -> Result<Report, Box<Failure>> {
    warn_unless_repeatable();
    let executor = Executor::new(seed, print);
    let running = executor.clone();
    let ended = catch_unwind(AssertUnwindSafe(|| {
        xsan_env::with_tokio_seed(seed, || running.run(limits, main(running.clone())))
    }));
    let failure =
        |what: String| Err(Box::new(Failure { seed, what, trace: executor.trace(), story: executor.story() }));
    let result = match ended {
        Ok(Ok(report)) => Ok(Report { trace: executor.trace(), polls: executor.polls(), ..report }),
        Ok(Err(stuck)) => failure(stuck.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            failure(format!("panic: {}", text.unwrap_or_default()))
        }
    };
    // Tasks that are left hold the executor: without this its memory would never be freed.
    let gone = catch_unwind(AssertUnwindSafe(|| executor.kill_all()));
    match (gone, result) {
        (Err(_), Ok(_)) => failure("panic while the world ended".to_owned()),
        (_, result) => result,
    }
}

async fn main(executor: Executor, seed: u64, options: Options) -> Report {
    let mut dice = Dice::new(seed);
    let world = World::build(&executor, &mut dice, options).await;
    let mut planner = Planner::new(&world, Dice::new(dice.word()), options.canary.ordeal());
    if world.has_snapshots {
        // By a copy of the dice: the rest of the run is drawn as without.
        let mut of_snapshots = dice.clone();
        if of_snapshots.chance(500) || options.canary == Canary::BucketForgets {
            drop(world.env.spawn("bucket", bucket::run(Arc::clone(&world), of_snapshots.clone())));
        }
        drop(world.env.spawn("clones", clones::run(Arc::clone(&world), Dice::new(of_snapshots.word()))));
        drop(world.env.spawn("snapshots", snapshots::run(Arc::clone(&world), of_snapshots)));
    }
    if options.homes {
        drop(world.env.spawn("homes", homes::run(Arc::clone(&world), dice.clone())));
    }
    if options.compress {
        let dice = Dice::new(!seed);
        drop(world.env.spawn("compression", compression::run(Arc::clone(&world), dice)));
    }
    if let Some(keys) = world.keys.clone() {
        drop(world.env.spawn("encryption", encryption::run(Arc::clone(&world), keys, Dice::new(seed.rotate_left(32)))));
    }
    planner.run(options.faults).await;
    planner.finish().await;
    let of = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    Report {
        time: executor.elapsed(),
        writes: of(&world.tally.writes),
        reads: of(&world.tally.reads),
        flushes: of(&world.tally.flushes),
        errors: of(&world.tally.errors),
        takeovers: of(&world.tally.takeovers),
        copied: of(&world.tally.copied),
        hot: of(&world.tally.hot),
        packed: of(&world.tally.packed),
        saved: of(&world.tally.saved),
        shared: of(&world.tally.shared),
        evacuated: of(&world.tally.evacuated),
        ..Report::default()
    }
}
