//! Measures whether this host's journals would cross the link to the witness in time (docs/design/hosts.md#the-witness).

use super::links::Links;
use super::probe::{DISCARD, is_answer};
use crate::Member;
use futures::future::join_all;
use lsm_block::segment::SEGMENT_BYTES;
use raft_meta::{Consensus, MetaState, NodeState};
use std::time::Duration;
use xsan_env::{Env, Moment};
use xsan_types::NodeId;
use xsan_wire::{Class, Peer, ServiceId};

/// The longest acceptable pause of guests when the other host fails.
pub const PAUSE_MAX: Duration = Duration::from_secs(10);

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How long a sufficient rate is believed, and one that was reported as too low.
const FAST_FOR: Duration = Duration::from_secs(600);
const SLOW_FOR: Duration = Duration::from_secs(60);
/// A busy host makes one measurement slow, so only the best of so many in a row is reported.
const SLOW_MIN: u32 = 3;

static MESSAGE: [u8; 64 << 10] = [0; 64 << 10];
/// The messages in each round. The early ones also open TCP's window.
const ROUNDS: [usize; 4] = [4, 16, 64, 256];
/// A round that takes this long is dominated by the bandwidth, and is the last.
const ROUND_MIN: Duration = Duration::from_millis(500);
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// The journals that `node` would copy if the other host failed, at most.
pub fn journal_bytes(view: &MetaState, node: NodeId) -> u64 {
    view.hosts.served.values().filter(|served| served.node == node).count() as u64 * SEGMENT_BYTES
}

/// What the measurements have shown. Rates are in bytes a second.
#[derive(Debug, Default)]
struct Findings {
    /// The best rate since the last verdict, and how many measurements were too slow.
    best: u64,
    slow: u32,
    /// When it was reached, the rate, and whether that was too slow.
    verdict: Option<(Moment, u64, bool)>,
}

impl Findings {
    fn is_due(&self, now: Moment, needed: u64) -> bool {
        self.verdict.is_none_or(|(at, rate, is_slow)| match is_slow {
            true => now.since(at) >= SLOW_FOR,
            // A sufficient rate is only a lower bound.
            false => now.since(at) >= FAST_FOR || rate < needed,
        })
    }

    fn record(&mut self, now: Moment, rate: u64, needed: u64) {
        (self.best, self.slow) = (self.best.max(rate), self.slow + 1);
        if self.best >= needed || self.slow == SLOW_MIN {
            *self = Self { verdict: Some((now, self.best, self.best < needed)), ..Self::default() };
        }
    }

    fn slow_rate(&self) -> Option<u64> {
        self.verdict.filter(|(_, _, is_slow)| *is_slow).map(|(_, rate, _)| rate)
    }
}

/// Keeps the verdict in the monitor current. It sleeps while there is no witness.
pub(super) async fn watch(member: &Member, links: &Links) {
    let Some(own) = member.own() else { return };
    let (env, mut applied, mut findings) = (&member.env, member.group.subscribe(), Findings::default());
    loop {
        applied.borrow_and_update();
        let Some(witness) = member.view().witness().map(|node| node.id).filter(|witness| *witness != own) else {
            (findings, links.monitor().slow_witness_rate) = (Findings::default(), None);
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        };
        // A journal has no other place than the witness, so a broken connection would only have it copied again.
        links.peer(witness).tolerate_congestion();
        links.peer(witness).compress_appends();
        env.sleep(LOOK_EVERY).await;
        let needed = journal_bytes(&member.view(), own) / PAUSE_MAX.as_secs();
        if needed > 0
            && findings.is_due(env.now(), needed)
            && is_witness_idle(&member.view())
            && let Some(rate) = measure(env, &links.peer(witness), needed).await
        {
            findings.record(env.now(), rate, needed);
            links.monitor().slow_witness_rate = findings.slow_rate();
        }
    }
}

/// Otherwise guests may need the link, and would share it with the measurement.
fn is_witness_idle(view: &MetaState) -> bool {
    let mut nodes = view.nodes.values().filter(|node| node.state != NodeState::Removed);
    let mut devices = view.devices.keys().filter(|device| view.is_on_witness(**device));
    nodes.all(|node| node.state == NodeState::Up) && !devices.any(|device| view.is_in_use(*device))
}

/// Sends no more than it takes to show the rate `needed`. `None`: the connection has failed.
async fn measure(env: &Env, peer: &Peer, needed: u64) -> Option<u64> {
    let mut best = 0;
    for messages in ROUNDS {
        let began = env.now();
        let send = |_| peer.request(Class::Bulk, ServiceId::PROBE, DISCARD, &MESSAGE, ANSWER_WITHIN);
        if !join_all((0..messages).map(send)).await.iter().all(is_answer) {
            return None;
        }
        let took = env.now().since(began).max(Duration::from_micros(1));
        best = best.max(((messages * MESSAGE.len()) as f64 / took.as_secs_f64()) as u64);
        if best >= needed || took >= ROUND_MIN {
            break;
        }
    }
    Some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_slow_only_if_three_measurements_in_a_row_say_so() {
        let (mut findings, now) = (Findings::default(), Moment::default());
        let verdicts = [10, 100, 10, 30, 20, 10, 100].map(|rate| {
            findings.record(now, rate, 50);
            findings.slow_rate()
        });
        assert_eq!(verdicts, [None, None, None, None, Some(30), Some(30), None]);
        assert_eq!([100, 101].map(|needed| findings.is_due(now, needed)), [false, true]);
    }
}
