//! Which of a schedule's backups its retention deletes. They are ordered by attempt, because the hosts' clocks may be wrong.

use std::collections::{BTreeMap, BTreeSet};
use xsan_backup::{Backup, BackupId, GuestBackup, List};
use xsan_backup_client::{Candidate, identity_of, retained};
use xsan_cluster::clock::ClusterTime;
use xsan_cluster::schedule::{Rule, kept_at};
use xsan_cluster::zone::Zone;
use xsan_types::{ClusterId, VolumeId};

/// The label of the backups of one attempt's snapshots.
pub(crate) fn label(series: &str, number: u64) -> String {
    format!("{series}#{number}")
}

/// The retention that an attempt applies.
pub struct Retention {
    pub(crate) cluster: ClusterId,
    pub(crate) series: String,
    /// The numbers of backups to keep; `keep` is at least 1.
    pub(crate) rule: Rule,
    /// Where its periods begin.
    pub(crate) zone: Zone,
    pub(crate) time: ClusterTime,
    /// The volumes that the schedule backs up now. The backups of others are kept.
    pub(crate) volumes: BTreeSet<VolumeId>,
    /// The number of the last earlier attempt that succeeded.
    pub(crate) previous: Option<u64>,
    /// The number of this attempt. Newer backups are kept.
    pub(crate) current: u64,
    /// Whether this attempt has stored all its volumes.
    pub(crate) is_complete: bool,
}

impl Retention {
    /// The backups of volumes to delete.
    pub fn outdated(&self, list: &List, guests: &[GuestBackup]) -> Vec<BackupId> {
        let mut volumes: BTreeMap<VolumeId, Vec<_>> = BTreeMap::new();
        for backup in list.backups.iter().filter(|backup| self.volumes.contains(&backup.volume)) {
            let candidate = Candidate::of_volume(list, backup);
            volumes.entry(backup.volume).or_default().extend(self.number(backup).map(|number| (number, candidate)));
        }
        let mut kept = self.needed_by_guests(list, guests);
        kept.extend(volumes.values_mut().flat_map(|history| self.kept(history)));
        volumes.values().flatten().rev().map(|(_, backup)| backup.id).filter(|id| !kept.contains(id)).collect()
    }

    /// The disks of the backups of guests that stay. The volumes of a guest have further backups if its attempts fail, or another
    /// guest shares them, and those must not displace its history.
    fn needed_by_guests(&self, list: &List, guests: &[GuestBackup]) -> BTreeSet<BackupId> {
        let by_id: BTreeMap<BackupId, &Backup> = list.backups.iter().map(|backup| (backup.id, backup)).collect();
        let (mut histories, mut newest) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for guest @ GuestBackup { id, name, disks: named, platform, definition, .. } in guests {
            // A renamed guest continues its history.
            let name = identity_of(*platform, name, definition);
            let disks: Vec<&Backup> = named.iter().filter_map(|disk| by_id.get(&disk.backup).copied()).collect();
            let Some(number) = disks.first().and_then(|it| self.number(it)) else { continue };
            let is_intact = disks.len() == named.len() && disks.iter().all(|disk| list.is_intact(disk));
            histories.entry(name.clone()).or_default().push((number, Candidate::of_guest(guest, is_intact)));
            // A new guest may have taken the name or number of a deleted one.
            for disk in disks.iter().filter(|_| is_intact) {
                let known = newest.entry((name.clone(), disk.volume)).or_insert((number, *id));
                *known = (number, *id).max(*known);
            }
        }
        let mut kept: BTreeSet<BackupId> = newest.into_values().map(|(_, id)| id).collect();
        kept.extend(histories.values_mut().flat_map(|history| self.kept(history)));
        let kept = guests.iter().filter(|guest| kept.contains(&guest.id));
        kept.flat_map(|guest| guest.disks.iter().map(|disk| disk.backup)).collect()
    }

    /// The attempt of this schedule that has created a backup, unless it is a later one.
    fn number(&self, backup: &Backup) -> Option<u64> {
        let number = backup.label.as_ref()?.strip_prefix(&self.series)?.strip_prefix('#')?.parse().ok()?;
        (backup.cluster == self.cluster && number <= self.current).then_some(number)
    }

    /// What the rule keeps of one volume's or guest's backups, each with the number of its attempt.
    fn kept(&self, history: &mut [(u64, Candidate)]) -> BTreeSet<BackupId> {
        history.sort_by_key(|(number, backup)| (*number, backup.made_at, backup.id));
        // What a failed attempt has stored does not count: it would displace older runs, and may lack the other volumes.
        let has_failed = |number: u64| match number == self.current {
            true => !self.is_complete,
            false => self.previous.is_some_and(|previous| number > previous),
        };
        let counted = Vec::from_iter(history.iter().filter(|(number, _)| !has_failed(*number)).map(|(_, it)| *it));
        let mut kept = retained(&|dated| kept_at(&self.time, &self.zone, &self.rule, &dated), &counted);
        kept.extend(history.iter().rfind(|(_, backup)| backup.is_intact).map(|(_, backup)| backup.id));
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ID is the attempt's number. The clocks run backwards.
    fn backup(number: u64) -> Backup {
        let (id, label) = (BackupId(number.into()), Some(label("s", number)));
        Backup { id, volume: VolumeId(1), label, made_at: 100 - number, ..Backup::default() }
    }

    fn list(backups: &[Backup], damaged: &[u128]) -> List {
        let marked = damaged.iter().map(|id| (BackupId(*id), xsan_backup::Depth::Quick)).collect();
        List { backups: backups.to_vec(), marked, ..List::default() }
    }

    fn outdated(
        previous: Option<u64>,
        current: u64,
        is_complete: bool,
        list: &List,
        guests: &[GuestBackup],
    ) -> Vec<u128> {
        let (rule, volumes) = (Rule { every_seconds: 60, keep: 2, ..Rule::default() }, [VolumeId(1)].into());
        let (cluster, series, zone, time) = (ClusterId(0), "s".into(), Zone::default(), ClusterTime::of_clock(100));
        let it = Retention { cluster, series, rule, zone, time, volumes, previous, current, is_complete };
        it.outdated(list, guests).iter().map(|id| id.0).collect()
    }

    #[test]
    fn each_guest_keeps_its_history_and_the_last_backup_of_its_former_volumes() {
        let disk = |id: &u128| xsan_backup::GuestDisk { backup: BackupId(*id), ..Default::default() };
        let guest = |name: &str, disks: &[u128]| {
            let (id, name, disks) = (BackupId(100 + disks[0]), name.into(), disks.iter().map(disk).collect());
            GuestBackup { id, name, disks, ..GuestBackup::default() }
        };
        let mut backups = [1, 2, 3, 4, 5, 6, 7, 8].map(backup).to_vec();
        backups.push(Backup { id: BackupId(11), volume: VolumeId(2), ..backup(1) });
        // Backups 7 and 8 are of attempts that stored no guest.
        let guests = [guest("a", &[1, 11]), guest("a", &[2]), guest("a", &[3]), guest("b", &[4]), guest("a", &[5])];
        assert_eq!(outdated(None, 8, true, &list(&backups, &[]), &guests), [6, 2]);
    }

    #[test]
    fn failed_attempts_and_damaged_backups_displace_no_good_backup() {
        let with_damage = |damaged| list(&[1, 2, 3, 4, 5].map(backup), damaged);
        assert_eq!(outdated(Some(4), 5, true, &with_damage(&[]), &[]), [3, 2, 1]);
        assert_eq!(outdated(Some(2), 5, true, &with_damage(&[]), &[]), [4, 3, 1]);
        assert_eq!(outdated(Some(2), 6, false, &with_damage(&[]), &[]), [4, 3]);
        assert!(outdated(Some(5), 6, false, &with_damage(&[3, 4, 5]), &[]).is_empty());
        assert_eq!(outdated(Some(5), 6, false, &with_damage(&[1, 2, 3]), &[]), [3, 2, 1]);
    }

    #[test]
    fn a_backup_that_a_fast_clock_has_caused_displaces_none() {
        let backups = [backup(1), backup(2), Backup { made_at: 1 << 40, ..backup(3) }];
        assert!(!outdated(Some(2), 3, true, &list(&backups, &[]), &[]).contains(&1));
    }

    #[test]
    fn only_the_schedules_own_older_backups_of_its_volumes_are_deleted() {
        let others = [
            Backup { label: None, ..backup(1) },
            Backup { label: Some(label("s2", 2)), ..backup(2) },
            Backup { volume: VolumeId(2), ..backup(3) },
            Backup { cluster: ClusterId(2), ..backup(0) },
        ];
        let backups = [&others[..], &[4, 5, 6, 7, 8].map(backup)].concat();
        assert_eq!(outdated(Some(5), 6, true, &list(&backups, &[]), &[]), [4]);
    }
}
