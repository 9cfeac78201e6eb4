//! Which segments are cold, and which become so (docs/design/object-storage.md#cold-tier).

use super::entry::SegmentRecord;
use super::segments::Line;
use super::{Index, State};
use std::collections::BTreeSet;
use xsan_types::{BLOCK_BYTES, PoolId, SegmentName};

/// Bytes of segments in the pool's bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cold {
    /// All of them.
    pub bytes: u64,
    /// Live data in them.
    pub live_bytes: u64,
    /// The pool of the newest of them, with its part of `bytes` and `live_bytes`. The rest is in the buckets of earlier pools.
    pub newest_pool: Option<(PoolId, u64, u64)>,
}

impl Index {
    /// What the pool's bucket has of the volume.
    pub fn cold(&self) -> Cold {
        let state = self.state();
        let (bytes, live_bytes) = state.segments.cold_bytes();
        if bytes == 0 {
            return Cold::default();
        }
        let lines = || state.segments.lines().filter(|line| line.is_cold && self.origins.is_own(line.number));
        let newest_pool = lines().max_by_key(|line| line.number).map(|newest| {
            let in_pool = lines().filter(|line| line.pg.pool == newest.pg.pool);
            in_pool.fold((newest.pg.pool, 0_u64, 0_u64), |(pool, bytes, live), line| {
                (
                    pool,
                    bytes.saturating_add(line.bytes),
                    live.saturating_add(line.referenced().saturating_mul(BLOCK_BYTES)),
                )
            })
        });
        Cold { bytes, live_bytes, newest_pool }
    }

    /// Notes that what guests have read was touched `now`, in seconds since 1970, and so was what nothing is known of.
    /// Answers whether there was something of the latter kind. Less than `step` seconds are no news.
    pub fn note_touched(&self, now: u64, step: u64) -> bool {
        self.state().segments.note_touched(now, step)
    }

    /// The segment that was touched longest ago, and when. Not among them are those that a take-over may need to find at
    /// once, and `skipped`.
    pub fn coolest(&self, skipped: &BTreeSet<u64>) -> Option<(u64, SegmentRecord)> {
        let state = self.state();
        let border = state.roots.root.border;
        let may_go = |line: &&Line| {
            let is_settled = line.number < border && !line.fresh && line.touched > 0;
            let is_in_target_pool = !state.segments.is_unwanted_data(line, true);
            is_settled && !line.is_cold && is_in_target_pool && !skipped.contains(&line.number)
        };
        let coolest = state.segments.lines().filter(may_go).min_by_key(|line| line.touched)?;
        Some((coolest.touched, state.segments.get(coolest.number)?))
    }

    /// Whether a segment that was last touched by `time` needs another checkpoint before [`Index::coolest`] considers it.
    pub(crate) fn has_unsettled(&self, time: u64) -> bool {
        self.state().segments.lines().any(|line| line.fresh && (1..=time).contains(&line.touched))
    }

    /// The pool's bucket has a segment.
    pub fn note_cold(&self, number: u64) {
        let mut state = self.state();
        state.segments.note_cold(number);
        state.segments.add_up();
        state.ledger.note_removed(number);
        state.add_up_changes();
    }

    /// The name of a segment that the installed checkpoint calls cold: its shards may go.
    pub fn listed_cold(&self, number: u64) -> Option<SegmentName> {
        self.segment(number).filter(|record| !record.needs_shards).map(|record| record.sealed.name)
    }

    /// Cold segments of which guests have read, or `all` of them: the first ones that bring back about so many bytes.
    /// `skipped` are left out.
    pub fn returning(&self, all: bool, skipped: &BTreeSet<u64>, bytes_max: u64) -> Vec<u64> {
        let state = self.state();
        let is_waiting = |number: u64| {
            let member = state.segments.members_of(number).next().map_or(number, |member| member.number);
            !skipped.contains(&number) && !state.segments.is_leaving(member)
        };
        let mut sum = 0;
        let first = state.returning(all).filter(|(number, _)| is_waiting(*number)).take_while(|(_, bytes)| {
            sum += bytes;
            sum - bytes < bytes_max
        });
        first.map(|(number, _)| number).collect()
    }

    /// An upper bound on what a recall of everything has yet to bring back.
    pub(crate) fn bytes_to_recall(&self) -> u64 {
        self.state().returning(true).map(|(_, bytes)| bytes).sum()
    }
}

impl State {
    /// The same segments, each with the bytes that come back. Only a pack brings back what pins need.
    fn returning(&self, all: bool) -> impl Iterator<Item = (u64, u64)> {
        let lines = (self.segments.cold_bytes().0 > 0).then(|| self.segments.lines()).into_iter().flatten();
        let returns = move |line: &&Line| line.is_cold && (all || line.is_read) && self.segments.is_own(line.number);
        let bytes = move |line: &Line| if all && self.packs(line) { line.bytes } else { line.live * BLOCK_BYTES };
        lines.filter(returns).map(move |line| (line.number, bytes(line))).filter(|(_, bytes)| *bytes > 0)
    }
}
