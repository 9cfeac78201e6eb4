//! Finds the lock policy among the versions of its object, so that neither a delete nor a change goes unnoticed.

use crate::error::Error;
use crate::format::lock::{self, LOCK_BYTES_MAX, LockPolicy, POLICY};
use crate::repository::Repository;
use xsan_objects::{Objects, StoreError, Version, Versions};
use xsan_types::ErrorKind;

/// How a repository is locked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockSettings {
    /// `None`: backups neither set nor renew locks.
    pub policy: Option<LockPolicy>,
    /// Set while a stronger policy, which someone has replaced, is still locked.
    pub reduction: Option<Reduction>,
    /// There is no policy, but the bucket locks new objects by default. Those locks expire while backups need the objects.
    pub is_unrenewed: bool,
}

/// The replacement of a policy with a weaker one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reduction {
    /// The stronger policy.
    pub from: LockPolicy,
    /// When it was replaced, in milliseconds since 1970.
    pub at: u64,
}

/// Separates a request that the server lacks or denies, the inner error, from other failures.
pub(super) fn supported<T>(result: Result<T, StoreError>) -> Result<Result<T, StoreError>, Error> {
    match result {
        Err(error) if error.kind != ErrorKind::Invalid => Err(error.into()),
        result => Ok(result),
    }
}

/// Whether a place has any version of a policy, even behind a delete marker.
pub(crate) async fn had_policy(objects: &dyn Objects) -> Result<bool, Error> {
    let Some(versions) = objects.versions() else { return Ok(false) };
    let listed = supported(versions.list(POLICY.into()).await)?.unwrap_or_default();
    Ok(listed.iter().any(|version| version.name == POLICY && version.bytes.is_some()))
}

impl Repository {
    /// The readable versions of the policy, the one in force first. Delete markers do not count.
    pub(super) async fn policies(&self, versions: &dyn Versions) -> Result<Vec<(Version, Option<LockPolicy>)>, Error> {
        let mut listed = match supported(versions.list(POLICY.into()).await)? {
            Ok(listed) => listed,
            // Only a repository that never had a policy works without versions.
            Err(error) if versions.inspect(POLICY.into(), None).await?.is_known => return Err(error.into()),
            Err(_) => return Ok(Vec::new()),
        };
        listed.retain(|version| version.name == POLICY && version.bytes.is_some());
        let (exists, mut policies) = (!listed.is_empty(), Vec::new());
        for version in listed.into_iter().filter(|version| version.bytes <= Some(LOCK_BYTES_MAX)) {
            let object = versions.get(version.clone(), None, LOCK_BYTES_MAX).await?;
            let policy = object.and_then(|object| lock::read_policy(&self.key, object).ok());
            policies.extend(policy.map(|policy| (version, policy)));
        }
        if exists && policies.is_empty() { Err(Error::LockPolicyUnreadable) } else { Ok(policies) }
    }

    /// The policy, and what to warn of. It takes a few requests.
    ///
    /// # Errors
    /// The policy is unreadable, or the store fails.
    pub async fn lock_settings(&self) -> Result<LockSettings, Error> {
        let Some(versions) = self.objects.versions() else { return Ok(LockSettings::default()) };
        let policies = self.policies(&*versions).await?;
        let policy = policies.first().and_then(|(_, policy)| *policy);
        let mut reduction = None;
        for ((next, _), (version, earlier)) in policies.iter().zip(policies.iter().skip(1)) {
            let is_stronger = |it: &LockPolicy| policy.is_none_or(|now| it.mode > now.mode || it.seconds > now.seconds);
            let Some(from) = earlier.filter(is_stronger) else { continue };
            let found = versions.inspect(POLICY.into(), Some(version.id.clone())).await?;
            if found.lock.is_none_or(|lock| Some(lock.until) > found.now) {
                reduction = Some(Reduction { from, at: next.written_at });
                break;
            }
        }
        let is_unrenewed = policy.is_none() && supported(versions.locks_by_default().await)?.unwrap_or(false);
        Ok(LockSettings { policy, reduction, is_unrenewed })
    }
}
