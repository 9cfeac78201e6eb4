//! Stored bytes stay readable: a whole repository of each format version, and what must be read from it.
//!
//! The newest version is written by this release, so its bytes are also compared with what is written now. A changed
//! layout needs a new version and new files beside the old ones; `XSAN_GOLDEN=write` makes the files of the newest.

use crate::store::{Faulty, memory, names};
use crate::support::{Kept, Snapshot, Volume, assert_reads, assert_restores, new_backup, quiet};
use std::any::Any;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_backup::{
    Backup, BackupId, Consistency, Error, Fault, GuestBackup, GuestDisk, GuestFile, Objects, Platform, Repository,
    UserKey,
};
use xsan_env::runtime::BoxFuture;
use xsan_env::{Env, Moment, OsRuntime, Runtime, TaskHandle};

/// The machine, but with the same time and the same random numbers in every run.
struct Repeated {
    machine: OsRuntime,
    drawn: AtomicU64,
}

impl Runtime for Repeated {
    fn now(&self) -> Moment {
        Moment(0)
    }
    fn wall_millis(&self) -> u64 {
        1_766_000_000_000
    }
    fn random(&self) -> u64 {
        xsan_types::random::first_word(self.drawn.fetch_add(1, Ordering::SeqCst))
    }
    fn boot_id(&self) -> u128 {
        0
    }
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> TaskHandle {
        self.machine.spawn(name, task)
    }
    fn sleep_until(&self, at: Moment) -> BoxFuture<'static, ()> {
        self.machine.sleep_until(at)
    }
    fn blocking(
        &self,
        work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
    ) -> BoxFuture<'static, Box<dyn Any + Send>> {
        self.machine.blocking(work)
    }
}

pub fn repeated() -> Env {
    let machine = OsRuntime::new(tokio::runtime::Handle::current()).unwrap();
    Env::new(Arc::new(Repeated { machine, drawn: AtomicU64::new(1) }))
}

/// With the same date in every run.
pub async fn back_up(
    repository: &Repository,
    volume: &Volume,
    snapshot: u64,
    base: Option<&Kept>,
) -> Result<Kept, Error> {
    let new = Backup { made_at: repeated().wall_millis(), ..new_backup(snapshot, base.map(|base| base.backup.id)) };
    let backup = repository.back_up(Snapshot::new(volume, base.map(|base| &base.volume)), new, quiet()).await?;
    Ok(Kept { backup, volume: volume.clone() })
}

fn volumes() -> [Volume; 2] {
    let mut volume = Volume((0..70).map(|lba| if lba % 10 < 3 { 0 } else { 1 + lba / 8 }).collect());
    let first = volume.clone();
    volume.0[5] = 99;
    volume.0[20..30].fill(0);
    volume.0.truncate(64);
    [first, volume]
}

/// Two backups, the draft of one that was killed, and the tombstone of another.
async fn write(user: Option<UserKey>) -> Arc<dyn Objects> {
    let (env, objects) = (repeated(), memory());
    let repository = Repository::create(env.clone(), objects.clone(), user.clone()).await.unwrap();
    let [first, second] = volumes();
    let first = back_up(&repository, &first, 0, None).await.unwrap();
    back_up(&repository, &second, 1, Some(&first)).await.unwrap();
    for snapshot in [2, 3] {
        let killed = Faulty::killed_at_root(&objects);
        let repository = Repository::open(env.clone(), killed, user.clone()).await.unwrap();
        back_up(&repository, &second, snapshot, None).await.unwrap_err();
        if snapshot == 2 {
            let repository = Repository::open(env.clone(), objects.clone(), user.clone()).await.unwrap();
            assert_eq!(repository.prune(&[], &[], Duration::ZERO).await.unwrap().given_up, 1);
        }
    }
    objects
}

/// All objects of backups, and `more`, in one file: length and bytes of each name and content.
pub async fn to_file(objects: &Arc<dyn Objects>, more: &[String]) -> Vec<u8> {
    let mut file = Vec::new();
    for name in std::iter::once("xsan-backups".to_owned()).chain(names(objects).await).chain(more.to_vec()) {
        let content = objects.get(name.clone(), None, u64::MAX).await.unwrap().unwrap();
        for bytes in [name.as_bytes(), &content] {
            file.extend((bytes.len() as u32).to_le_bytes());
            file.extend(bytes);
        }
    }
    file
}

pub async fn from_file(objects: Arc<dyn Objects>, mut file: &[u8]) -> Arc<dyn Objects> {
    let mut next = || {
        let (length, rest) = file.split_first_chunk()?;
        let (bytes, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        file = rest;
        Some(bytes.to_vec())
    };
    while let Some(name) = next() {
        objects.put(String::from_utf8(name).unwrap(), next().unwrap()).await.unwrap();
    }
    objects
}

/// The content of a golden file. `now` is what this release writes.
pub fn stored(file: &str, now: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    if std::env::var_os("XSAN_GOLDEN").is_some_and(|wish| wish == "write") {
        std::fs::write(&path, now).unwrap();
    }
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

async fn golden(file: &str, user: Option<UserKey>) {
    let now = to_file(&write(user.clone()).await, &[]).await;
    let bytes = stored(file, &now);
    let objects = from_file(memory(), &bytes).await;
    let repository = Repository::open(repeated(), objects.clone(), user).await.unwrap();
    let backups = repository.list().await.unwrap().backups;
    assert_eq!(backups.len(), 2);
    for (snapshot, volume) in volumes().into_iter().enumerate() {
        let backup = backups.iter().find(|backup| backup.snapshot == format!("s{snapshot}")).unwrap().clone();
        assert_eq!((backup.name.as_str(), backup.made_at), ("vm1", 1_766_000_000_000));
        let kept = Kept { backup, volume };
        assert_restores(&repository, &kept, file).await;
        assert_reads(&repository, &kept, &mut xsan_types::Random::new(1), file).await;
    }
    let pruned = repository.prune(&[], &[], Duration::MAX).await.unwrap();
    assert_eq!((pruned.unfinished, pruned.given_up), (1, 0));
    assert_eq!(names(&objects).await.iter().filter(|name| name.starts_with("backups/")).count(), 3);
    assert!(bytes == now, "{file}: the layout of version 1 has changed: make it version 2");
}

#[tokio::test]
async fn a_repository_of_version_1_is_read_and_still_written_alike() {
    golden("repository-v1.bin", None).await;
}

#[tokio::test]
async fn an_encrypted_repository_of_version_1_is_read_and_still_written_alike() {
    golden("repository-v1-encrypted.bin", UserKey::new(b"a key")).await;
}

#[tokio::test]
async fn a_guest_record_and_a_label_of_version_1_are_read_and_still_written_alike() {
    let (objects, user) = (memory(), UserKey::new(b"a key"));
    let repository = Repository::create(repeated(), objects.clone(), user.clone()).await.unwrap();
    let new = Backup { made_at: repeated().wall_millis(), label: Some("nightly".into()), ..new_backup(0, None) };
    let backup = repository.back_up(Snapshot::new(&Volume(vec![1]), None), new, quiet()).await.unwrap();
    let guest = GuestBackup {
        id: BackupId(0xfeed),
        cluster: backup.cluster,
        made_at: backup.made_at,
        consistency: Consistency::Frozen,
        name: "web1".into(),
        definition: "<domain><name>web1</name></domain>".into(),
        disks: vec![GuestDisk { target: "vda".into(), volume: "vm1".into(), backup: backup.id }],
        skipped: vec!["vdb".into()],
        platform: Platform::Libvirt,
        has_files: false,
    };
    repository.add_guest(&guest).await.unwrap();
    let now = to_file(&objects, &[]).await;
    let bytes = stored("guest-v1.bin", &now);
    assert!(bytes == now, "the layout of version 1 has changed: make it version 2");
    assert!(!bytes.windows(8).any(|window| window == b"<domain>"), "the definition is encrypted");

    let objects = from_file(memory(), &bytes).await;
    let repository = Repository::open(repeated(), objects.clone(), user).await.unwrap();
    repository.prune(&[], &[], Duration::ZERO).await.unwrap();
    assert_eq!(repository.list().await.unwrap().backups[0].label.as_deref(), Some("nightly"));
    assert_eq!(repository.guests().await.unwrap().backups, std::slice::from_ref(&guest));

    let name = format!("guests/{}", guest.id);
    let mut record = objects.get(name.clone(), None, u64::MAX).await.unwrap().unwrap();
    record[40] ^= 1;
    objects.put(name, record).await.unwrap();
    assert_eq!(repository.guests().await.unwrap().damaged, [(guest.id, Fault::Content)]);
}

#[tokio::test]
async fn the_files_of_a_guest_are_read_still_written_alike_and_deleted_with_their_record() {
    let (objects, user) = (memory(), UserKey::new(b"a key"));
    let repository = Repository::create(repeated(), objects.clone(), user.clone()).await.unwrap();
    let guest = GuestBackup {
        id: BackupId(0xfeed),
        cluster: xsan_types::ClusterId(1),
        made_at: 2,
        consistency: Consistency::ShutOff,
        name: "100".into(),
        definition: "memory: 512\n".into(),
        disks: Vec::new(),
        skipped: vec!["scsi1".into()],
        platform: Platform::Proxmox,
        has_files: true,
    };
    let files = vec![GuestFile { name: "firewall".into(), size: 20, content: b"[OPTIONS]".to_vec() }];
    repository.add_guest_files(guest.id, &files).await.unwrap();
    repository.add_guest(&guest).await.unwrap();
    let now = to_file(&objects, &[format!("guest-files/{}", guest.id)]).await;
    let bytes = stored("guest-files-v1.bin", &now);
    assert!(bytes == now, "the layout of version 1 has changed: make it version 2");

    let objects = from_file(memory(), &bytes).await;
    let repository = Repository::open(repeated(), objects.clone(), user).await.unwrap();
    repository.prune(&[], &[], Duration::ZERO).await.unwrap();
    assert_eq!(repository.guests().await.unwrap().backups, std::slice::from_ref(&guest));
    assert_eq!(repository.guest_files(&guest).await.unwrap(), Ok(files));
    repository.remove_guests(&[guest.id]).await.unwrap();
    assert_eq!(repository.guest_files(&guest).await.unwrap(), Err(Fault::Missing));
}
