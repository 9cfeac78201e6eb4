//! Describes the Object Lock of a repository (docs/use/locked-backups.md).

use crate::{Observer, Store};
use xsan_api::text::{exact_duration, time_of};
use xsan_backup::{LockMode, LockPolicy, LockSettings};

/// `governance` or `compliance`.
pub fn lock_mode(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Governance => "governance",
        LockMode::Compliance => "compliance",
    }
}

/// For example `30 d in compliance mode`, or `off`.
pub fn lock_policy(policy: Option<LockPolicy>) -> String {
    let describe = |it: LockPolicy| format!("{} in {} mode", exact_duration(it.seconds), lock_mode(it.mode));
    policy.map_or_else(|| "off".to_owned(), describe)
}

impl Store {
    /// What is wrong with these settings, as sentences with advice.
    pub fn warnings_of(&self, settings: &LockSettings) -> Vec<String> {
        let (place, lock) = (&self.place, self.commands.lock());
        let reduced = settings.reduction.map(|reduction| {
            let (from, to) = (lock_policy(Some(reduction.from)), lock_policy(settings.policy));
            format!(
                "the lock period at {place} was changed from {from} to {to} at {}; if that was not intended, replace \
                 the credentials and set it again with `{lock} --period DURATION`",
                time_of(reduction.at)
            )
        });
        let unrenewed = settings.is_unrenewed.then(|| {
            format!(
                "the bucket of {place} locks new objects, but nothing renews those locks, so new backups depend on \
                 old data that can be deleted; run `{lock} --period DURATION`"
            )
        });
        reduced.into_iter().chain(unrenewed).collect()
    }

    /// The same for the current settings. A failure to read them is a warning too.
    pub async fn lock_warnings(&self) -> Vec<String> {
        match self.repository.lock_settings().await {
            Ok(settings) => self.warnings_of(&settings),
            Err(cause) => vec![format!("cannot read the lock period at {}: {cause}", self.place)],
        }
    }

    /// Reports them.
    pub async fn warn_of_locks(&self, observer: &Observer) {
        self.lock_warnings().await.iter().for_each(|warning| observer.notice(&format!("warning: {warning}")));
    }
}
