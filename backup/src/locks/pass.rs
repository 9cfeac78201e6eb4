//! Visits the objects of backups, each once, and inspects or extends their locks.

use super::Terms;
use super::as_of::may_be_intact;
use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::record::Record;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use xsan_objects::{Lock, LockMode, Version, Versions};

/// Objects whose requests are under way at a time.
const AT_ONCE: usize = 32;
/// A root that needs more objects is invalid: so many packs hold 512 TiB.
const NEEDS_MAX: usize = 16 << 20;

/// A pack or a part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Data {
    owner: BackupId,
    is_pack: bool,
    number: u32,
}

impl Data {
    /// Its name, without the size of a pack.
    fn stem(self) -> String {
        if self.is_pack { name::pack_stem(self.owner, self.number) } else { name::part(self.owner, self.number) }
    }

    /// What the names of 256 neighbours begin with.
    fn shelf(self) -> String {
        name::shelf(self.stem())
    }

    fn has_name(self, name: &str) -> bool {
        match self.is_pack {
            true => name::parse_pack(name).is_some(),
            false => name::parse_part(name).is_some(),
        }
    }
}

/// The packs and parts that a backup needs.
pub struct Needs(BTreeSet<Data>);

impl Needs {
    pub fn of(record: &Record) -> Result<Self, Error> {
        let parts = record.runs.iter().flat_map(|run| {
            (0..run.parts.len() as u32).map(|number| Data { owner: run.writer, is_pack: false, number })
        });
        let packs = record.runs.iter().flat_map(|run| &run.needs).flat_map(|need| {
            let numbers = need.packs.ranges().iter().flat_map(|&(first, last)| first..=last);
            numbers.map(|number| Data { owner: need.sender, is_pack: true, number })
        });
        if packs.clone().nth(NEEDS_MAX).is_some() {
            return Err(Error::Damaged { name: name::root(record.backup.id), fault: Fault::Value("a run") });
        }
        Ok(Self(parts.chain(packs).collect()))
    }

    pub fn remove(&mut self, other: &Self) {
        self.0.retain(|data| !other.0.contains(data));
    }

    /// Up to `count` of those that `other` has too, at random.
    pub fn sample(&self, other: &Self, count: usize, random: impl Fn() -> u64) -> Self {
        let mut both: Vec<Data> = self.0.intersection(&other.0).copied().collect();
        let pick = |_| (!both.is_empty()).then(|| both.swap_remove((random() % both.len() as u64) as usize));
        Self((0..count).map_while(pick).collect())
    }
}

/// In all its results, `None` means that an object is missing or has no lock.
pub struct Pass<'a> {
    versions: &'a dyn Versions,
    now: u64,
    /// What every object gets; `None`: nothing is changed.
    target: Option<Lock>,
    seen: BTreeMap<Data, Option<Lock>>,
}

impl<'a> Pass<'a> {
    pub fn inspecting(versions: &'a dyn Versions, now: u64) -> Self {
        Self { versions, now, target: None, seen: BTreeMap::new() }
    }

    pub(super) fn locking(terms: &'a Terms, target: Lock) -> Self {
        Self { target: Some(target), ..Self::inspecting(&*terms.versions, terms.now) }
    }

    /// The weakest lock of `needs`, the head, and the root of a backup.
    pub async fn backup(
        &mut self,
        id: BackupId,
        needs: &Needs,
        on_part: &(dyn Fn(f64) + Sync),
    ) -> Result<Option<Lock>, Error> {
        let mut locks = self.data(needs, on_part).await?;
        locks.extend([self.named(name::HEAD.into()).await?, self.named(name::root(id)).await?]);
        Ok(locks.into_iter().reduce(|one, other| Some(one?.weakest(other?))).flatten())
    }

    /// The locks of packs and parts: for each, the weakest among the versions that may be intact.
    pub async fn data(&mut self, needs: &Needs, on_part: &(dyn Fn(f64) + Sync)) -> Result<Vec<Option<Lock>>, Error> {
        let new: Vec<Data> = needs.0.iter().filter(|data| !self.seen.contains_key(data)).copied().collect();
        let shelves: Vec<&[Data]> = new.chunk_by(|one, next| one.shelf() == next.shelf()).collect();
        let mut done = 0;
        for shelf in shelves {
            let listed = self.versions.list(shelf[0].shelf()).await?;
            let visits: Vec<_> = shelf.iter().map(|&data| self.visit_data(data, &listed)).collect();
            let locks: Vec<_> = stream::iter(visits).buffered(AT_ONCE).try_collect().await?;
            self.seen.extend(shelf.iter().copied().zip(locks));
            done += shelf.len();
            on_part(done as f64 / new.len() as f64);
        }
        Ok(needs.0.iter().map(|data| self.seen[data]).collect())
    }

    async fn visit_data(&self, data: Data, listed: &[Version]) -> Result<Option<Lock>, Error> {
        let stem = data.stem();
        let from = listed.partition_point(|version| version.name < stem);
        let names = listed[from..].chunk_by(|one, next| one.name == next.name);
        let names = names.take_while(|versions| versions[0].name.starts_with(&stem));
        // Only the content tells which size and version is the right one, so all are visited.
        let candidates: Vec<Version> = names
            .filter(|it| data.has_name(&it[0].name) && it[0].bytes.is_some())
            .flatten()
            .filter(|version| may_be_intact(version))
            .cloned()
            .collect();
        let mut weakest = None;
        for version in candidates {
            let Some(lock) = self.visit(&version).await? else { return Ok(None) };
            weakest = Some(weakest.map_or(lock, |weakest| lock.weakest(weakest)));
        }
        Ok(weakest)
    }

    /// The lock of the current version of an object.
    pub async fn named(&self, name: String) -> Result<Option<Lock>, Error> {
        let current = self.versions.list(name.clone()).await?.into_iter().find(|version| version.name == name);
        match current.filter(|version| version.bytes.is_some()) {
            Some(version) => self.confirmed(version).await,
            None => Ok(None),
        }
    }

    /// Visits a version, and reads its lock back: a server may accept a lock without keeping it.
    pub async fn confirmed(&self, version: Version) -> Result<Option<Lock>, Error> {
        let lock = self.visit(&version).await?;
        match self.target {
            Some(target) if !self.inspect(&version).await?.is_some_and(|found| found.covers(target)) => {
                Err(Error::LockUnconfirmed(version.name))
            }
            _ => Ok(lock),
        }
    }

    async fn inspect(&self, version: &Version) -> Result<Option<Lock>, Error> {
        Ok(self.versions.inspect(version.name.clone(), Some(version.id.clone())).await?.lock)
    }

    async fn visit(&self, version: &Version) -> Result<Option<Lock>, Error> {
        let found = self.inspect(version).await?;
        let Some(target) = self.target.filter(|&target| !found.is_some_and(|found| found.covers(target))) else {
            return Ok(found);
        };
        // A compliance lock cannot change its mode while it lasts.
        let active = found.filter(|found| found.until > self.now).map(|found| found.mode);
        let lock = Lock { mode: active.map_or(target.mode, |mode| mode.max(target.mode)), until: target.until };
        let tightens =
            found.is_some_and(|found| found.mode == LockMode::Governance) && lock.mode == LockMode::Compliance;
        let mut locked = self.versions.lock(version.clone(), lock, tightens && active.is_some()).await;
        // Ceph RGW needs the bypass for an expired lock too. Other servers need no permission for that.
        if locked.is_err() && tightens && active.is_none() {
            locked = self.versions.lock(version.clone(), lock, true).await;
        }
        let Err(error) = locked else { return Ok(Some(lock)) };
        // Another backup may just have set a later date.
        self.inspect(version).await?.filter(|found| found.covers(target)).map(Some).ok_or(error.into())
    }
}
