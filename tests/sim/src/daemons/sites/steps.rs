//! Kills all hosts of a site at one step of an operation. A step is a frame between the sites, or a change of either's metadata.
//!
//! The last three decimal digits of a seed are the step. Seeds that differ only in these run alike until the kill, so counting
//! upwards tries every step.

use super::{BLOCKS, LIMITS, NAMES, Sites, addresses};
use crate::executor::Dice;
use crate::run::{Failure, Options, Report, run_one};
use futures::future::{Either, join, select};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use xsan_wire::site::{Channel, Duplex};

const STEPS_MAX: u64 = 1000;
const WRITES: u64 = 4;

/// The thousands of a seed select the site, and then the operation.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Round,
    PlannedFailover,
    ForcedFailover,
    Failback,
}

const OPERATIONS: [Operation; 4] =
    [Operation::Round, Operation::PlannedFailover, Operation::ForcedFailover, Operation::Failback];

/// Runs one step of the search. [`Report::kills`] is 0 if the operation has ended before that step.
///
/// # Errors
/// A promise was broken, a task panicked, or the run does not end.
pub fn simulate_site_step(seed: u64, options: Options) -> Result<Report, Box<Failure>> {
    let (case, step) = (seed / STEPS_MAX, seed % STEPS_MAX);
    let (site, operation) = ((case % 2) as usize, OPERATIONS[(case / 2 % 4) as usize]);
    let report = run_one(case, options.print, LIMITS, |executor| async move {
        let mut dice = Dice::new(case);
        let sites = Box::pin(Sites::paired(&executor, &mut dice, true)).await;
        sites.note(&format!("{} will be killed at step {step} of {operation:?}", NAMES[site]));
        let is_killed = Box::pin(sites.run(operation, Kill { site, step, dice: Dice::new(seed) }, &mut dice)).await;
        Report { kills: is_killed.into(), ..sites.report() }
    });
    report.map_err(|failure| Box::new(Failure { seed, ..*failure }))
}

struct Kill {
    site: usize,
    step: u64,
    dice: Dice,
}

impl Sites {
    async fn run(&self, operation: Operation, kill: Kill, dice: &mut Dice) -> bool {
        let mut image = [[0; BLOCKS]; 2];
        self.write_blocks(0, &mut image, WRITES, dice).await;
        self.catch_up(0, &image).await;
        // The operation has something to send.
        addresses(0).iter().for_each(|address| self.fleets[1].cables.cut(address));
        self.write_blocks(0, &mut image, WRITES, dice).await;
        let (mut diverged, mut primary) = (image, 1);
        if matches!(operation, Operation::Failback) {
            image = self.force(1).await;
            self.write_blocks(1, &mut image, WRITES, dice).await;
        }
        self.fleets[1].cables.repair();
        let work = async {
            match operation {
                Operation::Round => {
                    primary = 0;
                    self.catch_up(0, &image).await;
                }
                Operation::PlannedFailover => self.fail_over_as_planned(0, &image).await,
                Operation::ForcedFailover => {
                    self.group_until(1, "a transfer", |group| group.transfer.is_some() || group.age_seconds < Some(2))
                        .await;
                    image = self.force(1).await;
                }
                Operation::Failback => {
                    self.follow_again(0, &diverged).await;
                    self.fail_over_as_planned(1, &image).await;
                    primary = 0;
                }
            }
        };
        let is_killed = self.kill_during(kill, Box::pin(work)).await;
        if matches!(operation, Operation::ForcedFailover) {
            self.write_blocks(0, &mut diverged, WRITES, dice).await;
            self.follow_again(0, &diverged).await;
        }
        self.write_blocks(primary, &mut image, 2, dice).await;
        self.catch_up(primary, &image).await;
        is_killed
    }

    /// Returns whether `work` has lasted until the step.
    async fn kill_during(&self, Kill { site, step, mut dice }: Kill, work: impl Future<Output = ()> + Unpin) -> bool {
        let Either::Right(((), work)) = select(work, pin!(self.steps_pass(step))).await else { return false };
        let (fleet, loses_power) = (&self.fleets[site], dice.chance(300));
        self.note(&format!("{} is killed{}", NAMES[site], if loses_power { " by a power cut" } else { "" }));
        for machine in fleet.machines() {
            if loses_power { machine.power_off(&fleet.executor, &mut dice) } else { machine.kill(&fleet.executor) }
        }
        let restart = async {
            fleet.env.sleep(Duration::from_millis(dice.skewed(12_000))).await;
            for machine in fleet.machines() {
                fleet.start(&machine).await;
            }
        };
        join(work, Box::pin(restart)).await;
        true
    }

    async fn steps_pass(&self, count: u64) {
        let subscribe =
            |site: usize| self.fleets[site].any().expect("a daemon runs").host.member().consensus.subscribe();
        let (mut east, mut west, mut frames) = (subscribe(0), subscribe(1), self.frames.0.subscribe());
        for step in 1..=count {
            let what = tokio::select! {
                biased;
                _ = frames.changed() => "a frame",
                _ = east.changed() => "a change at east",
                _ = west.changed() => "a change at west",
            };
            self.note(&format!("step {step} is {what}"));
        }
    }
}

/// Signals each request that a site receives, and each frame that it sends in reply. It counts the bytes of those.
#[derive(Clone, Default)]
pub(super) struct Counter(watch::Sender<()>, Arc<AtomicU64>);

impl Counter {
    pub(super) fn bytes(&self) -> u64 {
        self.1.load(Ordering::Relaxed)
    }

    pub(super) fn watch(&self, Channel { peer, stream }: Channel) -> Channel {
        Channel { peer, stream: Box::new(Counted { stream, counter: self.clone(), is_in_request: false }) }
    }
}

struct Counted {
    stream: Box<dyn Duplex>,
    counter: Counter,
    is_in_request: bool,
}

impl AsyncRead for Counted {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        if into.filled().len() > before && !std::mem::replace(&mut self.is_in_request, true) {
            self.counter.0.send_replace(());
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Counted {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.counter.1.fetch_add(written as u64, Ordering::Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.is_in_request = false;
        self.counter.0.send_replace(());
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
