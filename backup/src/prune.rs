//! Pruning: backups go, and then what nobody needs any more (docs/design/object-storage.md#pruning). That section explains
//! why a running backup loses nothing, and how a prune guards against a store that omits objects.

use crate::error::Error;
use crate::format::Fault;
use crate::format::name::{self, BackupId};
use crate::format::record::{self, Backup, Record, Root};
use crate::listing::{Contents, read_unlisted};
use crate::needed::Needed;
use crate::owners::{Unrecorded, completed, owners};
use crate::repository::{Repository, SMALL_AT_ONCE};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;
use xsan_objects::Listed;

/// How often a prune that decides shows that it is alive.
const MARKED_EVERY: Duration = Duration::from_secs(60);
/// A prune is taken for dead if the dates of all its marks differ by more than this from the present.
const DEAD_AFTER: Duration = Duration::from_secs(600);
/// A backup that has sent nothing for so long is dead.
pub const GIVEN_UP_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);
/// One that nobody will go on with is given up so many times sooner: after an hour. It may still be at work.
const OVERTAKEN_SOONER: u32 = 7 * 24;
/// Names in a request: as many as S3 takes.
const DELETED_AT_ONCE: usize = 1000;

/// What a prune did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pruned {
    /// Objects that were deleted.
    pub objects: usize,
    /// Bytes that they had.
    pub bytes: u64,
    /// Backups that were never completed, and were given up.
    pub given_up: usize,
    /// Backups that are being made, or may be gone on with: there is no newer one of their volume.
    pub unfinished: usize,
}

/// What a prune has decided.
struct Decided {
    unneeded: Vec<Listed>,
    /// Roots of backups that were pruned, now or by a prune that was killed.
    tombstones: Vec<BackupId>,
    pruned: Pruned,
}

/// The drafts and roots that a prune has read.
#[derive(Default)]
struct Records {
    drafts: BTreeSet<BackupId>,
    roots: BTreeSet<BackupId>,
    needed: Needed,
    unfinished: Vec<Backup>,
    complete: Vec<Backup>,
    tombstones: Vec<BackupId>,
}

impl Records {
    fn add_drafts(&mut self, drafts: Contents<Record>) -> Result<(), Error> {
        for (id, draft) in drafts {
            let draft = draft.map_err(Error::damaged(name::draft(id)))?;
            self.drafts.insert(id);
            self.needed.add_draft(&draft);
            self.unfinished.push(draft.backup);
        }
        Ok(())
    }

    fn add_roots(&mut self, roots: Contents<Root<Record>>) -> Result<(), Error> {
        for (id, root) in roots {
            self.roots.insert(id);
            match root.map_err(Error::damaged(name::root(id)))? {
                Root::Backup(record) => {
                    self.needed.add_root(&record);
                    self.complete.push(record.backup);
                }
                Root::Pruned => self.tombstones.push(id),
                Root::GivenUp => {}
            }
        }
        Ok(())
    }
}

impl Repository {
    /// Removes backups, and everything that no other one needs. Without any it only tidies up. Fine for those that are
    /// gone already. It deletes no data unless it has read the roots of `kept`, listed or not.
    ///
    /// Backups that have sent nothing for `give_up_after` ([`GIVEN_UP_AFTER`]) are given up; how long that is changes
    /// how much has to be sent again, not what is safe.
    ///
    /// # Errors
    /// When another prune is at work, when the store fails, and when a root or draft is damaged or missing: nobody knows what it needs, so
    /// nothing is deleted until it is pruned itself.
    pub async fn prune(
        &self,
        backups: &[BackupId],
        kept: &[BackupId],
        give_up_after: Duration,
    ) -> Result<Pruned, Error> {
        let id = self.env.random_u128();
        // The first mark is never written again, so it is missing for good once another prune has replaced this one.
        let [mark, heartbeat] = [id, id ^ 1].map(|id| name::prune(BackupId(id)));
        self.objects.put(mark.clone(), Vec::new()).await?;
        let deciding = async {
            let decided = self.with_end_marks(id as u64).decide(&mark, backups, kept, give_up_after).await?;
            let marks = self.objects.list(name::PRUNES.into()).await?;
            marks.iter().any(|object| object.name == mark).then_some(decided).ok_or(Error::PruneRuns)
        };
        let decided = self.with_heartbeat(&heartbeat, deciding).await;
        // What is needed by nothing stays so. Others may decide while this one deletes.
        let unmarked = self.objects.delete(vec![mark, heartbeat]).await;
        let decided = decided?;
        unmarked?;
        let bytes = decided.unneeded.iter().map(|object| object.bytes).sum();
        let pruned = Pruned { objects: decided.unneeded.len(), bytes, ..decided.pruned };
        self.delete(decided.unneeded.into_iter().map(|object| object.name).collect()).await?;
        // Only now: deleted files may come back when a directory loses power, and a root must not come back alone.
        self.delete(decided.tombstones.into_iter().map(name::root).collect()).await?;
        Ok(pruned)
    }

    /// Removes the temporary files that killed writes have left in a directory, and returns their size.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn remove_unfinished(&self) -> Result<u64, Error> {
        let mut files = Vec::new();
        for prefix in name::PREFIXES {
            files.extend(self.objects.list_unfinished(prefix.into()).await?);
        }
        files.retain(|file| name::is_own(&file.object) && file.is_stale());
        let bytes = files.iter().map(|file| file.bytes).sum();
        self.delete(files.into_iter().map(|file| file.name).collect()).await?;
        Ok(bytes)
    }

    /// Does `work`, and writes a mark periodically meanwhile.
    async fn with_heartbeat<T>(&self, mark: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            if let Some(done) = self.env.timeout(MARKED_EVERY, work.as_mut()).await {
                return done;
            }
            // If this keeps failing, another prune may take over, which this one notices.
            drop(self.objects.put(mark.to_owned(), Vec::new()).await);
        }
    }

    pub(crate) async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        for names in names.chunks(DELETED_AT_ONCE) {
            self.objects.delete(names.to_vec()).await?;
        }
        Ok(())
    }

    async fn decide(
        &self,
        mark: &str,
        backups: &[BackupId],
        kept: &[BackupId],
        give_up_after: Duration,
    ) -> Result<Decided, Error> {
        let now = self.only_prune(mark).await?;
        // In this order: what is listed first is younger than its draft, and a draft goes after its root is there.
        let mut listed = self.data().await?;
        let mut marks = self.objects.list(name::DAMAGED.into()).await?;
        marks.extend(self.receipts().await?);
        let Unrecorded { missing, deleted } = self.unrecorded(&listed).await?;
        if let Some(&id) = missing.iter().find(|id| !backups.contains(id)) {
            let damaged = Error::Damaged { name: name::root(id), fault: Fault::Missing };
            return Err(if kept.contains(&id) { Error::KeptMissing(id) } else { damaged });
        }
        // Before the roots go that show this.
        self.put_marks(deleted, name::deleted).await?;
        self.write_tombstones(backups, missing).await?;
        let existing: Vec<BackupId> = kept.iter().copied().chain(completed(&listed)).collect();
        let given_up = self.clear_drafts(&listed, &existing, now, give_up_after).await?;
        let records = self.all_records(&listed, kept).await?;
        self.update_marks(&listed, &records).await?;
        let Records { needed, unfinished, complete, tombstones, .. } = records;
        listed.extend(marks);
        listed.retain(|object| !needed.has(&object.name));
        let unfinished =
            unfinished.iter().filter(|it| it.volume != crate::holds::HOLDER && !is_overtaken(it, &complete));
        let unfinished = unfinished.count();
        Ok(Decided { unneeded: listed, tombstones, pruned: Pruned { given_up, unfinished, ..Pruned::default() } })
    }

    async fn write_tombstones(&self, backups: &[BackupId], missing: BTreeSet<BackupId>) -> Result<(), Error> {
        if backups.is_empty() {
            return Ok(());
        }
        let mut roots = self.read_listed(name::BACKUPS, |id| backups.contains(id), |id| self.summary(id)).await?;
        // Damaged ones go as well. Those that were given up must never come to life.
        roots.retain(|_, root| !matches!(root, Ok(Root::GivenUp | Root::Pruned)));
        for id in roots.into_keys().chain(missing) {
            self.objects.put(name::root(id), self.tombstone(id, true)).await?;
        }
        Ok(())
    }

    /// Makes the marks of completion and deletion agree with the roots. Fails if unneeded data has no record of its owner.
    async fn update_marks(&self, data: &[Listed], records: &Records) -> Result<(), Error> {
        let marked = self.ids(name::DELETED).await?;
        let losers = owners(data.iter().filter(|object| !records.needed.has(&object.name)));
        if let Some(&id) = losers.iter().find(|id| !records.roots.contains(id) && !marked.contains(id)) {
            return Err(Error::KeptMissing(id));
        }
        let complete: BTreeSet<BackupId> = records.complete.iter().map(|backup| backup.id).collect();
        let pruned: BTreeSet<BackupId> = records.tombstones.iter().copied().collect();
        self.put_marks(&complete - &completed(data), name::completed).await?;
        self.put_marks(&pruned - &marked, name::deleted).await?;
        // A mark outlives its objects by one prune, because deleted files may come back when a directory loses power.
        let wanted = &(&owners(data) | &pruned) - &complete;
        self.delete(marked.difference(&wanted).copied().map(name::deleted).collect()).await
    }

    async fn put_marks(&self, ids: BTreeSet<BackupId>, name: fn(BackupId) -> String) -> Result<(), Error> {
        let puts = stream::iter(ids).map(|id| self.objects.put(name(id), Vec::new()));
        Ok(puts.buffer_unordered(SMALL_AT_ONCE).try_collect().await?)
    }

    /// Drafts come before roots, because a draft is removed after its root is written.
    async fn all_records(&self, objects: &[Listed], kept: &[BackupId]) -> Result<Records, Error> {
        let (mut records, draft, root) = (Records::default(), |id| self.draft(id), |id| self.root(id));
        // A prune that was taken for dead may still remove a base that a new backup has just seen. The second pass finds that backup.
        for _ in 0..2 {
            let drafts = self.read_listed(name::DRAFTS, |id| !records.drafts.contains(id), draft).await?;
            records.add_drafts(drafts)?;
            let roots = self.read_listed(name::BACKUPS, |id| !records.roots.contains(id), root).await?;
            records.add_roots(roots)?;
        }
        // An end mark does not reveal a gap in the middle of a listing.
        let unneeded = objects.iter().filter(|object| !records.needed.has(&object.name));
        let owners = unneeded.filter_map(|object| name::owner(&object.name)).chain(kept.iter().copied());
        let unlisted: BTreeSet<BackupId> = owners.filter(|id| !records.roots.contains(id)).collect();
        records.add_drafts(read_unlisted(&unlisted - &records.drafts, draft).await?)?;
        records.add_roots(read_unlisted(unlisted, root).await?)?;
        kept.iter().find(|id| !records.roots.contains(id)).map_or(Ok(records), |id| Err(Error::KeptMissing(*id)))
    }

    /// Makes sure that no other prune decides; answers the store's time.
    async fn only_prune(&self, mark: &str) -> Result<u64, Error> {
        let marks = self.listing(name::PRUNES).await?;
        let now = marks.iter().find(|object| object.name == mark).map(|object| object.written_at);
        // Deleted by one that took this one for dead.
        let now = now.ok_or(Error::PruneRuns)?;
        let (dead, alive): (Vec<_>, Vec<_>) = marks
            .into_iter()
            .filter(|object| object.name != mark && name::is_own(&object.name))
            .partition(|object| Duration::from_millis(now.abs_diff(object.written_at)) > DEAD_AFTER);
        if !alive.is_empty() {
            return Err(Error::PruneRuns);
        }
        self.delete(dead.into_iter().map(|object| object.name).collect()).await?;
        Ok(now)
    }

    fn tombstone(&self, id: BackupId, pruned: bool) -> Vec<u8> {
        record::encode_tombstone(&self.key, id, pruned, self.salt())
    }

    /// Removes drafts of backups that are complete, or dead; answers how many were dead.
    async fn clear_drafts(
        &self,
        listed: &[Listed],
        existing: &[BackupId],
        now: u64,
        give_up_after: Duration,
    ) -> Result<usize, Error> {
        let mut newest: BTreeMap<BackupId, u64> = BTreeMap::new();
        let drafts = self.objects.list(name::DRAFTS.into()).await?;
        for object in listed.iter().chain(&drafts) {
            let prefixes = [name::PACKS, name::INDEX, name::DRAFTS];
            if let Some((id, _)) = prefixes.iter().find_map(|prefix| name::parse(&object.name, prefix)) {
                let at = newest.entry(id).or_default();
                *at = object.written_at.max(*at);
            }
        }
        let ids: Vec<BackupId> = drafts.iter().filter_map(|it| name::parse_id(&it.name, name::DRAFTS)).collect();
        if ids.is_empty() {
            return Ok(0);
        }
        let roots = self.read_listed(name::BACKUPS, |_| true, |id| self.summary(id)).await?;
        let complete: Vec<Backup> = roots.values().filter_map(|root| root.clone().ok()?.backup()).collect();
        let mut given_up = 0;
        for id in ids {
            let idle = Duration::from_millis(now.saturating_sub(newest.get(&id).copied().unwrap_or(now)));
            let is_over = match roots.get(&id) {
                Some(root) => root.is_ok(),
                None if existing.contains(&id) => false,
                None if idle >= self.patience(id, &complete, give_up_after).await? => {
                    // Whoever is alive after all cannot write his root then. If he just has, he is complete.
                    let is_first = self.objects.create(name::root(id), self.tombstone(id, false)).await?;
                    given_up += usize::from(is_first);
                    true
                }
                None => false,
            };
            if is_over {
                self.objects.delete(vec![name::draft(id)]).await?;
            }
        }
        Ok(given_up)
    }

    /// How long a backup may have sent nothing until it is given up.
    async fn patience(&self, id: BackupId, complete: &[Backup], give_up_after: Duration) -> Result<Duration, Error> {
        // Of a damaged draft, the volume is unknown.
        let is_overtaken = self.draft(id).await?.is_ok_and(|draft| is_overtaken(&draft.backup, complete));
        Ok(if is_overtaken { give_up_after / OVERTAKEN_SOONER } else { give_up_after })
    }
}

/// Whether a newer backup of the same volume is complete.
fn is_overtaken(draft: &Backup, complete: &[Backup]) -> bool {
    complete.iter().any(|backup| backup.has_volume_of(draft) && backup.position() > draft.position())
}
