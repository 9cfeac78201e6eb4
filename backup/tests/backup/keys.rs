//! Encryption, as a user and a curious store meet it.

use crate::store::{memory, names};
use crate::support::{Volume, assert_restores, back_up, block, env};
use std::sync::Arc;
use xsan_backup::{Error, Objects, Repository, UserKey};

fn key(text: &str) -> Option<UserKey> {
    UserKey::new(text.as_bytes())
}

async fn open(objects: &Arc<dyn Objects>, user: Option<UserKey>) -> Result<Repository, Error> {
    Repository::open(env(), objects.clone(), user).await
}

#[tokio::test]
async fn a_wrong_key_is_told_at_once() {
    let objects = memory();
    assert!(matches!(open(&objects, key("a")).await, Err(Error::NoRepository)));
    Repository::create(env(), objects.clone(), key("a")).await.unwrap();
    assert!(matches!(open(&objects, key("b")).await, Err(Error::KeyWrong)));
    assert!(matches!(open(&objects, None).await, Err(Error::KeyNeeded)));
    assert!(matches!(Repository::create(env(), objects.clone(), key("b")).await, Err(Error::KeyWrong)));
    open(&objects, key("a\n")).await.unwrap();
}

#[tokio::test]
async fn a_passphrase_opens_its_repository_however_an_editor_has_saved_it() {
    let objects = memory();
    let utf16: Vec<u8> = "\u{feff}secret\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    Repository::create(env(), objects.clone(), UserKey::new(&utf16)).await.unwrap();
    open(&objects, UserKey::new(&utf16)).await.unwrap();
    open(&objects, key("secret\n")).await.unwrap();
}

#[tokio::test]
async fn who_has_a_key_never_sends_anything_in_the_clear() {
    let objects = memory();
    Repository::create(env(), objects.clone(), None).await.unwrap();
    assert!(matches!(Repository::create(env(), objects, key("a")).await, Err(Error::KeyUnused)));
}

#[tokio::test]
async fn a_store_finds_no_content_name_or_place_in_what_it_holds() {
    let objects = memory();
    let repository = Repository::create(env(), objects.clone(), key("a")).await.unwrap();
    // This content does not compress.
    let (volume, content) = (Volume(vec![3]), block(3));
    let kept = back_up(&repository, &volume, 0, None).await.unwrap();
    for name in names(&objects).await {
        let bytes = objects.get(name.clone(), None, u64::MAX).await.unwrap().unwrap();
        let holds = |text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
        // The names of volume and snapshot as they are encoded: three bytes alone are in encrypted ones now and then.
        assert!(!holds(&content[..16]) && !holds(b"\x03vm1\x02s0"), "{name}");
    }
    let repository = open(&objects, key("a")).await.unwrap();
    assert_restores(&repository, &kept, "encrypted").await;
}
