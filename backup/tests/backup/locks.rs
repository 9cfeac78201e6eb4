//! Object Lock over weeks, in a bucket in memory that keeps versions and enforces compliance locks.

use crate::support::{Kept, Volume, assert_reads, assert_restores, back_up, quiet};
use std::any::Any;
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use xsan_backup::{
    BackupId, Consistency, Error, GuestBackup, GuestDisk, GuestFile, Listed, Lock, LockMode, LockPolicy, Objects,
    Platform, Repository, StoreError, UserKey, as_of,
};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, OsRuntime, Runtime, TaskHandle};
use xsan_objects::{Inspected, Version, Versions};
use xsan_types::{ErrorKind, Random};

const DAY: u64 = 86_400_000;
const MONTH: LockPolicy = LockPolicy { mode: LockMode::Compliance, seconds: 30 * 86_400 };

struct Stored {
    version: Version,
    content: Vec<u8>,
    lock: Option<Lock>,
}

#[derive(Default)]
struct State {
    /// The versions of each name, oldest first.
    objects: Mutex<BTreeMap<String, Vec<Stored>>>,
    now: AtomicU64,
    /// By how much the host's clock is ahead.
    skew: AtomicU64,
    ids: AtomicU64,
    lock_requests: AtomicU64,
    /// It deletes locked versions.
    is_lax: AtomicBool,
}

#[derive(Clone, Default)]
struct Bucket(Arc<State>);

type Answer<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

fn answer<'a, T: Send + 'a>(value: T) -> Answer<'a, T> {
    Box::pin(ready(Ok(value)))
}

impl Bucket {
    fn now(&self) -> u64 {
        self.0.now.load(SeqCst)
    }

    fn add(&self, name: String, content: Option<Vec<u8>>) {
        let (id, bytes) = (self.0.ids.fetch_add(1, SeqCst).to_string(), content.as_ref().map(|it| it.len() as u64));
        let version = Version { name: name.clone(), id, bytes, written_at: self.now() };
        let stored = Stored { version, content: content.unwrap_or_default(), lock: None };
        self.0.objects.lock().unwrap().entry(name).or_default().push(stored);
    }

    fn with<T>(&self, name: &str, id: Option<&str>, work: impl FnOnce(&mut Stored) -> T) -> Option<T> {
        let mut objects = self.0.objects.lock().unwrap();
        objects.get_mut(name)?.iter_mut().rfind(|it| id.is_none_or(|id| it.version.id == id)).map(work)
    }

    fn read(&self, name: &str, id: Option<&str>, range: Option<Range<u64>>) -> Option<Vec<u8>> {
        let Range { start, end } = range.unwrap_or(0..u64::MAX);
        self.with(name, id, |it| {
            it.version.bytes.map(|bytes| it.content[start.min(bytes) as usize..end.min(bytes) as usize].to_vec())
        })?
    }

    /// Removes every version that is not locked, and hides the others.
    fn delete_everything(&self) {
        let mut objects = self.0.objects.lock().unwrap();
        objects.values_mut().for_each(|all| all.retain(|it| it.lock.is_some_and(|lock| lock.until > self.now())));
        let names: Vec<String> = objects.keys().cloned().collect();
        drop(objects);
        names.into_iter().for_each(|name| self.add(name, None));
    }

    fn env(&self) -> Env {
        Env::new(Arc::new(Host(OsRuntime::new(tokio::runtime::Handle::current()).unwrap(), self.clone())))
    }

    async fn repository(&self) -> Repository {
        Repository::create(self.env(), Arc::new(self.clone()), None).await.unwrap().with_pack_blocks(1)
    }
}

impl Objects for Bucket {
    fn put(&self, name: String, bytes: Vec<u8>) -> Answer<'_, ()> {
        self.add(name, Some(bytes));
        answer(())
    }
    fn create(&self, name: String, bytes: Vec<u8>) -> Answer<'_, bool> {
        answer(self.read(&name, None, None).is_none().then(|| self.add(name, Some(bytes))).is_some())
    }
    fn get(&self, name: String, range: Option<Range<u64>>, _: u64) -> Answer<'_, Option<Vec<u8>>> {
        answer(self.read(&name, None, range))
    }
    fn list(&self, prefix: String) -> Answer<'_, Vec<Listed>> {
        let objects = self.0.objects.lock().unwrap();
        let current = objects.values().filter_map(|all| all.last()).map(|it| &it.version);
        let listed = |it: &Version| Some(Listed { name: it.name.clone(), bytes: it.bytes?, written_at: it.written_at });
        answer(current.filter(|it| it.name.starts_with(&prefix)).filter_map(listed).collect())
    }
    fn delete(&self, names: Vec<String>) -> Answer<'_, ()> {
        names.into_iter().for_each(|name| self.add(name, None));
        answer(())
    }
    fn versions(&self) -> Option<Arc<dyn Versions>> {
        Some(Arc::new(self.clone()))
    }
}

impl Versions for Bucket {
    fn list(&self, start: String) -> Answer<'_, Vec<Version>> {
        let objects = self.0.objects.lock().unwrap();
        let names = objects.range(start.clone()..).take_while(|(name, _)| name.starts_with(&start));
        answer(names.flat_map(|(_, all)| all.iter().rev()).map(|it| it.version.clone()).collect())
    }
    fn get(&self, version: Version, range: Option<Range<u64>>, _: u64) -> Answer<'_, Option<Vec<u8>>> {
        answer(self.read(&version.name, Some(&version.id), range))
    }
    fn inspect(&self, name: String, id: Option<String>) -> Answer<'_, Inspected> {
        self.0.lock_requests.fetch_add(1, SeqCst);
        let lock = self.with(&name, id.as_deref(), |it| it.lock);
        answer(Inspected { is_known: lock.is_some(), lock: lock.flatten(), now: Some(self.now()) })
    }
    fn lock(&self, version: Version, lock: Lock, bypass: bool) -> Answer<'_, ()> {
        self.0.lock_requests.fetch_add(1, SeqCst);
        let set = |it: &mut Stored| {
            // As in Ceph RGW, a governance lock keeps its mode even after it has expired.
            let is_allowed =
                it.lock.filter(|old| old.until > self.now() || old.mode == LockMode::Governance).is_none_or(|old| {
                    (old.mode == lock.mode && old.until <= lock.until) || (bypass && old.mode == LockMode::Governance)
                });
            is_allowed.then(|| it.lock = Some(lock))
        };
        let done = self.with(&version.name, Some(&version.id), set).flatten();
        let denied = StoreError { action: "lock", name: version.name, kind: ErrorKind::Invalid, source: "no".into() };
        Box::pin(ready(done.ok_or(denied)))
    }
    fn delete(&self, version: Version) -> Answer<'_, ()> {
        let is_kept = |it: &Stored| it.version != version || it.lock.is_some() && !self.0.is_lax.load(SeqCst);
        self.0.objects.lock().unwrap().entry(version.name.clone()).or_default().retain(is_kept);
        answer(())
    }
    fn locks_by_default(&self) -> Answer<'_, bool> {
        answer(false)
    }
}

/// The machine, with the time of a bucket.
struct Host(OsRuntime, Bucket);

impl Runtime for Host {
    fn now(&self) -> Moment {
        self.0.now()
    }
    fn wall_millis(&self) -> u64 {
        self.1.now() + self.1.0.skew.load(SeqCst)
    }
    fn random(&self) -> u64 {
        self.0.random()
    }
    fn boot_id(&self) -> u128 {
        0
    }
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        self.0.spawn(name, task)
    }
    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()> {
        self.0.sleep_until(at)
    }
    fn blocking(
        &self,
        work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
    ) -> BoxFuture<'static, Box<dyn Any + Send>> {
        self.0.blocking(work)
    }
}

/// A repository with a period of a month, and a first backup of 300 packs.
async fn locked() -> (Bucket, Repository, Kept) {
    let bucket = Bucket::default();
    let repository = bucket.repository().await;
    repository.set_lock_policy(Some(MONTH)).await.unwrap();
    let first = back_up(&repository, &Volume((1..=300).collect()), 0, None).await.unwrap();
    (bucket, repository, first)
}

async fn next_day(bucket: &Bucket, repository: &Repository, base: &Kept) -> Result<Kept, Error> {
    let day = bucket.0.now.fetch_add(DAY, SeqCst) / DAY + 1;
    let mut volume = base.volume.clone();
    volume.write(&mut Random::new(day), 2);
    back_up(repository, &volume, day, Some(base)).await
}

async fn lock_of(repository: &Repository, kept: &Kept) -> Option<Lock> {
    repository.locks(&[]).await.unwrap().get(&kept.backup.id).copied()
}

#[tokio::test]
async fn every_backup_outlasts_its_period_with_old_packs_and_prunes_and_most_need_few_requests() {
    let (bucket, repository, first) = locked().await;
    let (mut kept, mut renewals) = (vec![first], 0);
    for day in 1..=50 {
        bucket.0.lock_requests.store(0, SeqCst);
        let base = kept.last().unwrap();
        let new = next_day(&bucket, &repository, base).await.unwrap();
        renewals += u32::from(bucket.0.lock_requests.load(SeqCst) > 40);
        let until = lock_of(&repository, &new).await.unwrap().until;
        assert!(((day + 30) * DAY..=(day + 40) * DAY).contains(&until), "day {day}");
        repository.prune(&[base.backup.id], &[], Duration::MAX).await.unwrap();
        kept.push(new);
    }
    assert_eq!(renewals, 4, "every eleventh day");
    assert_eq!(repository.locks(&[]).await.unwrap().len(), 1, "a prune removes receipts");
    let last = kept.last().unwrap();
    let disks = vec![GuestDisk { target: "vda".into(), volume: "vm1".into(), backup: last.backup.id }];
    let (name, definition, skipped) = Default::default();
    let (cluster, consistency) = (last.backup.cluster, Consistency::Crash);
    let (id, platform, has_files) = (BackupId(9), Platform::Libvirt, true);
    let guest =
        GuestBackup { id, cluster, made_at: 0, consistency, name, definition, disks, skipped, platform, has_files };
    let files = vec![GuestFile { name: "nvram".into(), size: 1, content: vec![1] }];
    repository.add_guest_files(id, &files).await.unwrap();
    repository.add_guest(&guest).await.unwrap();
    let locks = repository.locks(std::slice::from_ref(&guest)).await.unwrap();
    assert_eq!(locks[&guest.id], locks[&last.backup.id]);

    bucket.0.now.fetch_add(DAY - 1, SeqCst);
    bucket.delete_everything();
    for day in [21, 22, 35, 50] {
        let earlier = Repository::open(bucket.env(), as_of(Arc::new(bucket.clone()), day * DAY), None).await.unwrap();
        assert_eq!(earlier.missing().await.unwrap(), [].into(), "later backups are not damaged ones");
        assert_restores(&earlier, &kept[day as usize], "as of then").await;
        assert_reads(&earlier, &kept[day as usize], &mut Random::new(day), "as of then").await;
        assert_eq!(earlier.guests().await.unwrap().backups.len(), usize::from(day == 50));
        assert_eq!(earlier.guest_files(&guest).await.unwrap().ok(), (day == 50).then(|| files.clone()));
        assert!(matches!(earlier.prune(&[], &[], Duration::MAX).await, Err(Error::Store(_))));
    }
}

#[tokio::test]
async fn the_original_of_an_overwritten_pack_is_renewed_and_read() {
    let (bucket, repository, first) = locked().await;
    bucket.0.now.fetch_add(20 * DAY, SeqCst);
    for pack in Objects::list(&bucket, "packs/".into()).await.unwrap() {
        bucket.add(pack.name, Some(vec![0; pack.bytes as usize]));
    }
    let second = next_day(&bucket, &repository, &first).await.unwrap();
    bucket.0.now.fetch_add(29 * DAY, SeqCst);
    bucket.delete_everything();
    let earlier = Repository::open(bucket.env(), as_of(Arc::new(bucket.clone()), 21 * DAY), None).await.unwrap();
    assert_restores(&earlier, &second, "originals").await;
}

#[tokio::test]
async fn a_locked_backup_is_renewed_and_restored_whatever_dates_and_versions_the_server_shows() {
    let (bucket, repository, first) = locked().await;
    // MinIO lets a client date its versions and delete markers, and orders them by that date.
    let forge = |with_markers: bool| {
        let mut objects = bucket.0.objects.lock().unwrap();
        let mut impostors = Vec::new();
        for (name, all) in objects.iter_mut().filter(|(name, all)| *name != "xsan-lock" && !all.is_empty()) {
            let Some(original) = all.iter().rfind(|it| it.lock.is_some()) else { continue };
            let (version, mut torn) = (original.version.clone(), original.content.clone());
            *torn.last_mut().unwrap() ^= 1;
            let forged = |content: Option<Vec<u8>>| {
                let (id, bytes) =
                    (bucket.0.ids.fetch_add(1, SeqCst).to_string(), content.as_ref().map(|it| it.len() as u64));
                Stored {
                    version: Version { id, bytes, written_at: 0, ..version.clone() },
                    content: content.unwrap_or_default(),
                    lock: None,
                }
            };
            if let Some((stem, _)) = name.rsplit_once('-').filter(|_| name.starts_with("packs/")) {
                impostors.push(format!("{stem}-ffff"));
            }
            all.splice(0..0, [torn, b"other".to_vec()].map(Some).map(forged));
            all.extend(with_markers.then(|| forged(None)));
        }
        drop(objects);
        impostors.into_iter().for_each(|name| bucket.add(name, Some(vec![0; 0xffff])));
    };
    forge(false);
    bucket.0.now.fetch_add(20 * DAY, SeqCst);
    let second = next_day(&bucket, &repository, &first).await.unwrap();
    bucket.0.now.fetch_add(29 * DAY, SeqCst);
    bucket.delete_everything();
    // SeaweedFS dates a version by its last renewal.
    for (_, all) in bucket.0.objects.lock().unwrap().iter_mut().filter(|(name, _)| !name.starts_with("backups/")) {
        all.iter_mut().for_each(|it| it.version.written_at = 40 * DAY);
    }
    forge(true);
    let earlier = Repository::open(bucket.env(), as_of(Arc::new(bucket.clone()), 21 * DAY), None).await.unwrap();
    assert_restores(&earlier, &second, "among forgeries").await;
    assert_reads(&earlier, &second, &mut Random::new(1), "among forgeries").await;
}

#[tokio::test]
async fn an_expired_trial_does_not_prevent_compliance_mode_and_a_server_that_ignores_locks_is_refused() {
    let bucket = Bucket::default();
    let repository = bucket.repository().await;
    repository.set_lock_policy(Some(LockPolicy { mode: LockMode::Governance, ..MONTH })).await.unwrap();
    let first = back_up(&repository, &Volume(vec![1; 9]), 0, None).await.unwrap();
    bucket.0.now.fetch_add(50 * DAY, SeqCst);
    repository.set_lock_policy(Some(MONTH)).await.unwrap();
    let second = next_day(&bucket, &repository, &first).await.unwrap();
    assert_eq!(lock_of(&repository, &second).await.map(|lock| lock.mode), Some(LockMode::Compliance));

    let lax = Bucket::default();
    lax.0.is_lax.store(true, SeqCst);
    let repository = lax.repository().await;
    assert!(matches!(repository.set_lock_policy(Some(MONTH)).await, Err(Error::LockNotEnforced)));
    assert_eq!(repository.lock_settings().await.unwrap().policy, None);
}

#[tokio::test]
async fn a_receipt_that_the_objects_contradict_is_not_believed() {
    let (bucket, repository, first) = locked().await;
    let unlock = |count| {
        let mut objects = bucket.0.objects.lock().unwrap();
        objects
            .iter_mut()
            .filter(|(name, _)| name.starts_with("packs/"))
            .take(count)
            .for_each(|(_, it)| it[0].lock = None);
    };
    unlock(1);
    repository.check_locks(false, &|_| {}).await.unwrap();
    assert_eq!(lock_of(&repository, &first).await, None, "one object decides");
    repository.check_locks(true, &|_| {}).await.unwrap();
    unlock(usize::MAX);
    let second = next_day(&bucket, &repository, &first).await.unwrap();
    repository.check_locks(false, &|_| {}).await.unwrap();
    assert_eq!(lock_of(&repository, &second).await.map(|lock| lock.until), Some(41 * DAY));
}

#[tokio::test]
async fn the_policy_survives_deletes_and_overwrites_and_its_reduction_is_reported_while_it_is_locked() {
    let (bucket, repository, first) = locked().await;
    bucket.add("xsan-lock".into(), Some(b"off".to_vec()));
    bucket.add("xsan-lock".into(), None);
    let second = next_day(&bucket, &repository, &first).await.unwrap();
    assert!(lock_of(&repository, &second).await.is_some());
    assert_eq!(repository.lock_settings().await.unwrap().reduction, None);

    repository.set_lock_policy(None).await.unwrap();
    let third = next_day(&bucket, &repository, &second).await.unwrap();
    assert_eq!(lock_of(&repository, &third).await, None);
    let reduction = repository.lock_settings().await.unwrap().reduction.unwrap();
    assert_eq!((reduction.from, reduction.at), (MONTH, DAY));
    bucket.0.now.fetch_add(40 * DAY, SeqCst);
    assert_eq!(repository.lock_settings().await.unwrap().reduction, None);

    repository.set_lock_policy(Some(MONTH)).await.unwrap();
    bucket.delete_everything();
    let anew = Repository::create(bucket.env(), Arc::new(bucket.clone()), None).await;
    assert!(matches!(anew, Err(Error::HeadMissing)), "a new repository would hide the deletion");
}

#[tokio::test]
async fn modes_only_become_stricter_and_a_wrong_clock_sets_no_lock() {
    let bucket = Bucket::default();
    let (repository, governance) = (bucket.repository().await, LockPolicy { mode: LockMode::Governance, ..MONTH });
    let mut kept = back_up(&repository, &Volume(vec![1; 9]), 0, None).await.unwrap();
    for policy in [governance, MONTH, governance] {
        repository.set_lock_policy(Some(policy)).await.unwrap();
        bucket.0.now.fetch_add(15 * DAY, SeqCst);
        kept = next_day(&bucket, &repository, &kept).await.unwrap();
        assert_eq!(lock_of(&repository, &kept).await, Some(Lock { mode: policy.mode, until: bucket.now() + 40 * DAY }));
    }
    bucket.0.skew.store(DAY, SeqCst);
    let Err(Error::NotLocked(id, cause)) = next_day(&bucket, &repository, &kept).await else { panic!("locked") };
    assert!(matches!(*cause, Error::ClocksDiffer) && !repository.locks(&[]).await.unwrap().contains_key(&id));
    bucket.0.skew.store(0, SeqCst);
    repository.lock_backup(id, &quiet()).await.unwrap();
    assert!(repository.locks(&[]).await.unwrap().contains_key(&id));
}

#[tokio::test]
async fn a_policy_and_a_receipt_of_version_1_are_read_and_still_written_alike() {
    use crate::golden::{back_up, from_file, repeated, stored, to_file};
    let (bucket, user) = (Bucket::default(), UserKey::new(b"a key"));
    let (objects, env): (Arc<dyn Objects>, _) = (Arc::new(bucket.clone()), repeated());
    bucket.0.now.store(env.wall_millis(), SeqCst);
    let repository = Repository::create(env, objects.clone(), user.clone()).await.unwrap();
    repository.set_lock_policy(Some(MONTH)).await.unwrap();
    let kept = back_up(&repository, &Volume(vec![1]), 0, None).await.unwrap();
    let now = to_file(&objects, &["xsan-lock".into(), format!("locked/{}", kept.backup.id)]).await;
    let bytes = stored("lock-v1.bin", &now);
    assert!(bytes == now, "the layout of version 1 has changed: make it version 2");

    let repository =
        Repository::open(repeated(), from_file(Arc::new(Bucket::default()), &bytes).await, user).await.unwrap();
    assert_eq!(repository.lock_settings().await.unwrap().policy, Some(MONTH));
    assert_eq!(lock_of(&repository, &kept).await, Some(Lock { mode: MONTH.mode, until: bucket.now() + 40 * DAY }));
}
