//! Verifying: what is damaged, and which ranges of which backups that is.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::pack::{PACK_BLOCKS, PIECE_BLOCKS};
use crate::format::record::{Record, Run};
use crate::index::needs::{Need, packs_of};
use crate::index::{Place, Senders};
use crate::listing::read_unlisted;
use crate::packs::{self, Listing};
use crate::repository::Repository;
use crate::restore::{joined, senders_of};
use crate::view::{OnDamage, View};
use crate::volume::{OnProgress, Progress};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use xsan_types::{BLOCK_BYTES, BlockRange, Lba};

/// Packs that are read at a time.
const PACKS_AT_ONCE: usize = 4;
/// Ranges that are told of a backup. More than that is said by their sum.
const RANGES_MAX: usize = 10_000;

/// How much is looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// All objects exist, have their full size and are not archived, and the indexes are intact.
    Quick,
    /// Every byte is read.
    Full,
}

/// An object that is not what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedObject {
    /// Its name, without the size of a pack.
    pub name: String,
    /// What is wrong.
    pub fault: Fault,
}

/// A backup that cannot be restored as it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedBackup {
    /// Which.
    pub id: BackupId,
    /// What of its volume is lost, in order; the first ten thousand ranges. Of a damaged root: nothing is known, and
    /// this is empty.
    pub ranges: Vec<BlockRange>,
    /// How many blocks are lost.
    pub blocks: u64,
}

/// What [`Repository::verify`] found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Backups that were looked at.
    pub backups: usize,
    /// Every object that is damaged or missing.
    pub objects: Vec<DamagedObject>,
    /// Every backup that lacks something by that.
    pub damaged: Vec<DamagedBackup>,
    /// All others that were looked at.
    pub sound: Vec<BackupId>,
}

/// Positions in the packs of each backup that cannot be read, in order.
type Bad = BTreeMap<BackupId, Vec<Range<u64>>>;

impl Repository {
    /// Looks at all backups, or at `only` some.
    ///
    /// # Errors
    /// When the store fails. Damage is no error, it is what is asked for.
    pub async fn verify(
        &self,
        depth: Depth,
        only: Option<BTreeSet<BackupId>>,
        on_progress: OnProgress,
    ) -> Result<Report, Error> {
        let mut report = Report::default();
        let missing = if only.is_none() { self.missing().await? } else { BTreeSet::new() };
        let records = self.records(only, missing, &mut report).await?;
        // Each run is looked at once, whoever shares it.
        let runs: BTreeMap<BackupId, &Run> =
            records.iter().flat_map(|record| &record.runs).map(|run| (run.writer, run)).collect();
        let mut bad_runs = BTreeSet::new();
        for (&writer, run) in &runs {
            if let Some(fault) = self.verify_run(run).await? {
                bad_runs.insert(writer);
                report.objects.push(DamagedObject { name: format!("{}{writer}", name::INDEX), fault });
            }
        }
        let needs: Vec<&Need> = runs.values().flat_map(|run| &run.needs).collect();
        let bad = self.verify_packs(depth, &needs, &mut report, on_progress).await?;
        for record in &records {
            let has_bad_run = record.runs.iter().any(|run| bad_runs.contains(&run.writer));
            let may_lack = has_bad_run || senders_of(&record.runs).iter().any(|sender| bad.contains_key(sender));
            match if may_lack { self.damage_of(record, &bad).await? } else { None } {
                Some(damage) => report.damaged.push(damage),
                None => report.sound.push(record.backup.id),
            }
        }
        Ok(report)
    }

    /// Backups whose roots can be read. The others are told in the report.
    pub(crate) async fn records(
        &self,
        only: Option<BTreeSet<BackupId>>,
        missing: BTreeSet<BackupId>,
        report: &mut Report,
    ) -> Result<Vec<Record>, Error> {
        let read = |id| self.root(id);
        let is_wanted = |id: &BackupId| only.as_ref().is_none_or(|only| only.contains(id));
        let mut roots = self.read_listed(name::BACKUPS, is_wanted, read).await?;
        // The indexes name most backups too, so a listing that omits roots does not pass for a sound repository.
        let mut expected = match &only {
            Some(only) => only.clone(),
            None => {
                self.objects.list(name::INDEX.into()).await?.iter().filter_map(|it| name::owner(&it.name)).collect()
            }
        };
        expected.retain(|id| !roots.contains_key(id));
        roots.extend(read_unlisted(expected, read).await?);
        if let Some(&missing) = only.iter().flatten().find(|id| !roots.contains_key(id)) {
            return Err(Error::Unknown(missing));
        }
        for id in missing {
            roots.entry(id).or_insert(Err(Fault::Missing));
        }
        let mut records = Vec::new();
        for (id, root) in roots {
            match root {
                Ok(root) => records.extend(root.backup()),
                Err(fault) => {
                    report.objects.push(DamagedObject { name: name::root(id), fault });
                    report.damaged.push(DamagedBackup { id, ranges: Vec::new(), blocks: 0 });
                }
            }
        }
        report.backups = records.len() + report.damaged.len();
        Ok(records)
    }

    async fn verify_run(&self, run: &Run) -> Result<Option<Fault>, Error> {
        let mut senders = Senders::default();
        let mut extents = View::of(self, std::slice::from_ref(run), &mut senders, OnDamage::Report);
        let mut fault = None;
        while let Some(extent) = extents.next().await? {
            match extent.place {
                Place::Zeroes => {}
                Place::Lost => fault = Some(Fault::Content),
                Place::Packs { sender, position } => {
                    let (first, last) = packs_of(position, extent.count);
                    // A prune goes by what the run says that it needs. Numbers of its senders are those of its own list.
                    if !run.needs[sender as usize].packs.contains(first, last) {
                        fault = Some(Fault::Value("extents outside of its packs"));
                    }
                }
            }
        }
        Ok(fault)
    }

    async fn verify_packs(
        &self,
        depth: Depth,
        needs: &[&Need],
        report: &mut Report,
        on_progress: OnProgress,
    ) -> Result<Bad, Error> {
        let listing = Listing::of(self, needs.iter().map(|need| need.sender).collect()).await?;
        let mut bad = Bad::new();
        let missing: BTreeSet<_> =
            needs.iter().flat_map(|need| listing.missing(need).into_iter().map(|range| (need.sender, range))).collect();
        for (sender, (first, last)) in missing {
            let fault = listing.bytes(sender, first).err().unwrap_or(Fault::Missing);
            let more = if first == last { String::new() } else { format!(" to {last:08x}") };
            report.objects.push(DamagedObject { name: format!("{}{more}", name::pack_stem(sender, first)), fault });
            bad.entry(sender).or_default().push(positions(first).start..positions(last).end);
        }
        let mut there: BTreeMap<(BackupId, u32), u64> = needs.iter().flat_map(|need| listing.there(need)).collect();
        let probes = there.iter().map(|(&(sender, pack), &bytes)| ((sender, pack), name::pack(sender, pack, bytes)));
        for ((sender, pack), fault) in self.unreadable(probes.collect()).await? {
            there.remove(&(sender, pack));
            report.objects.push(DamagedObject { name: name::pack_stem(sender, pack), fault });
            bad.entry(sender).or_default().push(positions(pack));
        }
        if depth == Depth::Full {
            self.read_packs(&listing, there, &mut bad, report, on_progress).await?;
        }
        bad.values_mut().for_each(|ranges| ranges.sort_unstable_by_key(|range| range.start));
        Ok(bad)
    }

    async fn read_packs(
        &self,
        listing: &Listing,
        packs: BTreeMap<(BackupId, u32), u64>,
        bad: &mut Bad,
        report: &mut Report,
        on_progress: OnProgress,
    ) -> Result<(), Error> {
        let mut progress = Progress { done: 0, total: packs.values().sum() };
        let checks = stream::iter(packs).map(|(pack, bytes)| async move {
            self.verify_pack(listing, pack).await.map(|faults| (pack, bytes, faults))
        });
        let mut checks = std::pin::pin!(checks.buffered(PACKS_AT_ONCE));
        while let Some(((sender, pack), bytes, faults)) = checks.try_next().await? {
            progress.done += bytes;
            on_progress(progress);
            if let Some(&(_, fault)) = faults.first() {
                report.objects.push(DamagedObject { name: name::pack_stem(sender, pack), fault });
            }
            let range = |(piece, _)| {
                let start = positions(pack).start + piece as u64 * PIECE_BLOCKS;
                start..start + PIECE_BLOCKS
            };
            if !faults.is_empty() {
                bad.entry(sender).or_default().extend(faults.into_iter().map(range));
            }
        }
        Ok(())
    }

    /// Reads all of a pack; answers the pieces that are not what was written.
    async fn verify_pack(&self, listing: &Listing, pack: (BackupId, u32)) -> Result<Vec<(usize, Fault)>, Error> {
        let mut faults = Vec::new();
        let each = |(piece, blocks): packs::Piece| {
            // Not every pack is full.
            faults.extend(blocks.err().filter(|&fault| fault != packs::BEHIND).map(|fault| (piece, fault)));
            std::future::ready(Ok(()))
        };
        packs::read(self, listing, pack, &packs::pieces_of(std::iter::once(0..PACK_BLOCKS)), each).await?;
        Ok(faults)
    }

    /// Which blocks of a backup cannot be read.
    async fn damage_of(&self, record: &Record, bad: &Bad) -> Result<Option<DamagedBackup>, Error> {
        let mut senders = Senders::default();
        let mut extents = View::of(self, &record.runs, &mut senders, OnDamage::Report);
        let end = record.backup.bytes / BLOCK_BYTES;
        let mut found = DamagedBackup { id: record.backup.id, ranges: Vec::new(), blocks: 0 };
        while let Some(extent) = extents.next().await?.filter(|extent| extent.first < end) {
            let extent = extent.cut(extent.first, extent.end().min(end));
            let lost = match extent.place {
                Place::Zeroes => continue,
                Place::Lost => vec![BlockRange { start: Lba(extent.first), count: extent.count }],
                Place::Packs { sender, position } => {
                    let Some(bad) = bad.get(&senders.id(sender)) else { continue };
                    lost_of(extent.first, position..position + extent.count, bad)
                }
            };
            found.blocks += lost.iter().map(|range| range.count).sum::<u64>();
            if found.ranges.len() < RANGES_MAX {
                found.ranges.extend(lost);
            }
        }
        found.ranges = joined(found.ranges);
        found.ranges.truncate(RANGES_MAX);
        Ok(Some(found).filter(|found| found.blocks > 0))
    }
}

/// Positions of a pack's blocks.
fn positions(pack: u32) -> Range<u64> {
    let start = u64::from(pack) * PACK_BLOCKS;
    start..start + PACK_BLOCKS
}

/// Blocks of the volume from `first` on that lie at `positions`, as far as those are bad.
fn lost_of(first: u64, positions: Range<u64>, bad: &[Range<u64>]) -> Vec<BlockRange> {
    let from = bad.partition_point(|range| range.end <= positions.start);
    let inside = bad[from..].iter().take_while(|range| range.start < positions.end);
    let cut = |range: &Range<u64>| {
        let (start, end) = (range.start.max(positions.start), range.end.min(positions.end));
        BlockRange { start: Lba(first + start - positions.start), count: end - start }
    };
    inside.map(cut).collect()
}
