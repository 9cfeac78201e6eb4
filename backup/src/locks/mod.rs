//! Object Lock: sets and renews the locks of everything that a backup needs (docs/design/object-lock.md).

mod as_of;
mod pass;
mod policy;

pub use as_of::{as_of, deleted_at};
pub(crate) use policy::had_policy;
pub use policy::{LockSettings, Reduction};

use self::pass::{Needs, Pass};
use crate::error::Error;
use crate::format::guest::GuestBackup;
use crate::format::lock::{self, LOCK_BYTES_MAX, LockPolicy, RECEIPTS};
use crate::format::name::{self, BackupId};
use crate::format::record::Record;
use crate::listing::read_unlisted;
use crate::repository::{self, Repository};
use crate::volume::{OnProgress, Progress};
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_objects::{Listed, Lock, Objects, Version, Versions};

/// A lock cannot be shortened, so none is set if the clocks of the host and the server differ by more.
const SKEW_MILLIS_MAX: u64 = 15 * 60 * 1000;
/// The objects that are inspected before a receipt is believed.
const SAMPLES: usize = 8;

/// Until when backups of volumes and guests are safe, by their IDs. The others are not known to be locked.
pub type Locks = BTreeMap<BackupId, Lock>;

/// What the policy requires at one moment.
struct Terms {
    versions: Arc<dyn Versions>,
    /// The server's time.
    now: u64,
    /// What a new backup must have.
    least: Lock,
    /// The same with the margin.
    renewed: Lock,
    /// The version of the policy that is in force.
    policy: Version,
}

/// The versions of a bucket that has Object Lock.
///
/// # Errors
/// It has none, or the store fails.
pub async fn lockable(objects: &dyn Objects) -> Result<Arc<dyn Versions>, Error> {
    let versions = objects.versions().ok_or(Error::NoObjectLock(None))?;
    policy::supported(versions.locks_by_default().await)?.map_err(|cause| Error::NoObjectLock(Some(cause)))?;
    versions.list(lock::POLICY.into()).await?;
    Ok(versions)
}

fn objects_of(guest: &GuestBackup) -> impl Iterator<Item = String> {
    guest.has_files.then(|| name::guest_files(guest.id)).into_iter().chain([name::guest(guest.id)])
}

impl Repository {
    /// `None` if the repository does not lock.
    async fn terms(&self) -> Result<Option<Terms>, Error> {
        let Some(versions) = self.objects.versions() else { return Ok(None) };
        let Some((version, Some(policy))) = self.policies(&*versions).await?.into_iter().next() else {
            return Ok(None);
        };
        let now = self.agreed_time(&*versions).await?;
        let after = |seconds: u64| Lock { mode: policy.mode, until: now + seconds * 1000 };
        let (least, renewed) = (after(policy.seconds), after(policy.seconds + policy.margin()));
        Ok(Some(Terms { versions, now, least, renewed, policy: version }))
    }

    /// The server's time, if the host agrees with it.
    async fn agreed_time(&self, versions: &dyn Versions) -> Result<u64, Error> {
        let server = versions.inspect(name::HEAD.into(), None).await?.now;
        server.filter(|server| server.abs_diff(self.env.wall_millis()) <= SKEW_MILLIS_MAX).ok_or(Error::ClocksDiffer)
    }

    /// Sets the policy of all later backups, and locks it. `None` ends the renewal. Existing locks stay.
    ///
    /// # Errors
    /// The place has no Object Lock or does not enforce it, the clocks differ, or the store fails.
    ///
    /// # Panics
    /// The period is not in [`LockPolicy::SECONDS`].
    pub async fn set_lock_policy(&self, policy: Option<LockPolicy>) -> Result<(), Error> {
        assert!(policy.is_none_or(|policy| LockPolicy::SECONDS.contains(&policy.seconds)));
        // A policy that cannot be obeyed would fail every backup.
        let versions = lockable(&*self.objects).await?;
        self.agreed_time(&*versions).await?;
        self.objects.put(lock::POLICY.into(), lock::encode_policy(&self.key, policy, self.salt())).await?;
        let Some(terms) = self.terms().await? else { return Ok(()) };
        Pass::locking(&terms, terms.renewed).named(name::HEAD.into()).await?;
        Pass::locking(&terms, terms.renewed).confirmed(terms.policy.clone()).await?;
        // A server may store a lock without enforcing it. The policy then disappears, as it should.
        drop(policy::supported(versions.delete(terms.policy.clone()).await)?);
        versions.get(terms.policy, None, LOCK_BYTES_MAX).await?.map(drop).ok_or(Error::LockNotEnforced)
    }

    /// Locks all that a backup needs for the period of the policy, if there is one. [`Repository::back_up`] calls this.
    ///
    /// # Errors
    /// [`Error::NotLocked`], with the cause.
    pub async fn lock_backup(&self, id: BackupId, on_progress: &OnProgress) -> Result<(), Error> {
        let locking = async {
            let Some(terms) = self.terms().await? else { return Ok(()) };
            let record = self.backup(id).await?;
            let mut needs = Needs::of(&record)?;
            let target = match self.cover(&terms, &record, &needs).await? {
                Some((covered, lock)) => {
                    needs.remove(&covered);
                    lock
                }
                None => terms.renewed,
            };
            let total = record.backup.bytes;
            let on_part = |part: f64| on_progress(Progress { done: (total as f64 * part) as u64, total });
            let mut pass = Pass::locking(&terms, target);
            pass.confirmed(terms.policy.clone()).await?;
            let lock = pass.backup(id, &needs, &on_part).await?.ok_or(Error::NeedsMissing)?;
            // The objects that were skipped are known to have no more than the target.
            self.put_receipt(id, Some(lock.weakest(target))).await
        };
        locking.await.map_err(|cause| Error::NotLocked(id, Box::new(cause)))
    }

    /// The objects that need no renewal, and their lock: those of the backup itself or of its base, if that has a
    /// receipt which is good enough, and a sample confirms it.
    async fn cover(&self, terms: &Terms, record: &Record, needs: &Needs) -> Result<Option<(Needs, Lock)>, Error> {
        for id in [record.backup.id].into_iter().chain(record.backup.base) {
            let Some(lock) = self.receipt(id).await?.ok().flatten().filter(|it| it.covers(terms.least)) else {
                continue;
            };
            let Some(other) = self.root(id).await?.ok().and_then(|root| root.backup()) else { continue };
            let covered = Needs::of(&other)?;
            // New objects get this lock, so it must not exceed the policy, whatever the receipt says.
            let lock = lock.weakest(terms.renewed);
            let sample = needs.sample(&covered, SAMPLES, || self.env.random());
            let found = Pass::inspecting(&*terms.versions, terms.now).data(&sample, &|_| {}).await?;
            if found.into_iter().all(|found| found.is_some_and(|found| found.covers(lock))) {
                return Ok(Some((covered, lock)));
            }
        }
        Ok(None)
    }

    /// Locks a guest record and its files at least as long as its disks, which are locked already.
    pub(crate) async fn lock_guest(&self, guest: &GuestBackup) -> Result<(), Error> {
        let locking = async {
            let Some(terms) = self.terms().await? else { return Ok(()) };
            for name in objects_of(guest) {
                Pass::locking(&terms, terms.renewed).named(name).await?.ok_or(Error::NeedsMissing)?;
            }
            Ok(())
        };
        locking.await.map_err(|cause| Error::NotLocked(guest.id, Box::new(cause)))
    }

    /// Inspects every object of all backups, and corrects their receipts. With `renew`, it first locks them as if they
    /// were new. `on_part` receives the fraction that is done.
    ///
    /// # Errors
    /// The place has no Object Lock, there is no policy to renew by, or the store fails.
    pub async fn check_locks(&self, renew: bool, on_part: &(dyn Fn(f64) + Sync)) -> Result<(), Error> {
        let versions = lockable(&*self.objects).await?;
        let terms = if renew { Some(self.terms().await?.ok_or(Error::NoLockPolicy)?) } else { None };
        let mut pass = Pass::inspecting(&*versions, 0);
        if let Some(terms) = &terms {
            pass = Pass::locking(terms, terms.renewed);
            pass.confirmed(terms.policy.clone()).await?;
            for id in self.ids(name::GUESTS).await? {
                pass.named(name::guest_files(id)).await?;
                pass.named(name::guest(id)).await?;
            }
        }
        let ids = self.ids(name::BACKUPS).await?;
        for (done, &id) in ids.iter().enumerate() {
            let Some(record) = self.root(id).await?.ok().and_then(|root| root.backup()) else { continue };
            let on_part = |part: f64| on_part((done as f64 + part) / ids.len() as f64);
            let lock = pass.backup(id, &Needs::of(&record)?, &on_part).await?;
            if self.receipt(id).await?.ok().flatten() != lock {
                self.put_receipt(id, lock).await?;
            }
        }
        Ok(())
    }

    /// Until when each backup is safe, as last checked: one request for each backup, and up to two for each of `guests`. A lock may have expired.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn locks(&self, guests: &[GuestBackup]) -> Result<Locks, Error> {
        let Some(versions) = self.objects.versions() else { return Ok(Locks::new()) };
        let receipts = read_unlisted(self.ids(RECEIPTS).await?, |id| self.receipt(id)).await?;
        let mut locks: Locks = receipts.into_iter().filter_map(|(id, lock)| Some((id, lock.ok()??))).collect();
        let of_guest = async |guest: &GuestBackup| {
            let mut all = Vec::from_iter(guest.disks.iter().map(|disk| locks.get(&disk.backup).copied()));
            for name in objects_of(guest).filter(|_| !all.contains(&None)).collect::<Vec<_>>() {
                all.push(versions.inspect(name, None).await?.lock);
            }
            let weakest = all.into_iter().reduce(|one, other| Some(one?.weakest(other?))).flatten();
            Ok::<_, Error>(weakest.map(|lock| (guest.id, lock)))
        };
        let mut of_guests = Vec::new();
        for guests in guests.chunks(repository::SMALL_AT_ONCE) {
            of_guests.extend(try_join_all(guests.iter().map(&of_guest)).await?);
        }
        locks.extend(of_guests.into_iter().flatten());
        Ok(locks)
    }

    /// All receipts. A receipt follows its root, so list them before the roots.
    pub(crate) async fn receipts(&self) -> Result<Vec<Listed>, Error> {
        match self.objects.versions() {
            Some(_) => Ok(self.objects.list(RECEIPTS.into()).await?),
            None => Ok(Vec::new()),
        }
    }

    async fn receipt(&self, id: BackupId) -> Result<Result<Option<Lock>, crate::Fault>, Error> {
        let read = |object| lock::read_receipt(&self.key, id, object);
        repository::read(&*self.objects, lock::receipt(id), None, LOCK_BYTES_MAX, read).await
    }

    async fn put_receipt(&self, id: BackupId, lock: Option<Lock>) -> Result<(), Error> {
        Ok(self.objects.put(lock::receipt(id), lock::encode_receipt(&self.key, id, lock, self.salt())).await?)
    }
}
