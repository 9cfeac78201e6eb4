//! Which shards of one device are next. Pure.
//!
//! Every target has its own lane: a short queue, and a position in the device's index. A lane that is full stays behind, and the index
//! is listed from there again when the lane runs low. So a slow target delays no other, and memory does not grow with the device.

use std::collections::{BTreeMap, VecDeque};
use xsan_types::{DeviceId, ShardId};
use xsan_wire::node::ShardInfo;

/// Shards of one lane that are worked on at a time: one each for the question, the read, the network and the write.
const RUNNING_MAX: usize = 4;
/// A lane with fewer queued shards is refilled.
const QUEUED_MIN: usize = 16;
const QUEUED_MAX: usize = 256;

/// The target of a shard. `None` for stand-ins, whose target depends on which hosts are online.
pub(super) type LaneId = Option<DeviceId>;

/// A position in the index of a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Position {
    #[default]
    Start,
    After(ShardId),
    End,
}

/// The shards between two positions that must leave the device, in order.
pub(super) struct Page {
    pub(super) from: Position,
    pub(super) to: Position,
    pub(super) shards: Vec<(LaneId, ShardInfo)>,
}

#[derive(Default)]
struct Lane {
    /// All its shards up to here have been queued.
    position: Position,
    queued: VecDeque<ShardInfo>,
    running: usize,
}

/// The shards of one pass over a device.
#[derive(Default)]
pub(super) struct Queue {
    lanes: BTreeMap<LaneId, Lane>,
    /// The index has been listed once up to here. This first listing finds the lanes and counts their bytes.
    counted: Position,
    totals: BTreeMap<LaneId, u64>,
}

impl Queue {
    /// From where the index should be listed next. Counting goes on whenever no lane runs low.
    pub(super) fn wanted_page(&self) -> Option<Position> {
        let low = self.lanes.values().filter(|lane| lane.queued.len() < QUEUED_MIN);
        Some(low.map(|lane| lane.position).fold(self.counted, Position::min)).filter(|from| *from != Position::End)
    }

    /// Queues the shards of a page in every lane that has reached it. Returns the bytes of each lane if that completes the count.
    pub(super) fn add(&mut self, Page { from, to, shards }: Page) -> Option<BTreeMap<LaneId, u64>> {
        let is_counted_now = from == self.counted;
        if is_counted_now {
            for (id, info) in &shards {
                self.lanes.entry(*id).or_insert_with(|| Lane { position: from, ..Lane::default() });
                *self.totals.entry(*id).or_default() += info.bytes;
            }
            self.counted = to;
        }
        let mut overflowed = Vec::new();
        for (id, info) in shards {
            let after = Position::After(info.shard);
            let Some(lane) = self.lanes.get_mut(&id).filter(|lane| (from..after).contains(&lane.position)) else {
                continue;
            };
            if lane.queued.len() < QUEUED_MAX {
                lane.queued.push_back(info);
                lane.position = after;
            } else if !overflowed.contains(&id) {
                overflowed.push(id);
            }
        }
        for (id, lane) in &mut self.lanes {
            if (from..to).contains(&lane.position) && !overflowed.contains(id) {
                lane.position = to;
            }
        }
        (is_counted_now && to == Position::End).then(|| std::mem::take(&mut self.totals))
    }

    /// The shards that may start now. Each counts as running until [`Queue::finish`].
    pub(super) fn start(&mut self) -> Vec<(LaneId, ShardInfo)> {
        let mut started = Vec::new();
        for (id, lane) in &mut self.lanes {
            let count = (RUNNING_MAX - lane.running).min(lane.queued.len());
            lane.running += count;
            started.extend(lane.queued.drain(..count).map(|info| (*id, info)));
        }
        started
    }

    pub(super) fn finish(&mut self, id: LaneId) {
        self.lanes.entry(id).and_modify(|lane| lane.running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::numbered_shard;

    const SHARDS: u64 = 6000;
    const PAGE: usize = 500;

    /// An index with five lanes. The last one has its first shard late.
    fn index() -> Vec<(LaneId, ShardInfo)> {
        let lane = |number: u64| if number > 5000 && number % 7 == 3 { 4 } else { number % 4 };
        let info = |number| ShardInfo { shard: numbered_shard(number, 0), bytes: 10, hash: [0; 32], open: false };
        (0..SHARDS).map(|number| (Some(DeviceId(lane(number).into())), info(number))).collect()
    }

    #[derive(Default)]
    struct Run {
        queue: Queue,
        stalled: Vec<(LaneId, ShardInfo)>,
        done: Vec<ShardId>,
        total: Option<u64>,
        pages: usize,
    }

    impl Run {
        /// Goes on until only the shards for `stalled` are left.
        fn until_idle(&mut self, stalled: LaneId) {
            let index = index();
            let mut running = std::mem::take(&mut self.stalled);
            loop {
                let wanted = self.queue.wanted_page();
                if let Some(from) = wanted {
                    let rest = index.iter().filter(|(_, info)| Position::After(info.shard) > from);
                    let shards: Vec<_> = rest.take(PAGE).copied().collect();
                    let to = shards.last().map_or(Position::End, |(_, info)| Position::After(info.shard));
                    let totals = self.queue.add(Page { from, to, shards });
                    self.total = self.total.or(totals.map(|totals| totals.values().sum()));
                    self.pages += 1;
                }
                running.extend(self.queue.start());
                assert!(self.queue.lanes.values().all(|lane| lane.queued.len() <= QUEUED_MAX));
                if wanted.is_none() && running.is_empty() {
                    return;
                }
                for (lane, info) in running.drain(..) {
                    if lane == stalled {
                        self.stalled.push((lane, info));
                    } else {
                        self.queue.finish(lane);
                        self.done.push(info.shard);
                    }
                }
            }
        }
    }

    #[test]
    fn a_stalled_target_holds_up_only_its_own_shards_and_each_shard_is_started_once() {
        let (mut run, stalled) = (Run::default(), Some(DeviceId(2)));
        run.until_idle(stalled);
        assert_eq!(run.done.len(), index().iter().filter(|(lane, _)| *lane != stalled).count());
        assert_eq!((run.stalled.len(), run.total), (RUNNING_MAX, Some(10 * SHARDS)));

        run.until_idle(None);
        run.done.sort_unstable();
        assert!(run.done.into_iter().eq(index().into_iter().map(|(_, info)| info.shard)));
        assert!(run.pages <= 7 * (SHARDS as usize / PAGE + 1), "{} pages", run.pages);
    }

    #[test]
    fn shards_start_before_the_total_is_counted() {
        let (mut queue, shards) = (Queue::default(), index()[..PAGE].to_vec());
        let to = Position::After(shards[PAGE - 1].1.shard);
        assert_eq!(queue.add(Page { from: Position::Start, to, shards }), None);
        assert_eq!(queue.start().len(), 4 * RUNNING_MAX);
    }
}
