//! One host's part in a shutdown of the cluster (docs/design/hosts.md#shutting-down-a-cluster).

use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::{Env, Moment};

/// The steps of a stopping daemon, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// It disconnects its clients, and hands its volumes over.
    Volumes,
    /// It records the stamps of its disks, and updates its copy of the metadata.
    Metadata,
    /// It flushes and closes its disks.
    Disks,
    /// Its process ends.
    Exit,
}

impl Step {
    /// The part of a time limit after which nobody waits for this step.
    pub fn part_of(self, limit: Duration) -> Duration {
        match self {
            Self::Volumes => limit / 3 * 2,
            Self::Metadata => limit / 6 * 5,
            Self::Disks | Self::Exit => limit,
        }
    }
}

/// Lets a host proceed up to a step, and asks how far it is. It is repeated.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Shutdown {
    /// The last step that it may take. `None` only asks whether it responds: a frozen host would obey an order much later.
    pub step: Option<Step>,
    /// Within this time it takes the others too. Only the first request counts.
    pub limit_millis: u32,
}
crate::request!(Shutdown -> Progress);

/// How far a host is.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// Its last finished step.
    pub finished: Option<Step>,
    /// A disk could not be closed cleanly.
    pub has_failed_disk: bool,
}

#[derive(Clone, Copy)]
struct Order {
    step: Step,
    began: Moment,
    limit: Duration,
}

/// Passes orders to the task that stops the daemon, and its progress back. Without an order, that task never waits.
#[derive(Default)]
pub struct Gate {
    order: watch::Sender<Option<Order>>,
    progress: watch::Sender<Progress>,
}

impl Gate {
    /// Handles [`Shutdown`].
    pub fn serve(&self, now: Moment, Shutdown { step, limit_millis }: Shutdown) -> Progress {
        if let Some(step) = step {
            let first = Order { step, began: now, limit: Duration::from_millis(limit_millis.into()) };
            self.order
                .send_modify(|order| order.get_or_insert(first).step = order.map_or(step, |it| it.step.max(step)));
        }
        *self.progress.borrow()
    }

    /// Completes when a shutdown of the cluster has begun.
    pub async fn ordered(&self) {
        // The sender lives as long as `self`.
        let _ = self.order.subscribe().wait_for(Option::is_some).await;
    }

    /// The time that is left for a step; `None` if the cluster is not being shut down.
    pub fn time_for(&self, step: Step, now: Moment) -> Option<Duration> {
        self.order.borrow().map(|order| step.part_of(order.limit).saturating_sub(now.since(order.began)))
    }

    /// Stops waiting for the other hosts.
    pub fn open(&self) {
        self.order.send_modify(|order| order.iter_mut().for_each(|order| order.step = Step::Exit));
    }

    /// Notes that a disk could not be closed cleanly.
    pub fn note_failed_disk(&self) {
        self.progress.send_modify(|progress| progress.has_failed_disk = true);
    }

    /// Reports a step as finished, and waits until the next one may begin.
    pub async fn pass(&self, env: &Env, step: Step) {
        self.progress.send_modify(|progress| progress.finished = Some(step));
        // Without the coordinator, the disks are still closed within the limit.
        let Some(left) = self.time_for(step.max(Step::Metadata), env.now()) else { return };
        let mut orders = self.order.subscribe();
        let allowed = async { orders.wait_for(|order| order.is_some_and(|order| order.step > step)).await.is_ok() };
        env.timeout(left, allowed).await;
    }
}
