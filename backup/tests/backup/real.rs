//! A real directory. A real S3 server is used by the commands (tests/tests/e2e/s3.rs).

use crate::store::{Faulty, names};
use crate::support::{Kept, Volume, assert_restores, back_up, env, quiet};
use std::time::Duration;
use xsan_backup::{Depth, Error, GIVEN_UP_AFTER, Place, Repository, UserKey};
use xsan_types::{ErrorKind, Random};

/// Backups, a restore, a look and a prune at a place.
async fn use_place(place: &Place) {
    let objects = place.open(&env()).await.unwrap();
    let user = UserKey::new(b"a key");
    let repository = Repository::create(env(), objects, user.clone()).await.unwrap();
    let mut random = Random::new(1);
    // Two packs, one of them of 32 MiB.
    let mut volume = Volume((0..9000).map(|_| random.word() / 3 * 3).collect());
    let mut kept: Vec<Kept> = Vec::new();
    for snapshot in 0..3 {
        kept.push(back_up(&repository, &volume, snapshot, kept.last()).await.unwrap());
        (0..30).for_each(|_| volume.write(&mut random, 3));
    }
    let repository = Repository::open(env(), place.open(&env()).await.unwrap(), user).await.unwrap();
    for kept in &kept {
        assert_restores(&repository, kept, "at a real place").await;
    }
    repository.prune(&[kept.remove(0).backup.id], &[], Duration::MAX).await.unwrap();
    let report = repository.verify(Depth::Full, None, quiet()).await.unwrap();
    assert_eq!((report.backups, report.objects.len()), (2, 0));
    assert_restores(&repository, &kept[1], "after a prune").await;
    let gone = repository.prune(&[kept[0].backup.id, kept[1].backup.id], &[], Duration::MAX).await.unwrap();
    assert!(gone.bytes > 32 << 20, "{gone:?}");
    assert_eq!(repository.list().await.unwrap().backups, []);
    assert!(matches!(repository.reader(kept[1].backup.id).await, Err(Error::Unknown(_))));
}

#[tokio::test]
async fn a_directory_holds_backups() {
    let path = std::env::temp_dir().join(format!("xsan-backup-{}", std::process::id()));
    std::fs::create_dir_all(&path).unwrap();
    let place: Place = path.to_str().unwrap().parse().unwrap();
    use_place(&place).await;
    std::fs::remove_dir_all(&path).unwrap();
    assert!(place.open(&env()).await.is_err(), "a directory that does not exist");
}

#[tokio::test]
async fn a_server_that_is_not_there_is_told_within_seconds() {
    // Nobody listens on port 1 of this machine.
    let variables = [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
        ("AWS_REGION", "r"),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "s"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let place: Place = "s3://bucket/prefix".parse().unwrap();
    let objects = place.open_with(&env(), variables.into()).await.unwrap();
    let opened = env().timeout(Duration::from_secs(30), Repository::open(env(), objects, None)).await;
    let Err(error) = opened.expect("an error comes soon") else { panic!("nobody answered") };
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("connect to 127.0.0.1:1"), "{error}");
}

#[tokio::test]
async fn a_prune_that_was_killed_is_not_waited_for_long() {
    let path = std::env::temp_dir().join(format!("xsan-prunes-{}", std::process::id()));
    std::fs::create_dir_all(path.join("prunes")).unwrap();
    let place = Place::Directory(path.clone());
    let objects = place.open(&env()).await.unwrap();
    let repository = Repository::create(env(), objects, None).await.unwrap();
    let mark = std::fs::File::create(path.join("prunes").join("5".repeat(32))).unwrap();
    let made = std::time::SystemTime::now();
    assert!(matches!(repository.prune(&[], &[], Duration::MAX).await, Err(Error::PruneRuns)));
    mark.set_modified(made - Duration::from_secs(11 * 60)).unwrap();
    repository.prune(&[], &[], Duration::MAX).await.unwrap();
    std::fs::create_dir_all(path.join("prunes")).unwrap();
    let mark = std::fs::File::create(path.join("prunes").join("6".repeat(32))).unwrap();
    mark.set_modified(made + Duration::from_secs(365 * 86_400)).unwrap();
    repository.prune(&[], &[], Duration::MAX).await.expect("the clock of the killed prune was ahead");
    std::fs::remove_dir_all(&path).unwrap();
}

#[tokio::test]
async fn a_prune_deletes_only_the_files_of_the_repository() {
    let path = std::env::temp_dir().join(format!("xsan-foreign-{}", std::process::id()));
    std::fs::create_dir_all(&path).unwrap();
    let objects = Place::Directory(path.clone()).open(&env()).await.unwrap();
    let repository = Repository::create(env(), objects, None).await.unwrap();
    let id = crate::support::back_up(&repository, &Volume(vec![1]), 0, None).await.unwrap().backup.id;
    let other = "5".repeat(32);
    let foreign = [
        "backups/office/Invoice #1042".to_owned(),
        format!("backups/{id}.bak"),
        format!("drafts/{other}.txt"),
        format!("index/{other}/notes"),
        "packs/track#1".to_owned(),
        "prunes/recipe".to_owned(),
    ];
    let own = format!("packs/{other}/00000000-1#1");
    for file in foreign.iter().chain([&own]).map(|name| path.join(name)) {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::File::create(file).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    assert_eq!(repository.prune(&[], &[], Duration::ZERO).await.unwrap().given_up, 0);
    repository.remove_unfinished().await.unwrap();
    assert!(foreign.iter().all(|name| path.join(name).exists()) && !path.join(own).exists());
    assert!(repository.list().await.unwrap().damaged.is_empty());
    std::fs::remove_dir_all(&path).unwrap();
}

#[tokio::test]
async fn an_interrupted_backup_can_be_continued_for_a_week() {
    let path = std::env::temp_dir().join(format!("xsan-week-{}", std::process::id()));
    std::fs::create_dir_all(&path).unwrap();
    let objects = Place::Directory(path.clone()).open(&env()).await.unwrap();
    let repository = Repository::create(env(), objects.clone(), None).await.unwrap();
    let killed = Repository::open(env(), Faulty::killed_at_root(&objects), None).await.unwrap();
    back_up(&killed, &Volume((1..50).collect()), 0, None).await.unwrap_err();
    for (hours, given_up) in [(7 * 24 - 1, 0), (7 * 24 + 1, 1)] {
        for name in names(&objects).await {
            let written = std::time::SystemTime::now() - Duration::from_hours(hours);
            std::fs::File::open(path.join(name)).unwrap().set_modified(written).unwrap();
        }
        assert_eq!(repository.prune(&[], &[], GIVEN_UP_AFTER).await.unwrap().given_up, given_up, "after {hours} hours");
    }
    std::fs::remove_dir_all(&path).unwrap();
}
