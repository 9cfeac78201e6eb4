//! Chooses the devices that a run of [reconciliation](super::reconcile) asks (docs/design/placement.md#partial-checks). Pure.
//!
//! A complete run asks all devices. A partial run asks those whose content may differ from what the volume knows, and relies on
//! earlier runs for the others.

use crate::store::Revisions;
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_types::{DeviceId, PgId, SegmentName, ShardIndex};

/// What earlier runs have established.
#[derive(Default)]
pub(super) struct Verified {
    /// The state of the cluster when the last run began; `None` before the first run, or if the store does not track changes.
    revisions: Option<Arc<Revisions>>,
    /// Devices that had to be asked then, and did not answer.
    unanswered: BTreeSet<DeviceId>,
    /// The numbers of the segments that the last run judged, in order.
    judged: Vec<u64>,
    /// Segments below this number were begun before the last run that took in a change.
    begun_before: u64,
}

/// The devices of one run.
#[derive(Default)]
pub(super) struct Scope {
    revisions: Option<Arc<Revisions>>,
    /// `None`: all.
    devices: Option<BTreeSet<DeviceId>>,
}

/// What a volume stores.
pub(super) struct Contents<'a> {
    /// Its own listed segments.
    pub segments: &'a [SegmentName],
    /// The positions that it knows to be missing.
    pub missing: &'a BTreeSet<(PgId, ShardIndex)>,
    /// Devices that have listed names which no checkpoint had decided, and those of the witness.
    pub undecided: &'a BTreeSet<DeviceId>,
}

impl Verified {
    /// A run that is partial if earlier runs allow it.
    pub(super) fn scope(&self, revisions: Option<Arc<Revisions>>, contents: &Contents) -> Scope {
        Scope { devices: revisions.as_deref().and_then(|now| self.outdated(now, contents)), revisions }
    }

    fn outdated(&self, now: &Revisions, contents: &Contents) -> Option<BTreeSet<DeviceId>> {
        let before = self.revisions.as_deref()?;
        let mut devices = &self.unanswered | contents.undecided;
        // Even a device without a position: it may have missed a deletion.
        devices.extend(now.devices.iter().filter(|(_, it)| it.changed_at > before.number).map(|(id, _)| *id));
        for segment in contents.segments {
            let group = now.group(segment.pg)?;
            // During a move, a target's answer means nothing without those of the sources.
            if group.changed_in > before.epoch || !group.sources.is_empty() || self.has_missed(segment.number) {
                devices.extend(group.targets.iter().flatten().chain(&group.sources));
            }
        }
        // A backfill may have delivered a missing shard.
        for &(pg, index) in contents.missing {
            devices.extend(*now.group(pg)?.targets.get(usize::from(index.0))?);
        }
        Some(devices)
    }

    /// Whether a segment was being written, and so was not judged, when a run took in a change that may have affected it.
    pub(super) fn has_missed(&self, number: u64) -> bool {
        number < self.begun_before && self.judged.binary_search(&number).is_err()
    }

    /// Records a run in which the devices in `answered` have listed all their shards. `judged` is in order, and `next_number` is
    /// that of the volume's next segment. Returns whether the run took in a change.
    pub(super) fn record(
        &mut self,
        scope: Scope,
        answered: &BTreeSet<DeviceId>,
        judged: Vec<u64>,
        next_number: u64,
    ) -> bool {
        let number = |revisions: &Option<Arc<Revisions>>| revisions.as_ref().map(|it| it.number);
        let has_changed = number(&scope.revisions) != number(&self.revisions);
        if has_changed {
            self.begun_before = next_number;
        }
        self.judged = judged;
        let all = scope.revisions.iter().flat_map(|revisions| revisions.devices.keys().copied());
        self.unanswered = all.filter(|device| scope.includes(*device) && !answered.contains(device)).collect();
        self.revisions = scope.revisions;
        has_changed
    }
}

impl Scope {
    /// A run that asks all devices.
    pub(super) fn complete(revisions: Option<Arc<Revisions>>) -> Self {
        Self { revisions, devices: None }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.devices.is_none()
    }

    pub(super) fn includes(&self, device: DeviceId) -> bool {
        self.devices.as_ref().is_none_or(|devices| devices.contains(&device))
    }

    /// Whether positions have moved since the devices were chosen.
    pub(super) fn is_overtaken(&self, now: Option<&Revisions>) -> bool {
        let moved_in = |revisions: &Revisions| revisions.groups_changed_in;
        self.revisions.as_deref().map(moved_in) != now.map(moved_in)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{DeviceRevision, GroupRevision};
    use xsan_types::{Epoch, Generation, PoolId, VolumeId};

    /// Six devices and two groups. The volume's listed segments are in the first, on devices 1 and 2. Its next one is number 3.
    struct Cluster(Revisions, Verified, Vec<u64>);

    const PG: PgId = PgId { pool: PoolId(1), index: 0 };

    impl Cluster {
        fn new() -> Self {
            let devices = (1..=6).map(|id| (DeviceId(id), DeviceRevision { changed_at: 0, healthy: None })).collect();
            let empty = GroupRevision { changed_in: Epoch(0), targets: Vec::new(), sources: Vec::new() };
            let groups = [(PG.pool, vec![empty; 2].into())].into();
            let mut cluster = Self(Revisions { devices, groups, ..Revisions::default() }, Verified::default(), vec![1]);
            cluster.place(0, [1, 2], &[]);
            cluster.place(1, [3, 4], &[]);
            assert_eq!(cluster.run(&[]), [1, 2, 3, 4, 5, 6]);
            cluster
        }

        fn place(&mut self, index: usize, targets: [u128; 2], sources: &[u128]) {
            self.0.epoch = self.0.epoch.next();
            Arc::make_mut(self.0.groups.get_mut(&PG.pool).expect("the pool"))[index] = GroupRevision {
                changed_in: self.0.epoch,
                targets: targets.map(|id| Some(DeviceId(id))).into(),
                sources: sources.iter().copied().map(DeviceId).collect(),
            };
        }

        fn restart(&mut self, device: u128) {
            self.0.number += 1;
            self.0.devices.insert(DeviceId(device), DeviceRevision { changed_at: self.0.number, healthy: None });
        }

        /// The devices that a run asks.
        fn run(&mut self, silent: &[u128]) -> Vec<u128> {
            let name = |&number| SegmentName { volume: VolumeId(1), generation: Generation(1), number, pg: PG };
            let segments: Vec<SegmentName> = self.2.iter().map(name).collect();
            let contents = Contents { segments: &segments, missing: &BTreeSet::new(), undecided: &BTreeSet::new() };
            let scope = self.1.scope(Some(Arc::new(self.0.clone())), &contents);
            let asked: Vec<u128> = (1..=6).filter(|id| scope.includes(DeviceId(*id))).collect();
            let answered = asked.iter().filter(|id| !silent.contains(id)).copied().map(DeviceId).collect();
            self.1.record(scope, &answered, self.2.clone(), 3);
            asked
        }
    }

    #[test]
    fn a_changed_device_is_asked_until_it_answers() {
        let mut cluster = Cluster::new();
        cluster.restart(5);
        assert_eq!([cluster.run(&[5]), cluster.run(&[]), cluster.run(&[])], [vec![5], vec![5], vec![]]);
    }

    #[test]
    fn a_segment_that_was_being_written_during_a_change_is_checked_once_it_is_listed() {
        let mut cluster = Cluster::new();
        cluster.restart(2);
        assert_eq!(cluster.run(&[]), [2]);
        cluster.2.push(3);
        assert!(cluster.run(&[]).is_empty(), "it was begun after the change");
        cluster.2.insert(1, 2);
        assert_eq!([cluster.run(&[]), cluster.run(&[])], [vec![1, 2], vec![]]);
    }

    #[test]
    fn all_holders_of_its_own_groups_are_asked_during_and_after_a_move() {
        let mut cluster = Cluster::new();
        cluster.place(1, [3, 5], &[4]);
        assert!(cluster.run(&[]).is_empty());
        cluster.place(0, [1, 6], &[2]);
        assert_eq!([cluster.run(&[]), cluster.run(&[])], [[1, 2, 6]; 2]);
        cluster.place(0, [1, 6], &[]);
        assert_eq!([cluster.run(&[]), cluster.run(&[])], [vec![1, 6], vec![]]);
    }
}
