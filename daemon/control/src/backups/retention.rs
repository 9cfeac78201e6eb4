//! Which of a schedule's backups its retention deletes. They are ordered by attempt, because the hosts' clocks may be wrong.

use raft_meta::{BackupSchedule, Name, Schedule};
use std::collections::{BTreeMap, BTreeSet};
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::schedule::kept_at;
use xsan_cluster::zone::Zone;
use xsan_types::VolumeId;

/// The label that a schedule's backups start with. It includes the ID, so a later schedule of the same name does not prune them.
pub fn series(name: &Name, schedule: &BackupSchedule) -> String {
    format!("{name}-{:08x}", schedule.id)
}

/// The label of the backups of one attempt's snapshots.
pub fn label(series: &str, number: u64) -> String {
    format!("{series}#{number}")
}

/// A backup of this cluster in the repository.
#[derive(Clone, Debug)]
pub struct Stored {
    /// Its ID.
    pub id: u128,
    /// Its volume.
    pub volume: VolumeId,
    /// Its label.
    pub label: Option<String>,
    /// The time of its snapshot, in milliseconds since 1970.
    pub made_at: u64,
    /// Whether no damage is known.
    pub is_intact: bool,
}

/// A backup of a guest of this cluster in the repository.
#[derive(Clone, Debug)]
pub struct StoredGuest {
    /// The guest's name.
    pub name: String,
    /// The IDs of the backups of its disks.
    pub disks: Vec<u128>,
}

/// The retention that an attempt applies.
#[derive(Clone, Debug)]
pub struct Retention {
    /// See [`series`].
    pub series: String,
    /// The numbers of backups to keep; `keep` is at least 1.
    pub rule: Schedule,
    /// Where its days and weeks begin.
    pub zone: Zone,
    /// The cluster's time.
    pub time: ClusterTime,
    /// The volumes that the schedule backs up now. The backups of others are kept.
    pub volumes: BTreeSet<VolumeId>,
    /// The number of the last earlier attempt that succeeded.
    pub previous: Option<u64>,
    /// The number of this attempt. Newer backups are kept.
    pub current: u64,
    /// Whether this attempt has stored all its volumes.
    pub is_complete: bool,
    /// Whether the rule also applies to each guest, as in a schedule for all guests.
    pub is_per_guest: bool,
}

impl Retention {
    /// The IDs of the backups to delete.
    pub fn outdated(&self, backups: &[Stored]) -> Vec<u128> {
        let mut volumes: BTreeMap<VolumeId, Vec<(u64, &Stored)>> = BTreeMap::new();
        for backup in backups.iter().filter(|backup| self.volumes.contains(&backup.volume)) {
            if let Some(number) = self.number(backup) {
                volumes.entry(backup.volume).or_default().push((number, backup));
            }
        }
        volumes.into_values().flat_map(|backups| self.of_volume(backups)).collect()
    }

    /// As [`Self::outdated`], without the disks of the backups of guests that stay. The volumes of a guest have further backups
    /// if its attempts fail, or another guest shares them, and those must not displace its history.
    pub fn outdated_with(&self, backups: &[Stored], guests: &[StoredGuest]) -> Vec<u128> {
        let by_id: BTreeMap<u128, &Stored> = backups.iter().map(|backup| (backup.id, backup)).collect();
        // A backup of a guest counts as one of a volume, with its position as the ID.
        let mut histories: BTreeMap<&str, Vec<(u64, Stored)>> = BTreeMap::new();
        let (mut newest, mut kept) = (BTreeMap::new(), BTreeSet::new());
        for (id, guest) in (0..).zip(guests).filter(|_| self.is_per_guest) {
            let disks: Vec<&Stored> = guest.disks.iter().filter_map(|id| by_id.get(id).copied()).collect();
            let Some((number, first)) = disks.first().and_then(|it| Some((self.number(it)?, *it))) else { continue };
            let is_intact = disks.len() == guest.disks.len() && disks.iter().all(|disk| disk.is_intact);
            histories.entry(&guest.name).or_default().push((number, Stored { id, is_intact, ..first.clone() }));
            // A new guest may have taken the name or number of a deleted one.
            for disk in disks.iter().filter(|_| is_intact) {
                let known = newest.entry((&guest.name, disk.volume)).or_insert((number, id));
                *known = (number, id).max(*known);
            }
        }
        kept.extend(newest.into_values().map(|(_, id)| id));
        for history in histories.values() {
            let outdated = self.of_volume(history.iter().map(|(number, backup)| (*number, backup)).collect());
            kept.extend(history.iter().map(|(_, backup)| backup.id).filter(|id| !outdated.contains(id)));
        }
        let kept = (0..).zip(guests).filter(|(id, _)| kept.contains(id));
        let needed: BTreeSet<u128> = kept.flat_map(|(_, guest)| guest.disks.iter().copied()).collect();
        self.outdated(backups).into_iter().filter(|id| !needed.contains(id)).collect()
    }

    /// The attempt of this schedule that has created a backup, unless it is a later one.
    fn number(&self, backup: &Stored) -> Option<u64> {
        let number = backup.label.as_ref()?.strip_prefix(&self.series)?.strip_prefix('#')?.parse().ok()?;
        (number <= self.current).then_some(number)
    }

    fn of_volume(&self, mut backups: Vec<(u64, &Stored)>) -> Vec<u128> {
        backups.sort_by_key(|(number, backup)| std::cmp::Reverse((*number, backup.made_at, backup.id)));
        // What a failed attempt has stored does not count: it would displace older runs, and may lack the other volumes.
        let has_failed = |number: u64| match number == self.current {
            true => !self.is_complete,
            false => self.previous.is_some_and(|previous| number > previous),
        };
        let newest = backups.iter().find(|(_, backup)| backup.is_intact);
        let mut keep: BTreeSet<u128> = newest.map(|(_, backup)| backup.id).into_iter().collect();
        // Only intact backups displace others, because damage may be a passing fault of the store.
        let damaged = backups.iter().filter(|(_, it)| !it.is_intact).map(|(_, it)| Some(it.id));
        for extra in damaged.chain([None]) {
            let counted =
                backups.iter().filter(|(number, it)| !has_failed(*number) && (it.is_intact || Some(it.id) == extra));
            let oldest_first = Vec::from_iter(counted.rev().map(|(_, backup)| (backup.made_at, backup.id)));
            keep.extend(kept_at(&self.time, &self.zone, &self.rule, &oldest_first));
        }
        backups.iter().map(|(_, backup)| backup.id).filter(|id| !keep.contains(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ID is the attempt's number. The clocks run backwards.
    fn backup(number: u64) -> Stored {
        let label = Some(label("s", number));
        Stored { id: number.into(), volume: VolumeId(1), label, made_at: 100 - number, is_intact: true }
    }

    fn retention(previous: Option<u64>, current: u64, is_complete: bool) -> Retention {
        let (rule, volumes) = (Schedule { every_seconds: 60, keep: 2, daily: 0, weekly: 0 }, [VolumeId(1)].into());
        let (zone, time) = (Zone::default(), ClusterTime::of_clock(100));
        Retention { series: "s".into(), rule, zone, time, volumes, previous, current, is_complete, is_per_guest: true }
    }

    fn outdated(previous: u64, current: u64, is_complete: bool, backups: &[Stored]) -> Vec<u128> {
        retention(Some(previous), current, is_complete).outdated(backups)
    }

    #[test]
    fn each_guest_keeps_its_history_and_the_last_backup_of_its_former_volumes() {
        let guest = |name: &str, disks: &[u128]| StoredGuest { name: name.into(), disks: disks.to_vec() };
        let mut backups = [1, 2, 3, 4, 5, 6, 7, 8].map(backup).to_vec();
        backups.push(Stored { id: 11, volume: VolumeId(2), ..backup(1) });
        // Backups 7 and 8 are of attempts that stored no guest.
        let guests = [guest("a", &[1, 11]), guest("a", &[2]), guest("a", &[3]), guest("b", &[4]), guest("a", &[5])];
        assert_eq!(retention(None, 8, true).outdated_with(&backups, &guests), [6, 2]);
    }

    #[test]
    fn failed_attempts_and_damaged_backups_displace_no_good_backup() {
        let mut backups = [1, 2, 3, 4, 5].map(backup);
        assert_eq!(outdated(4, 5, true, &backups), [3, 2, 1]);
        assert_eq!(outdated(2, 5, true, &backups), [4, 3, 1]);
        assert_eq!(outdated(2, 6, false, &backups), [4, 3]);
        backups[2..].iter_mut().for_each(|backup| backup.is_intact = false);
        assert!(outdated(5, 6, false, &backups).is_empty());
        backups = [1, 2, 3, 4, 5].map(|number| Stored { is_intact: number > 3, ..backup(number) });
        assert_eq!(outdated(5, 6, false, &backups), [3, 2, 1]);
    }

    #[test]
    fn a_backup_that_a_fast_clock_has_caused_displaces_none() {
        let backups = [backup(1), backup(2), Stored { made_at: 1 << 40, ..backup(3) }];
        assert!(!outdated(2, 3, true, &backups).contains(&1));
    }

    #[test]
    fn only_the_schedules_own_older_backups_of_its_volumes_are_deleted() {
        let others = [
            Stored { label: None, ..backup(1) },
            Stored { label: Some(label("s2", 2)), ..backup(2) },
            Stored { volume: VolumeId(2), ..backup(3) },
        ];
        assert_eq!(outdated(5, 6, true, &[&others[..], &[4, 5, 6, 7, 8].map(backup)].concat()), [4]);
    }
}
