//! Flushes (P4): one round runs at a time, and completes the requests that were waiting when it began.
//! Rows are flushed in an earlier stage ([`super::row_flush`]).

use super::journal::Segment;
use super::row_flush::RowFlush;
use super::{WriteEvent, Writer};
use crate::store::StoreError;
use crate::volume::context::Event;
use crate::volume::request::Done;
use crate::volume::shared::{count, count_time};
use std::time::Duration;
use xsan_env::Moment;
use xsan_types::{FlushRequest, SegmentName, SetId};

/// A flush round in progress.
struct FlushRound {
    waiters: Vec<Done>,
    /// Acknowledged lengths when the round began.
    lengths: Vec<(u64, u64)>,
    /// Segments whose names were on their way into the manifests: until every member has answered, neither its replica nor its
    /// manifest need outlive a loss of power.
    entering: Vec<u64>,
    /// The members have flushed.
    flushed: bool,
}

/// Requests that wait for stable media. Each passes the fields in their order.
#[derive(Default)]
pub(super) struct Flushing {
    /// Their rows may not be flushed yet.
    pub before_rows: Vec<Done>,
    pub rows: Option<RowFlush>,
    /// Their rows are flushed, and every member has the marks.
    pub waiters: Vec<Done>,
    round: Option<FlushRound>,
}

impl Flushing {
    pub(super) fn is_idle(&self) -> bool {
        self.before_rows.is_empty() && self.rows.is_none() && self.waiters.is_empty() && self.round.is_none()
    }

    fn queues(&mut self) -> impl Iterator<Item = &mut Vec<Done>> {
        let rows = self.rows.as_mut().map(|rows| &mut rows.waiters);
        let round = self.round.as_mut().map(|round| &mut round.waiters);
        [&mut self.before_rows, &mut self.waiters].into_iter().chain(rows).chain(round)
    }

    /// All who wait; nothing is flushed for them any more.
    pub(super) fn take_waiters(&mut self) -> Vec<Done> {
        self.queues().flat_map(std::mem::take).collect()
    }

    /// Those who have waited for `limit`.
    pub(super) fn take_late(&mut self, now: Moment, limit: Duration) -> Vec<Done> {
        self.queues().flat_map(|queue| queue.extract_if(.., move |done| now.since(done.since) >= limit)).collect()
    }
}

impl Writer {
    /// Moves the requests that wait for stable media to their next stage.
    pub fn advance_flushes(&mut self) {
        self.end_flush_round();
        self.flush_for_memory();
        self.start_row_flush();
        self.start_flush_round();
    }

    /// A flush that no guest waits for.
    pub fn flush_in_background(&mut self) {
        self.await_flush(Done::new(self.shared.env.now()).0);
    }

    /// A guest's FLUSH.
    pub(super) fn begin_flush(&mut self, done: Done) {
        count(&self.shared.counters.flushes, 1);
        self.commits.note_flush();
        self.await_flush(done);
    }

    /// From now on the request waits for stable media alone.
    pub(super) fn await_flush(&mut self, mut done: Done) {
        done.since = self.shared.env.now();
        self.flushing.before_rows.push(done);
    }

    /// Starts a flush round if a request waits and none runs. Only what was acknowledged before the round began counts.
    pub(super) fn start_flush_round(&mut self) {
        if self.flushing.waiters.is_empty() || self.flushing.round.is_some() || self.sets.is_changing() {
            return;
        }
        let lengths: Vec<(u64, u64)> = self
            .segments
            .iter()
            .filter(|(_, segment)| segment.needs_members() && segment.acknowledged > segment.flushed)
            .map(|(&number, segment)| (number, segment.acknowledged))
            .collect();
        // In vain: a member that failed flushes nothing. The next set goes on with it.
        if self.sets.has_failed() && !lengths.is_empty() {
            return;
        }
        let waiters = std::mem::take(&mut self.flushing.waiters);
        let is_entering = |segment: &Segment| !segment.needs_members() && segment.acknowledged > segment.flushed;
        let segments = self.segments.iter().filter(|(_, segment)| is_entering(segment)).map(|(&n, _)| n);
        // What was flushed of these is not what the manifests will name.
        let elsewhere = self.row_segments.iter().filter(|(_, rows)| rows.failed_over()).map(|(&n, _)| n);
        let entering = segments.chain(elsewhere).collect();
        let replicas: Vec<(SegmentName, u64)> =
            lengths.iter().map(|&(number, end)| (self.segments[&number].name, end)).collect();
        let flushed = lengths.is_empty();
        self.flushing.round = Some(FlushRound { waiters, lengths, entering, flushed });
        if flushed {
            return self.end_flush_round();
        }
        let members = self.set.members.iter().map(|member| FlushRequest {
            device: member.at.device,
            incarnation: member.at.incarnation,
            member: Some(member.at),
            replicas: replicas.clone(),
            shards: Vec::new(),
        });
        let members: Vec<_> = members.map(|request| self.shared.store.flush(request)).collect();
        let set = self.set.id;
        self.cx.push(async move {
            let members = futures::future::join_all(members).await;
            let failed = members.into_iter().enumerate().find_map(|(i, result)| Some((i, result.err()?)));
            Event::Write(WriteEvent::Flushed { set, result: failed.map_or(Ok(()), Err) })
        });
    }

    pub(super) fn flushed(&mut self, set: SetId, result: Result<(), (usize, StoreError)>) {
        let mut round = self.flushing.round.take().expect("a round runs");
        match result {
            Ok(()) if set == self.set.id && !self.sets.is_changing() => {
                for &(number, end) in &round.lengths {
                    if let Some(segment) = self.segments.get_mut(&number) {
                        segment.flushed = segment.flushed.max(end);
                    }
                }
                round.flushed = true;
                self.flushing.round = Some(round);
                self.end_flush_round();
            }
            Ok(()) => self.flushing.waiters.extend(round.waiters),
            Err((member, error)) => {
                self.flushing.waiters.extend(round.waiters);
                if set == self.set.id {
                    self.member_failed(member, &error);
                }
            }
        }
    }

    /// Answers those who wait for a flush, once everything they wait for is stable.
    pub(super) fn end_flush_round(&mut self) {
        let is_stable =
            |round: &FlushRound| round.flushed && !round.entering.iter().any(|&number| self.is_unsealed(number));
        if self.flushing.round.as_ref().is_some_and(is_stable)
            && let Some(round) = self.flushing.round.take()
        {
            let now = self.shared.env.now();
            for done in round.waiters {
                if done.is_change {
                    count_time(&self.shared.counters.flush_micros, done.since, now);
                }
                done.send(Ok(()));
            }
            self.note_progress();
        }
    }
}
