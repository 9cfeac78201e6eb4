//! Whether a schedule may store secrets in plain text (docs/design/guest-backups.md#plain-text).

use raft_meta::{BackupSchedule, MetaState, Name, Transaction};
use xsan_api::text::names;
use xsan_api::{ApiError, command};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllowPlain, GuestRun, scheduled_volumes};
use xsan_types::{ErrorKind, VolumeId};

/// A schedule of an older release has the consent if it may be storing secrets already, so that an upgrade stops no backup.
#[must_use]
pub fn is_allowed(view: &MetaState, schedule: &BackupSchedule) -> bool {
    let stores_secrets = || {
        // Only the host of a single guest knows whether it has a TPM.
        !matches!(ScheduledGuest::of(view, schedule.id), Ok(None)) || secrets_of(view, schedule).is_some()
    };
    schedule.settings.key_file.is_none() && AllowPlain::of(view, schedule.id).map_or_else(stores_secrets, |it| it.0)
}

/// Records that result, so that a volume which is encrypted later does not change it.
pub fn record_inherited(view: &MetaState, records: &mut Transaction, name: &Name) {
    if let Some(schedule) = view.backup_schedules.get(name).filter(|it| it.settings.key_file.is_none()) {
        AllowPlain::set(view, records, schedule.id, Some(AllowPlain(is_allowed(view, schedule))));
    }
}

/// Names the encrypted ones of `volumes` and the TPMs of the guests `with_tpm`, if there are any.
pub fn secrets(view: &MetaState, volumes: impl IntoIterator<Item = VolumeId>, with_tpm: &[String]) -> Option<String> {
    let encrypted = volumes.into_iter().filter(|id| view.encrypts(*id)).filter_map(|id| view.volume(id));
    let volumes = encrypted.map(|volume| format!("the encrypted volume {}", volume.name));
    let all = Vec::from_iter(volumes.chain(with_tpm.iter().map(|guest| format!("the TPM of guest {guest}"))));
    (!all.is_empty()).then(|| names(&Vec::from_iter(all.iter().map(String::as_str))))
}

/// The [`secrets`] that a schedule is known to have.
#[must_use]
pub fn secrets_of(view: &MetaState, schedule: &BackupSchedule) -> Option<String> {
    let with_tpm = GuestRun::all(view, schedule.id).into_iter().filter(|run| run.has_tpm).map(|run| run.name);
    secrets(view, scheduled_volumes(view, schedule), &Vec::from_iter(with_tpm))
}

/// Why a schedule does not store these [`secrets`].
#[must_use]
pub fn refusal(name: &Name, secrets: &str) -> ApiError {
    let advice = format!(
        "use a new, encrypted repository with `{}`, or accept plain text with `{}`",
        command!("backup schedule set {} --to PLACE --key-file FILE", name),
        command!("backup schedule set {} --allow-plain", name)
    );
    ApiError::new(
        ErrorKind::Invalid,
        format!("backup schedule {name} has no key file, and does not store {secrets}"),
        &advice,
    )
}
