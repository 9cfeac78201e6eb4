//! A repository that is open: its objects, their key, and how single ones are read.

use crate::error::Error;
use crate::format::Fault;
use crate::format::guard::{RepositoryKey, SALT_BYTES};
use crate::format::head::{HEAD_BYTES, Head, UserKey};
use crate::format::name::{self, BackupId};
use crate::format::pack::PACK_BLOCKS;
use crate::format::record::{self, Backup, RECORD_BYTES_MAX, Record, Root, SUMMARY_END};
use crate::verify::Depth;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use xsan_env::Env;
use xsan_objects::{Listed, Objects};

/// Small requests at a time.
pub(crate) const SMALL_AT_ONCE: usize = 16;

/// Backups at one place. Cheap to clone.
#[derive(Clone)]
pub struct Repository {
    pub(crate) env: Env,
    pub(crate) objects: Arc<dyn Objects>,
    pub(crate) key: Arc<RepositoryKey>,
    pub(crate) pack_blocks: u64,
    /// The number of the next end mark, if listings are checked.
    pub(crate) next_end_mark: Option<Arc<AtomicU64>>,
}

/// Backups that are there, and those that cannot be read.
#[derive(Debug, Default)]
pub struct List {
    /// Oldest first: those of one volume in the order of their snapshots, and otherwise by date.
    pub backups: Vec<Backup>,
    /// Those whose root is damaged, and what is wrong with it.
    pub damaged: Vec<(BackupId, Fault)>,
    /// Those that were damaged when somebody looked, and how deep that look was.
    pub marked: BTreeMap<BackupId, Depth>,
}

impl List {
    /// Whether no damage of a backup is known.
    pub fn is_intact(&self, backup: &Backup) -> bool {
        !self.marked.contains_key(&backup.id)
    }
}

impl Repository {
    /// Makes a repository, or opens the one that is there. For a first backup only: where one was before,
    /// [`Repository::open`] notices a directory that is not mounted, or a wrong prefix.
    ///
    /// # Errors
    /// Those of [`Repository::open`].
    pub async fn create(env: Env, objects: Arc<dyn Objects>, user: Option<UserKey>) -> Result<Self, Error> {
        if objects.get(name::HEAD.into(), None, HEAD_BYTES as u64).await?.is_none() {
            // A new repository would hide that a locked one was deleted, and could not read its policy.
            if crate::locks::had_policy(&*objects).await? {
                return Err(Error::HeadMissing);
            }
            let (id, salt, secret) = (env.random_u128(), env.random_u128(), random(&env));
            let user = user.clone();
            let (head, key) = env.blocking(move || Head::make(id, salt, secret, user.as_ref())).await;
            let new = Self::with_key(env.clone(), Arc::clone(&objects), key);
            // A new head would make existing backups unreadable.
            if new.with_end_marks(id as u64).is_empty().await? && objects.create(name::HEAD.into(), head).await? {
                return Ok(new);
            }
        }
        Self::open(env, objects, user).await
    }

    /// Opens the repository at a place.
    ///
    /// # Errors
    /// When there is none, when the key is not the right one, or when the store fails.
    pub async fn open(env: Env, objects: Arc<dyn Objects>, user: Option<UserKey>) -> Result<Self, Error> {
        let read_head = || read(&*objects, name::HEAD.into(), None, HEAD_BYTES as u64, |bytes| Head::read(&bytes));
        let mut head = read_head().await?;
        if matches!(head, Err(Fault::Missing)) {
            if !has_backups(|prefix| async { Ok(objects.list(prefix).await?) }).await? {
                return Err(Error::NoRepository);
            }
            // Another process may have created the repository meanwhile.
            head = read_head().await?;
        }
        let (mut key, mut number) = (unlock(&env, head, user.clone()).await, 0);
        // Anyone can write a head that passes its checksum.
        while key.is_err()
            && let Some(other) = objects.get_alternative(name::HEAD.into(), number, None, HEAD_BYTES as u64).await?
        {
            (key, number) = (unlock(&env, Head::read(&other), user.clone()).await.or(key), number + 1);
        }
        Ok(Self::with_key(env, objects, key?))
    }

    fn with_key(env: Env, objects: Arc<dyn Objects>, key: RepositoryKey) -> Self {
        Self { env, objects, key: Arc::new(key), pack_blocks: PACK_BLOCKS, next_end_mark: None }
    }

    async fn is_empty(&self) -> Result<bool, Error> {
        Ok(!has_backups(|prefix| async move { self.listing(&prefix).await }).await?)
    }

    /// Whether it has a key.
    pub fn is_encrypted(&self) -> bool {
        self.key.encrypts
    }

    /// The repository's random ID, as 32 hex digits.
    pub fn id(&self) -> String {
        format!("{:032x}", self.key.id)
    }

    /// Whether a delete has shown that the store keeps deleted objects as old versions.
    pub fn keeps_deleted(&self) -> bool {
        self.objects.keeps_deleted()
    }

    /// The same, with packs of at most so many blocks. For tests: small packs make many requests.
    #[must_use]
    pub fn with_pack_blocks(self, pack_blocks: u64) -> Self {
        assert!((1..=PACK_BLOCKS).contains(&pack_blocks));
        Self { pack_blocks, ..self }
    }

    /// All backups.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn list(&self) -> Result<List, Error> {
        let summaries = self.read_listed(name::BACKUPS, |_| true, |id| self.summary(id)).await?;
        let mut list = List { marked: self.marks().await?.into_iter().collect(), ..List::default() };
        for (id, summary) in summaries {
            match summary {
                Ok(root) => list.backups.extend(root.backup()),
                Err(fault) => list.damaged.push((id, fault)),
            }
        }
        crate::order::sort(&mut list.backups);
        Ok(list)
    }

    /// What stands under the name of a root.
    pub(crate) async fn summary(&self, id: BackupId) -> Result<Result<Root<Backup>, Fault>, Error> {
        let summary = |start: Vec<u8>| record::read_summary(&self.key, id, &start);
        read(&*self.objects, name::root(id), Some(0..SUMMARY_END), SUMMARY_END, summary).await
    }

    /// The same, with all that it lists.
    pub(crate) async fn root(&self, id: BackupId) -> Result<Result<Root<Record>, Fault>, Error> {
        let root = |object| record::read_root(&self.key, id, object);
        read(&*self.objects, name::root(id), None, RECORD_BYTES_MAX, root).await
    }

    /// A backup that must be there.
    pub(crate) async fn backup(&self, id: BackupId) -> Result<Record, Error> {
        match self.root(id).await? {
            Ok(root) => root.backup().ok_or(Error::Unknown(id)),
            Err(Fault::Missing) => Err(Error::Unknown(id)),
            Err(fault) => Err(Error::Damaged { name: name::root(id), fault }),
        }
    }

    /// What a running backup needs.
    pub(crate) async fn draft(&self, id: BackupId) -> Result<Result<Record, Fault>, Error> {
        let draft = |object| record::read_draft(&self.key, id, object);
        read(&*self.objects, name::draft(id), None, RECORD_BYTES_MAX, draft).await
    }

    pub(crate) fn salt(&self) -> [u8; SALT_BYTES] {
        random(&self.env)
    }
}

/// Whether a place has any part of a backup. The shortest listings come first.
async fn has_backups<F: Future<Output = Result<Vec<Listed>, Error>>>(
    list: impl Fn(String) -> F,
) -> Result<bool, Error> {
    for prefix in [name::BACKUPS, name::DRAFTS, name::INDEX, name::PACKS] {
        let is_part = |object: &Listed| name::parse(&object.name, prefix).is_some() && name::is_own(&object.name);
        if list(prefix.to_owned()).await?.iter().any(is_part) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn unlock(env: &Env, head: Result<Head, Fault>, user: Option<UserKey>) -> Result<RepositoryKey, Error> {
    let head = match head {
        Err(Fault::Missing) => return Err(Error::HeadMissing),
        head => head.map_err(Error::damaged(name::HEAD.into()))?,
    };
    match (head.encrypts, user) {
        (false, None) => Ok(head.open()),
        (true, Some(user)) => {
            env.blocking(move || user.forms().iter().find_map(|form| head.unlock(form))).await.ok_or(Error::KeyWrong)
        }
        (true, None) => Err(Error::KeyNeeded),
        // Otherwise whoever controls the store could have all data sent in plain text.
        (false, Some(_)) => Err(Error::KeyUnused),
    }
}

/// Reads an object, or a range of it, and what it says. If that is wrong it is read once more, because only the response may
/// have been changed, and then its alternatives are tried.
pub(crate) async fn read<T>(
    objects: &dyn Objects,
    name: String,
    range: Option<Range<u64>>,
    bytes_max: u64,
    parse: impl Fn(Vec<u8>) -> Result<T, Fault>,
) -> Result<Result<T, Fault>, Error> {
    let get = || objects.get(name.clone(), range.clone(), bytes_max);
    let Some(first) = get().await? else { return Ok(Err(Fault::Missing)) };
    let mut parsed = parse(first);
    if parsed.is_err() {
        parsed = get().await?.map_or(Err(Fault::Missing), &parse);
    }
    let mut number = 0;
    while parsed.is_err()
        && let Some(other) = objects.get_alternative(name.clone(), number, range.clone(), bytes_max).await?
    {
        (parsed, number) = (parse(other).or(parsed), number + 1);
    }
    Ok(parsed)
}

pub(crate) fn random<const N: usize>(env: &Env) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.chunks_mut(8).for_each(|word| word.copy_from_slice(&env.random().to_le_bytes()[..word.len()]));
    bytes
}
