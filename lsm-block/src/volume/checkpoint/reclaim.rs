//! Deletes unreferenced segments, once no running read can reach them (R5).
//!
//! A volume stops depending on another volume or pool at the same point, so that is published here too.

use super::target_pool::TargetTracker;
use crate::volume::clean::CleanEvent;
use crate::volume::context::{Context, Event};
use crate::volume::shared::count;
use futures::FutureExt;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use xsan_types::SegmentName;

/// Interval between checks while reads delay a deletion.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Segments that are deleted when all reads that hold `token` have ended.
#[derive(Default)]
struct Deletion {
    token: Arc<()>,
    names: Vec<SegmentName>,
    /// The checkpoint that dropped them lists no segment of another volume.
    is_flat: bool,
    /// See [`TargetTracker::settled`].
    settled: Option<u64>,
}

/// Pending deletions, oldest first.
#[derive(Default)]
pub struct Reclaimer {
    queue: VecDeque<Deletion>,
    has_timer: bool,
    pub target_pool: TargetTracker,
}

impl Reclaimer {
    /// `names` were freed by recovery, so no read knows them.
    pub fn new(names: Vec<SegmentName>) -> Self {
        Self { queue: [Deletion { names, ..Deletion::default() }].into(), ..Self::default() }
    }

    /// Deletes `names` after the reads that are running now, which may have looked them up.
    pub fn delete(&mut self, cx: &Context, names: Vec<SegmentName>) {
        let (is_flat, settled) = (!cx.shared.index.has_origins(), self.target_pool.settled(&cx.shared));
        self.queue.push_back(Deletion { token: cx.shared.renew_read_token(), names, is_flat, settled });
        self.reclaim(cx);
    }

    pub fn retry(&mut self, cx: &Context) {
        self.has_timer = false;
        self.reclaim(cx);
    }

    /// Proceeds in order: a read that holds an older token may have looked up a name that a later checkpoint dropped.
    pub fn reclaim(&mut self, cx: &Context) {
        while self.queue.front().is_some_and(|deletion| Arc::strong_count(&deletion.token) == 1)
            && let Some(Deletion { names, is_flat, settled, .. }) = self.queue.pop_front()
        {
            if is_flat {
                cx.shared.is_flat.send_replace(true);
            }
            if settled.is_some() {
                cx.shared.jobs.settled.send_replace(settled);
            }
            if !names.is_empty() {
                count(&cx.shared.counters.freed_segments, names.len() as u64);
                cx.shared.reader.decompressor.loan.forget(&names);
                // A late, repeated or lost delete is harmless (P7).
                cx.push(cx.shared.store.delete(names).map(|_| Event::Clean(CleanEvent::Deleted)));
            }
        }
        if !self.queue.is_empty() && !self.has_timer {
            self.has_timer = true;
            cx.after(RETRY_AFTER, Event::RetryReclaim);
        }
    }
}
