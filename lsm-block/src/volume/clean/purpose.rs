//! Why a pass runs, and the victims of the passes that gain no known garbage: moves and samples (docs/design/space.md).

use super::Cleaner;
use crate::index::{Cleanable, PassLimits, Sample};
use crate::volume::shared::Shared;
use std::sync::atomic::Ordering;
use xsan_types::PgId;

/// The most segments in a sample.
const SAMPLE_SEGMENTS: u64 = 8;
/// Sampling continues while the copies are smaller than expected by this fraction.
const SURPRISE_DIVISOR: u64 = 32;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    #[default]
    Garbage,
    /// See [`super::migrate`].
    Migration,
    /// See [`super::defragment`].
    Rewrite { bytes_max: u64 },
    /// It evens out devices by copying to this group.
    Move(PgId),
    /// It finds out whether compressed segments have more garbage than their counts suggest.
    Sample { expected_bytes: u64 },
}

impl Cleaner {
    fn cleanable(&self, shared: &Shared, limits: PassLimits, of: Sample) -> Vec<Cleanable> {
        let (mut all, target_pool) = (shared.index.cleanable(of), shared.store.target_pool().pool);
        let is_skipped = |number| self.emptied.contains(&number) || self.unreadable.contains(&number);
        all.retain(|one| one.pg.pool == target_pool && one.bytes <= limits.space_bytes_max && !is_skipped(one.number));
        all
    }

    /// The victims of a move. If it must wait for another volume, there are none, but the purpose is set.
    pub(super) fn plan_move(&mut self, shared: &Shared, limits: PassLimits) -> Vec<u64> {
        let all = self.cleanable(shared, limits, Sample::Segments);
        let sizes: Vec<_> = all.iter().map(|one| (one.pg, one.bytes)).collect();
        let count_max = (limits.copied_bytes_max / shared.tuning.segment_bytes) as usize;
        let Some(plan) = shared.store.plan_move(&sizes, count_max) else { return Vec::new() };
        (self.purpose, self.moving) = (Purpose::Move(plan.target), plan.permit);
        let chosen = plan.segments.into_iter().filter(|_| self.moving.is_some()).map(|at| all[at]);
        fitting(chosen, limits).map(|one| one.number).collect()
    }

    /// The victims of a sample, if one is due. They are spread evenly over the doubtful bytes.
    pub(super) fn plan_sample(&mut self, shared: &Shared, limits: PassLimits, is_awaited: bool) -> Vec<u64> {
        // A guess costs redundancy only if a write depends on it.
        let is_wanted = is_awaited || self.is_under_pressure() && self.pool_space.offline_part <= 0.0;
        if !is_wanted || shared.unsampled_bytes() == 0 {
            return Vec::new();
        }
        // In a full pool, the stand-ins of its copies would take space that nothing returns.
        if self.pool_space.stand_in_part > 0.0 && self.is_urgent() {
            return Vec::new();
        }
        let all = self.cleanable(shared, limits, Sample::Doubtful);
        let stride = all.iter().map(|one| one.doubtful_bytes).sum::<u64>() / SAMPLE_SEGMENTS + 1;
        let mut sum = stride / 2;
        let is_hit = |one: &Cleanable| {
            sum = sum % stride + one.doubtful_bytes;
            sum >= stride
        };
        let sample: Vec<Cleanable> = fitting(all.into_iter().filter(is_hit), limits).collect();
        match sample.is_empty() {
            true => trust_counts(shared),
            false => self.purpose = Purpose::Sample { expected_bytes: sample.iter().map(|one| one.kept_bytes).sum() },
        }
        sample.iter().map(|one| one.number).collect()
    }

    /// A pass has ended, and if it was complete, with copies of so many bytes.
    pub(super) fn judge_sample(&self, shared: &Shared, copied_bytes: Option<u64>) {
        if let Purpose::Sample { expected_bytes } = self.purpose
            && copied_bytes.is_none_or(|bytes| bytes + expected_bytes / SURPRISE_DIVISOR >= expected_bytes)
        {
            trust_counts(shared);
        }
    }
}

fn trust_counts(shared: &Shared) {
    shared.jobs.sampled_bytes.store(shared.index.doubtful_bytes(), Ordering::Relaxed);
}

/// The first segments, as far as there is space for their copies.
fn fitting(segments: impl Iterator<Item = Cleanable>, limits: PassLimits) -> impl Iterator<Item = Cleanable> {
    segments.scan(limits.space_bytes_max, |left, one| {
        *left = left.checked_sub(one.bytes)?;
        Some(one)
    })
}
