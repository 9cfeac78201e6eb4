//! Whether what backups need is there, by what the store lists and by one byte of a few objects.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::record::Run;
use crate::packs::Listing;
use crate::repository::{Repository, SMALL_AT_ONCE};
use crate::restore::senders_of;
use crate::verify::Report;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};

/// Packs, and parts of indexes with their sizes.
pub struct Inventory {
    packs: Listing,
    parts: BTreeSet<(String, u64)>,
    /// The backups of which a listed pack could not be read.
    unreadable_senders: BTreeSet<BackupId>,
    /// The same for a part.
    unreadable_writers: BTreeSet<BackupId>,
}

impl Inventory {
    /// Of everything that these runs need.
    pub async fn of(repository: &Repository, runs: &[&Run]) -> Result<Self, Error> {
        let senders = runs.iter().flat_map(|run| senders_of(std::slice::from_ref(*run))).collect();
        let packs = Listing::of(repository, senders).await?;
        let writers: BTreeSet<BackupId> = runs.iter().map(|run| run.writer).collect();
        let lists = stream::iter(writers).map(|writer| repository.objects.list(name::parts(writer)));
        let lists: Vec<_> = lists.buffer_unordered(SMALL_AT_ONCE).try_collect().await?;
        let parts: BTreeSet<_> = lists.into_iter().flatten().map(|object| (object.name, object.bytes)).collect();
        let needed = runs.iter().flat_map(|run| &run.needs).flat_map(|need| packs.there(need));
        let needed = needed.map(|((sender, pack), bytes)| (sender, name::pack(sender, pack, bytes), bytes));
        let pack_samples = samples(needed);
        let part_samples =
            samples(parts.iter().filter_map(|(part, bytes)| Some((name::parse_part(part)?, part.clone(), *bytes))));
        let owners = |unreadable: Vec<(BackupId, Fault)>| unreadable.into_iter().map(|(owner, _)| owner).collect();
        let unreadable_senders = owners(repository.unreadable(pack_samples).await?);
        let unreadable_writers = owners(repository.unreadable(part_samples).await?);
        Ok(Self { packs, parts, unreadable_senders, unreadable_writers })
    }

    /// How many objects that a run needs are known to be missing, cut short or archived.
    pub fn lacking(&self, run: &Run) -> u64 {
        let packs = run.needs.iter().flat_map(|need| self.packs.missing(need));
        let packs: u64 = packs.map(|(first, last)| u64::from(last - first) + 1).sum();
        let parts = (0..).zip(&run.parts).map(|(number, part)| (name::part(run.writer, number), part.bytes));
        let unreadable = run.needs.iter().filter(|need| self.unreadable_senders.contains(&need.sender)).count()
            + usize::from(self.unreadable_writers.contains(&run.writer));
        packs + (parts.filter(|part| !self.parts.contains(part)).count() + unreadable) as u64
    }
}

/// The first and the largest object of each backup. Lifecycle rules select by age and size, so they archive one of these first.
fn samples(objects: impl Iterator<Item = (BackupId, String, u64)>) -> Vec<(BackupId, String)> {
    let mut samples: BTreeMap<BackupId, (String, (u64, String))> = BTreeMap::new();
    for (owner, name, bytes) in objects {
        let (first, largest) = samples.entry(owner).or_insert_with(|| (name.clone(), (bytes, name.clone())));
        if bytes > largest.0 {
            *largest = (bytes, name.clone());
        }
        if name < *first {
            *first = name;
        }
    }
    let both = |(owner, (first, (_, largest)))| BTreeSet::from([(owner, first), (owner, largest)]);
    samples.into_iter().flat_map(both).collect()
}

impl Repository {
    /// Reads one byte of each object, and returns the keys of those that are missing or archived. Listings show neither.
    pub(crate) async fn unreadable<K>(&self, objects: Vec<(K, String)>) -> Result<Vec<(K, Fault)>, Error> {
        let probes = stream::iter(objects).map(|(key, name)| async move {
            for _ in 0..2 {
                match self.objects.get(name.clone(), Some(0..1), 1).await {
                    Ok(Some(_)) => return Ok(None),
                    Ok(None) => {}
                    Err(error) if error.is_archived() => return Ok(Some((key, Fault::Archived))),
                    Err(error) => return Err(error),
                }
            }
            Ok(Some((key, Fault::Missing)))
        });
        let probed: Vec<_> = probes.buffered(SMALL_AT_ONCE).try_collect().await?;
        Ok(probed.into_iter().flatten().collect())
    }

    /// Backups that need an object which is missing, cut short or archived. Costs little: roots are read, and everything else is
    /// listed and sampled.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn lacking(&self) -> Result<BTreeSet<BackupId>, Error> {
        let records = self.records(None, BTreeSet::new(), &mut Report::default()).await?;
        let runs: Vec<&Run> = records.iter().flat_map(|record| &record.runs).collect();
        let there = Inventory::of(self, &runs).await?;
        let lacks = |runs: &[Run]| runs.iter().any(|run| there.lacking(run) > 0);
        Ok(records.iter().filter(|record| lacks(&record.runs)).map(|record| record.backup.id).collect())
    }
}
