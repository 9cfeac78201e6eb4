//! Flushes (P4): who waits for stable media, and the one round that is under way for those who came before it began.

use super::journal::{RowSegment, Segment};
use super::shared::{Done, count, count_time};
use super::writer::{Event, Writer};
use crate::store::StoreError;
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{FlushRequest, SegmentName, SetId};

/// What failed in a flush round.
pub(super) struct FlushFailure {
    /// The journal member that failed, if it was one.
    pub member: Option<(usize, StoreError)>,
    /// A row segment's device failed.
    pub rows: bool,
}

/// A flush round in progress.
struct FlushRound {
    waiters: Vec<Done>,
    /// Acknowledged lengths when the round began.
    lengths: Vec<(u64, u64)>,
    /// The same of row segments, in blocks.
    row_blocks: Vec<(u64, usize)>,
    /// Segments whose names were on their way into the manifests: until every member has answered, neither its replica nor its
    /// manifest need outlive a loss of power.
    entering: Vec<u64>,
    /// The members have flushed.
    flushed: bool,
}

/// Who waits for stable media.
#[derive(Default)]
pub(super) struct Flushing {
    waiters: Vec<Done>,
    round: Option<FlushRound>,
}

impl Flushing {
    pub(super) fn is_idle(&self) -> bool {
        self.waiters.is_empty() && self.round.is_none()
    }

    /// All who wait; nothing is flushed for them any more.
    pub(super) fn take_waiters(&mut self) -> impl Iterator<Item = Done> + use<> {
        let round = self.round.take().into_iter().flat_map(|round| round.waiters);
        std::mem::take(&mut self.waiters).into_iter().chain(round)
    }

    /// Those who have waited for `limit`.
    pub(super) fn take_late(&mut self, now: Moment, limit: Duration) -> Vec<Done> {
        let is_late = |done: &mut Done| now.since(done.since) >= limit;
        let mut late: Vec<Done> = self.waiters.extract_if(.., is_late).collect();
        if let Some(round) = &mut self.round {
            late.extend(round.waiters.extract_if(.., is_late));
        }
        late
    }
}

impl Writer {
    /// From now on the request waits for stable media alone.
    pub(super) fn await_flush(&mut self, mut done: Done) {
        done.since = self.shared.env.now();
        self.flushing.waiters.push(done);
    }

    /// Starts a flush round if somebody waits and none runs. Only what was acknowledged before the round began counts.
    pub(super) fn start_flush_round(&mut self) {
        if self.flushing.waiters.is_empty() || self.flushing.round.is_some() || self.sets.is_changing() {
            return;
        }
        // Rows that failed are on their way into a sealed segment; until then a flush of them means nothing.
        if self.row_segments.values().any(|rows| rows.failed && rows.dirty) {
            return;
        }
        let lengths: Vec<(u64, u64)> = self
            .segments
            .iter()
            .filter(|(_, segment)| segment.needs_members() && segment.acknowledged > segment.flushed)
            .map(|(&number, segment)| (number, segment.acknowledged))
            .collect();
        // In vain: a member that failed flushes nothing. The next set goes on with it.
        if self.sets.has_failed() && (!lengths.is_empty() || self.row_segments.values().any(RowSegment::wants_flush)) {
            return;
        }
        let waiters = std::mem::take(&mut self.flushing.waiters);
        let is_entering = |segment: &Segment| !segment.needs_members() && segment.acknowledged > segment.flushed;
        let segments = self.segments.iter().filter(|(_, segment)| is_entering(segment)).map(|(&n, _)| n);
        // What was flushed of these is not what the manifests will name.
        let elsewhere = self.row_segments.iter().filter(|(_, rows)| rows.failed_over()).map(|(&n, _)| n);
        let entering = segments.chain(elsewhere).collect();
        let dirty = self.row_segments.iter().filter(|(_, rows)| rows.wants_flush());
        let row_blocks = dirty.map(|(&number, rows)| (number, rows.acknowledged.len())).collect();
        let rows = self.row_flush_requests();
        let replicas: Vec<(SegmentName, u64)> =
            lengths.iter().map(|&(number, end)| (self.segments[&number].name, end)).collect();
        let flushed = lengths.is_empty() && rows.is_empty();
        self.flushing.round = Some(FlushRound { waiters, lengths, row_blocks, entering, flushed });
        if flushed {
            return self.end_flush_round();
        }
        count(&self.shared.counters.flush_rounds, 1);
        let members = self.set.members.iter().map(|member| FlushRequest {
            device: member.at.device,
            incarnation: member.at.incarnation,
            member: Some(member.at),
            replicas: replicas.clone(),
            shards: Vec::new(),
        });
        let members: Vec<_> = members.map(|request| self.shared.store.flush(request)).collect();
        let rows: Vec<_> = rows.into_iter().map(|request| self.shared.store.flush(request)).collect();
        let set = self.set.id;
        self.events.push(Box::pin(async move {
            let (members, rows) = futures::join!(futures::future::join_all(members), futures::future::join_all(rows));
            let member = members.into_iter().enumerate().find_map(|(i, result)| Some((i, result.err()?)));
            let rows = rows.iter().any(Result::is_err);
            let failed = member.is_some() || rows;
            Event::Flushed { set, result: if failed { Err(FlushFailure { member, rows }) } else { Ok(()) } }
        }));
    }

    pub(super) fn flushed(&mut self, set: SetId, result: Result<(), FlushFailure>) {
        let mut round = self.flushing.round.take().expect("a round runs");
        match result {
            Ok(()) if set == self.set.id && !self.sets.is_changing() => {
                for &(number, end) in &round.lengths {
                    if let Some(segment) = self.segments.get_mut(&number) {
                        segment.flushed = segment.flushed.max(end);
                    }
                }
                for &(number, blocks) in &round.row_blocks {
                    self.row_segments.entry(number).and_modify(|rows| rows.flushed = blocks);
                }
                round.flushed = true;
                self.flushing.round = Some(round);
                self.end_flush_round();
            }
            Ok(()) => self.flushing.waiters.extend(round.waiters),
            Err(failure) => {
                self.flushing.waiters.extend(round.waiters);
                if failure.rows {
                    self.row_flush_failed();
                }
                if let (Some((member, error)), true) = (failure.member, set == self.set.id) {
                    self.member_failed(member, &error);
                }
            }
        }
    }

    /// Answers those who wait for a flush, once everything they wait for is stable.
    pub(super) fn end_flush_round(&mut self) {
        let is_unsealed = |number: &u64| self.segments.contains_key(number) || self.row_segments.contains_key(number);
        let is_stable = |round: &FlushRound| round.flushed && !round.entering.iter().any(is_unsealed);
        if let Some(round) = self.flushing.round.take_if(|round| is_stable(round)) {
            let now = self.shared.env.now();
            for done in round.waiters {
                if done.is_change {
                    count_time(&self.shared.counters.flush_micros, done.since, now);
                }
                done.send(Ok(()));
            }
            self.moved();
        }
    }
}
