//! Whether a schedule may store secrets in plain text (docs/design/guest-backups.md#plain-text).

use raft_meta::{BackupSchedule, MetaState, Name, Transaction};
use std::collections::BTreeSet;
use xsan_api::{ApiError, command, describe_secrets, is_tpm_state};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, AllowPlain, GuestRun, scheduled_volumes};
use xsan_types::{ErrorKind, VolumeId};

/// Whether a schedule has a repository without a key.
pub fn is_keyless(schedule: &BackupSchedule) -> bool {
    schedule.settings.key_file.is_none() && !schedule.settings.is_local()
}

/// A schedule of an older release has the consent if it may be storing secrets already, so that an upgrade stops no backup.
pub fn is_allowed(view: &MetaState, schedule: &BackupSchedule) -> bool {
    let stores_secrets = || {
        // Only the host of a single guest knows whether it has a TPM.
        !matches!(ScheduledGuest::of(view, schedule.id), Ok(None)) || secrets_of(view, schedule).is_some()
    };
    is_keyless(schedule) && AllowPlain::of(view, schedule.id).map_or_else(stores_secrets, |it| it.0)
}

/// Records that result, so that a volume which is encrypted later does not change it.
pub fn record_inherited(view: &MetaState, records: &mut Transaction, name: &Name) {
    if let Some(schedule) = view.backup_schedules.get(name).filter(|it| is_keyless(it)) {
        AllowPlain::set(view, records, schedule.id, Some(AllowPlain(is_allowed(view, schedule))));
    }
}

/// Whether a volume is encrypted, or has the state of a TPM.
pub fn is_secret(view: &MetaState, id: VolumeId) -> bool {
    view.volume(id).is_some_and(|it| view.encrypts(id) || is_tpm_state(it.name.as_str(), it.register().size))
}

/// The listed volumes that a schedule leaves out, because it may not store them. A guest is stored entirely or not at all.
pub fn withheld(view: &MetaState, schedule: &BackupSchedule) -> BTreeSet<VolumeId> {
    let has_guests =
        AllGuests::of(view, schedule.id).is_some() || !matches!(ScheduledGuest::of(view, schedule.id), Ok(None));
    if has_guests || !is_keyless(schedule) || is_allowed(view, schedule) {
        return BTreeSet::new();
    }
    let usable = schedule.settings.volumes.iter().copied().filter(|id| super::skip_reason(view, *id).is_none());
    usable.filter(|id| is_secret(view, *id)).collect()
}

/// Whether a restore must encrypt: the `original` is encrypted, or was according to its backup, or nobody knows.
pub fn was_encrypted(view: &MetaState, original: Option<VolumeId>, recorded: Option<bool>) -> bool {
    let now = original.and_then(|id| view.volume(id)).map(|volume| view.encrypts(volume.id));
    now == Some(true) || recorded.or(now).unwrap_or(true)
}

/// Names the secret ones of `volumes` and the TPMs of the guests `with_tpm`, if there are any.
pub fn secrets(view: &MetaState, volumes: impl IntoIterator<Item = VolumeId>, with_tpm: &[String]) -> Option<String> {
    let secret = volumes.into_iter().filter(|id| is_secret(view, *id)).filter_map(|id| view.volume(id));
    describe_secrets(secret.map(|volume| (volume.name.as_str(), view.encrypts(volume.id))), with_tpm)
}

/// The [`secrets`] that a schedule is known to have.
pub fn secrets_of(view: &MetaState, schedule: &BackupSchedule) -> Option<String> {
    let with_tpm = GuestRun::all(view, schedule.id).into_iter().filter(|run| run.has_tpm).map(|run| run.name);
    secrets(view, scheduled_volumes(view, schedule), &Vec::from_iter(with_tpm))
}

/// Why a schedule does not store these [`secrets`].
pub fn refusal(name: &Name, secrets: &str) -> ApiError {
    let advice = format!(
        "use a new, encrypted repository with `{}`, or accept plain text with `{}`",
        command!("backup schedule set {} --to PLACE --key-file FILE", name),
        command!("backup schedule set {} --allow-plain", name)
    );
    let text = format!("backup schedule {name} has no key file, and does not store {secrets}");
    ApiError::new(ErrorKind::Invalid, text, &advice)
}
