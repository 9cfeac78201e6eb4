//! Notifies the other hosts when the devices of this one have changed, so that they need not poll it (docs/design/hosts.md#reports).

use crate::member::Member;
use crate::report::DeviceReport;
use futures::future::join_all;
use raft_meta::NodeState;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use xsan_env::{Moment, Mutex};
use xsan_types::{Incarnation, NodeId};
use xsan_wire::DeviceStatus;

/// Free space is announced when it has changed by this fraction, at most once per interval.
const SPACE_DIVISOR: u64 = 8;
const SPACE_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before hosts that did not respond are notified again. It doubles each time.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Makes a host fetch the state of the sender's devices.
#[derive(Serialize, Deserialize)]
pub struct DevicesChanged;
crate::request!(DevicesChanged -> ());

/// Announces the changes of one host's devices. A new process announces them once.
#[derive(Default)]
pub struct Announcer {
    announced: Mutex<Option<(Vec<DeviceReport>, Moment)>>,
    availability_changes: AtomicU64,
    changed: Notify,
}

/// Whether cleaning is urgent on a device.
fn is_short(report: &DeviceReport) -> bool {
    let &DeviceReport { id: device, capacity, used, shards, members, failed, .. } = report;
    DeviceStatus { device, incarnation: Incarnation(0), capacity, used, sector: 0, shards, members, failed }.shortage()
        > 0.0
}

fn is_news(before: &[DeviceReport], elapsed: Duration, now: &[DeviceReport]) -> bool {
    let free = |device: &DeviceReport| device.capacity.saturating_sub(device.used);
    let space_differs = |(old, new): (&DeviceReport, &DeviceReport)| {
        (old.is_full(), is_short(old)) != (new.is_full(), is_short(new))
            || free(old).abs_diff(free(new)) > free(old) / SPACE_DIVISOR
    };
    let state = |device: &DeviceReport| (device.id, device.failed);
    !before.iter().map(state).eq(now.iter().map(state))
        || elapsed >= SPACE_INTERVAL && before.iter().zip(now).any(space_differs)
}

impl Announcer {
    /// Takes in the current state of the devices. Returns whether it will be announced.
    pub fn observe(&self, member: &Member, devices: &[DeviceReport]) -> bool {
        let (mut announced, now) = (self.announced.lock(), member.env.now());
        let is_due = announced.as_ref().is_none_or(|(before, at)| is_news(before, now.since(*at), devices));
        if is_due {
            *announced = Some((devices.to_vec(), now));
            self.changed.notify_one();
        }
        is_due
    }

    /// Takes in how often a device was opened, has stalled or returned, before [`Announcer::observe`]. Each change is announced, even
    /// one that is already over: a peer may have fetched the devices meanwhile.
    pub fn observe_stalls(&self, availability_changes: u64) {
        if self.availability_changes.swap(availability_changes, Ordering::Relaxed) != availability_changes {
            *self.announced.lock() = None;
        }
    }

    /// Repeats each announcement until every host has confirmed it. Runs until it is aborted.
    pub async fn run(&self, member: &Member) {
        self.changed.notified().await;
        loop {
            // A host that is marked down may still serve volumes.
            let mut pending: Vec<NodeId> = member.view().nodes.keys().copied().collect();
            let mut pause = RETRY_MIN;
            loop {
                let view = member.view();
                let is_member = |node| view.nodes.get(node).is_some_and(|node| node.state != NodeState::Removed);
                let others = pending.iter().filter(|node| is_member(*node) && !member.is(**node));
                let calls = others.map(|&node| async move {
                    member.call(node, &DevicesChanged, REQUEST_TIMEOUT).await.is_none().then_some(node)
                });
                pending = join_all(calls).await.into_iter().flatten().collect();
                drop(view);
                if pending.is_empty() {
                    break self.changed.notified().await;
                }
                if member.env.timeout(pause, self.changed.notified()).await.is_some() {
                    break;
                }
                pause = (pause * 2).min(RETRY_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_announced_at_once_and_free_space_in_large_steps() {
        let device = |used_gib: u64, failed| DeviceReport {
            capacity: 100 << 30,
            used: used_gib << 30,
            failed,
            ..DeviceReport::default()
        };
        let is_news = |seconds, now: &[DeviceReport]| is_news(&[device(20, false)], Duration::from_secs(seconds), now);
        assert!(is_news(0, &[device(20, true)]) && is_news(0, &[]));
        assert!(is_news(10, &[device(31, false)]) && is_news(10, &[device(9, false)]));
        assert!(!is_news(9, &[device(31, false)]) && !is_news(3600, &[device(29, false)]));
    }
}
