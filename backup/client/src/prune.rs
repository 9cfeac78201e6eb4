//! Decides which backups a retention rule deletes, and deletes them.

use crate::guest::has_all_files;
use crate::{Catalog, Error, Store, error, identity_of, series};
use std::collections::{BTreeMap, BTreeSet};
use xsan_backup::{Backup, BackupId, Depth, GIVEN_UP_AFTER, GuestBackup, List, Pruned};
use xsan_types::ErrorKind;

/// A retention rule. It receives the dates and IDs of a series of backups, oldest first, and returns those to keep. The dates
/// may be out of order.
pub type Retain<'a> = &'a (dyn Fn(Vec<(u64, BackupId)>) -> BTreeSet<BackupId> + Sync);
/// Selects backups.
pub type Filter<'a> = &'a (dyn Fn(&Backup) -> bool + Sync);

/// What to delete. By default, only data that no backup needs.
#[derive(Clone, Copy, Default)]
pub struct PruneOptions<'a> {
    /// Applied to the backups of each volume and series, and to those of each guest. A backup stays if either keeps it.
    pub retain: Option<Retain<'a>>,
    /// The backups that the rule may delete; `None`: all.
    pub filter: Option<Filter<'a>>,
    /// The starts of the IDs of backups to delete regardless of the rule. A guest's backup includes its disks.
    pub ids: &'a [String],
}

/// What a prune will delete.
#[derive(Debug)]
pub struct Prune {
    /// All backups. Those that lack an object are marked as damaged.
    pub catalog: Catalog,
    /// The backups of volumes to delete, oldest first, and then the unreadable ones.
    pub backups: Vec<BackupId>,
    /// The guest records to delete: those that were named, or lose a disk.
    pub guests: Vec<BackupId>,
}

impl Prune {
    /// Reads the repository, and deletes no backup.
    pub async fn plan(store: &Store, options: &PruneOptions<'_>) -> Result<Self, Error> {
        let store = &Store { repository: store.repository.with_checked_listings(), ..store.clone() };
        let mut catalog = Catalog::read(store).await?;
        let lacking = store.repository.lacking().await.map_err(|cause| store.error(&cause))?;
        catalog.list.marked.extend(lacking.into_iter().map(|id| (id, Depth::Quick)));
        catalog.add_missing(store).await?;
        let prune = Self::of(catalog, options)?;
        let Some((id, fault)) = prune.catalog.list.damaged.iter().find(|(id, _)| !prune.backups.contains(id)) else {
            return Ok(prune);
        };
        let text = format!("nothing was deleted: backup {id} is unreadable, and may need any data: {fault}");
        // A command that named only one would be refused because of the next.
        let all: Vec<String> = prune.catalog.list.damaged.iter().map(|(id, _)| id.to_string()).collect();
        let next = format!(
            "check the store, and try again; if all unreadable backups are permanently lost, delete them with `{} {}`",
            store.commands.prune(),
            all.join(" ")
        );
        Err(error(ErrorKind::Corrupt, text, &next))
    }

    fn of(catalog: Catalog, options: &PruneOptions<'_>) -> Result<Self, Error> {
        let named: BTreeSet<BackupId> = options.ids.iter().map(|start| catalog.id(start)).collect::<Result<_, _>>()?;
        let mut deleted = options.retain.map_or_else(BTreeSet::new, |rule| outdated(&catalog, rule, options.filter));
        deleted.extend(&named);
        deleted.extend(catalog.guests.backups.iter().filter(|guest| named.contains(&guest.id)).flat_map(disks));
        let unreadable = catalog.list.damaged.iter().map(|(id, _)| *id).filter(|id| deleted.contains(id));
        let backups = catalog.list.backups.iter().map(|backup| backup.id).filter(|id| deleted.contains(id));
        let backups: Vec<BackupId> = backups.chain(unreadable).collect();
        let is_deleted =
            |guest: &&GuestBackup| named.contains(&guest.id) || disks(guest).any(|id| deleted.contains(&id));
        let unreadable = catalog.guests.damaged.iter().map(|(id, _)| *id).filter(|id| named.contains(id));
        let guests = catalog.guests.backups.iter().filter(is_deleted).map(|guest| guest.id).chain(unreadable).collect();
        Ok(Self { catalog, backups, guests })
    }

    /// Also deletes these backups of volumes, and the guest records that name one of them. For each disk of a guest, the newest
    /// intact backup of the guest that has it stays: later runs may lack the guest, or that disk.
    pub fn add(&mut self, mut backups: Vec<BackupId>) {
        let mut newest = BTreeMap::new();
        for guest in self.catalog.guests.backups.iter().filter(|guest| self.catalog.is_intact(guest)) {
            let identity = identity_of(guest.platform, &guest.name, &guest.definition);
            newest.extend(guest.disks.iter().map(|disk| ((guest.cluster, identity.clone(), &disk.target), guest)));
        }
        let kept: BTreeSet<BackupId> = newest.into_values().flat_map(disks).collect();
        backups.retain(|id| !kept.contains(id));
        let guests = self.catalog.guests.backups.iter().filter(|guest| disks(guest).any(|id| backups.contains(&id)));
        self.guests.extend(guests.map(|guest| guest.id));
        self.backups.extend(backups);
    }

    /// Deletes the backups, and all data that no other backup needs.
    ///
    /// # Errors
    /// Those of the repository, such as [`xsan_backup::Error::PruneRuns`]. [`Store::error`] adds advice.
    pub async fn run(&self, store: &Store) -> Result<Pruned, xsan_backup::Error> {
        let all = self.catalog.list.backups.iter().map(|backup| backup.id);
        let kept: Vec<BackupId> = all.filter(|id| !self.backups.contains(id)).collect();
        let mut pruned = store.repository.prune(&self.backups, &kept, GIVEN_UP_AFTER).await?;
        // Last, so that a prune that is refused leaves the guests' backups complete.
        store.repository.remove_guests(&self.guests).await?;
        pruned.bytes += store.repository.remove_unfinished().await?;
        Ok(pruned)
    }
}

fn disks(guest: &GuestBackup) -> impl Iterator<Item = BackupId> {
    guest.disks.iter().map(|disk| disk.backup)
}

/// The backups of volumes that the rule keeps neither for their volume nor for their guest.
fn outdated(catalog: &Catalog, rule: Retain<'_>, filter: Option<Filter<'_>>) -> BTreeSet<BackupId> {
    let backups = || catalog.list.backups.iter().filter(|backup| filter.is_none_or(|filter| filter(backup)));
    let of_volumes = backups().map(|it| ((it.cluster, it.volume, series(it)), Candidate::of_volume(&catalog.list, it)));
    let guests = &catalog.guests.backups;
    let of_guests = guests.iter().map(|it| {
        let identity = identity_of(it.platform, &it.name, &it.definition);
        ((it.cluster, identity), Candidate::of_guest(it, catalog.is_intact(it)))
    });
    let (mut kept, kept_guests) = (kept(rule, of_volumes), kept(rule, of_guests));
    kept.extend(guests.iter().filter(|guest| kept_guests.contains(&guest.id)).flat_map(disks));
    backups().map(|backup| backup.id).filter(|id| !kept.contains(id)).collect()
}

/// Applies the rule to each series.
fn kept<S: Ord>(rule: Retain<'_>, all: impl Iterator<Item = (S, Candidate)>) -> BTreeSet<BackupId> {
    let mut groups: BTreeMap<S, Vec<Candidate>> = BTreeMap::new();
    all.for_each(|(series, candidate)| groups.entry(series).or_default().push(candidate));
    groups.values().flat_map(|series| retained(rule, series)).collect()
}

/// A backup of a volume or a guest, as a retention rule sees it.
#[derive(Clone, Copy)]
pub struct Candidate {
    /// The time of its snapshots, in milliseconds since 1970.
    pub made_at: u64,
    /// Its ID.
    pub id: BackupId,
    /// Whether no damage is known.
    pub is_intact: bool,
    /// It lacks none of its guest's files.
    is_complete: bool,
}

impl Candidate {
    /// That of a backup in `list`.
    pub fn of_volume(list: &List, backup: &Backup) -> Self {
        Self { made_at: backup.made_at, id: backup.id, is_intact: list.is_intact(backup), is_complete: true }
    }

    /// That of a guest's backup.
    pub fn of_guest(backup: &GuestBackup, is_intact: bool) -> Self {
        Self { made_at: backup.made_at, id: backup.id, is_intact, is_complete: has_all_files(backup) }
    }
}

/// What a rule keeps of one series, oldest first. Only intact backups displace others, because damage may be a passing fault of
/// the store, and only complete ones displace a complete one.
pub fn retained(rule: Retain<'_>, series: &[Candidate]) -> BTreeSet<BackupId> {
    let damaged = series.iter().filter(|it| !it.is_intact).map(|it| Some(it.id));
    let counted = |extra| series.iter().filter(move |it| it.is_intact || Some(it.id) == extra);
    let dated = |it: &Candidate| (it.made_at, it.id);
    let complete = rule(counted(None).filter(|it| it.is_complete).map(dated).collect());
    damaged.chain([None]).flat_map(|extra| rule(counted(extra).map(dated).collect())).chain(complete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::select::tests::{backup, catalog, guest};

    /// Guest backups 11 and 12 have the disks 1, 2 and 3, 4. Backup 5 is a newer one of the first volume alone.
    fn plan(options: &PruneOptions<'_>) -> (Vec<u128>, Vec<u128>) {
        let volumes = [(1, 1, 10), (2, 2, 10), (3, 1, 20), (4, 2, 20), (5, 1, 30)];
        let mut catalog = catalog(volumes.map(|(id, volume, at)| backup(id, "vm", volume, at)).to_vec());
        catalog.guests.backups = vec![guest(11, 10, &[1, 2]), guest(12, 20, &[3, 4])];
        let prune = Prune::of(catalog, options).unwrap();
        let numbers = |ids: Vec<BackupId>| ids.iter().map(|id| id.0 >> 96).collect();
        (numbers(prune.backups), numbers(prune.guests))
    }

    fn newest(made: Vec<(u64, BackupId)>) -> BTreeSet<BackupId> {
        made.last().map(|(_, id)| *id).into_iter().collect()
    }

    #[test]
    fn retention_keeps_all_disks_of_the_guest_backups_that_it_keeps() {
        assert_eq!(plan(&PruneOptions { retain: Some(&newest), ..PruneOptions::default() }), (vec![1, 2], vec![11]));
        assert_eq!(plan(&PruneOptions::default()), (vec![], vec![]));
    }

    #[test]
    fn only_an_intact_backup_displaces_a_damaged_one_and_an_unreadable_one_goes_only_by_name() {
        let deleted = |ids: &[String]| {
            let mut catalog = catalog((1..=4).map(|id| backup(id, "vm", 1, id as u64)).collect());
            catalog.list.marked = [1, 3, 4].map(|id| (BackupId(id << 96), Depth::Quick)).into();
            catalog.list.damaged.push((BackupId(5 << 96), xsan_backup::Fault::Missing));
            let prune = Prune::of(catalog, &PruneOptions { retain: Some(&newest), ids, ..PruneOptions::default() });
            prune.unwrap().backups.iter().map(|id| id.0 >> 96).collect::<Vec<_>>()
        };
        assert_eq!([deleted(&[]), deleted(&["00000005".to_owned()])], [vec![1], vec![1, 5]]);
    }

    #[test]
    fn retention_counts_all_runs_of_a_schedule_together() {
        let labels = [(1, None), (2, Some("night#1")), (3, Some("night#2"))];
        let backups =
            labels.map(|(id, label)| Backup { label: label.map(Into::into), ..backup(id, "vm", 1, id as u64) });
        let prune = Prune::of(catalog(backups.to_vec()), &PruneOptions { retain: Some(&newest), ..Default::default() });
        assert_eq!(prune.unwrap().backups, [BackupId(2 << 96)]);
    }

    #[test]
    fn a_schedule_keeps_the_newest_backup_of_a_guest_that_has_each_disk() {
        let mut catalog = catalog((1..=6).map(|id| backup(id, "vm", 1, 0)).collect());
        catalog.guests.backups = vec![guest(11, 0, &[1, 2]), guest(12, 0, &[3, 4]), guest(13, 0, &[5])];
        catalog.guests.backups[..2].iter_mut().for_each(|guest| guest.disks[1].target = "vdb".into());
        let mut prune = Prune::of(catalog, &PruneOptions::default()).unwrap();
        prune.add((1..=5).map(|id| BackupId(id << 96)).collect());
        assert_eq!(prune.backups, [1, 2].map(|id| BackupId(id << 96)));
        assert_eq!(prune.guests, [BackupId(11 << 96)]);
    }

    #[test]
    fn a_named_guest_backup_is_deleted_with_its_disks() {
        let ids = ["0000000c".to_owned()];
        assert_eq!(plan(&PruneOptions { ids: &ids, ..PruneOptions::default() }), (vec![3, 4], vec![12]));
    }
}
