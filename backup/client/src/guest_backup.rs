//! Backs up a guest: all its volumes from one instant, its definition, and the files that its host has for it.

use crate::create::{Run, check_can_snapshot};
use crate::freeze::{Freezer, SNAPSHOT_TIMEOUT};
use crate::guest::Guest;
use crate::hypervisor::{self, State};
use crate::{Error, Location, Observer, error, plain, short_id};
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, FreezeMode};
use xsan_backup::{Backup, Consistency, GuestBackup};
use xsan_env::quote;
use xsan_types::ErrorKind::{Invalid, NotFound, Unavailable};

/// What to back up.
#[derive(Clone, Debug)]
pub struct GuestOptions {
    /// The guest's name, ID or UUID.
    pub domain: String,
    /// Whether to freeze it.
    pub freeze: FreezeMode,
    /// Create full backups, which do not depend on earlier ones.
    pub whole: bool,
    /// Permit encrypted volumes and the state of a TPM in a repository that is not encrypted.
    pub allow_plain: bool,
}

impl Guest {
    /// Asks the hypervisor, and warns of what a backup cannot contain. It fails if the guest has no volume.
    pub async fn read(status: &ClusterStatus, domain: &str, observer: &Observer) -> Result<Self, Error> {
        let guest = Self::describe(status, domain, false).await?;
        let name = &guest.name;
        if guest.volumes.is_empty() {
            let text = format!("guest {name} cannot be backed up: {}", guest.omissions().join(", "));
            return Err(error(Invalid, text, "`xsan virt list` shows the guests and their volumes"));
        }
        for target in &guest.skipped {
            observer.notice(&match guest.misnamed.iter().find(|disk| disk.target == *target) {
                Some(disk) => {
                    let (fault, advice) = guest.explain(disk);
                    format!("warning: {fault}; {advice}")
                }
                None => format!(
                    "warning: disk {target} of guest {name} is not a volume of this cluster and is not backed up"
                ),
            });
        }
        guest.unsupported.iter().for_each(|text| observer.notice(&format!("warning: guest {name}: {text}")));
        guest.exclusions().iter().for_each(|text| observer.notice(&format!("note: guest {name}: {text}")));
        Ok(guest)
    }

    /// As [`Self::read`], without warnings, and also for a guest without volumes. `with_files`: with its [`Self::files`].
    pub async fn describe(status: &ClusterStatus, domain: &str, with_files: bool) -> Result<Self, Error> {
        let mut described = hypervisor::of_this_host().describe(status, &[domain.to_owned()], with_files).await?;
        described.pop().unwrap_or_else(|| Err(error(NotFound, format!("guest {domain} is not on this host"), "")))
    }

    /// [Describes](Self::describe) these guests, without their files, over one connection to the hypervisor.
    pub async fn describe_all(status: &ClusterStatus, names: &[String]) -> Result<Vec<Result<Self, Error>>, Error> {
        hypervisor::of_this_host().describe(status, names, false).await
    }
}

/// The names of this host's guests; `None` if it has no hypervisor.
pub async fn list_guests() -> Result<Option<Vec<String>>, Error> {
    hypervisor::of_this_host().guests().await
}

/// Returns the guest's backup and those of its volumes. If it is cancelled, call [`Freezer::thaw`].
pub async fn back_up_guest(
    client: &Client,
    location: &Location,
    options: &GuestOptions,
    freezer: &mut Freezer,
    observer: &Observer,
) -> Result<(GuestBackup, Vec<Backup>), Error> {
    let status = client.status().await?;
    let guest = Guest::read(&status, &options.domain, observer).await?;
    let names: Vec<String> = guest.volumes.iter().map(|volume| volume.name.clone()).collect();
    guest.check_unlocked()?;
    check_can_snapshot(client, &status, &names).await?;
    if options.freeze == FreezeMode::Required && guest.is_paused {
        return Err(freeze_required(format!("guest {} was not frozen: it is paused", options.domain)));
    }
    if !options.allow_plain {
        plain::check(location, &status, &names, Some(&guest), observer).await?;
    }
    let mut run = Run::begin(client, location, &status, &names, observer).await?;
    run.complete_interrupted().await?;
    let (snapshot, consistency) = snapshot_guest(options.freeze, freezer, observer, run.snapshot()).await?;
    // Its files must be from the time of the snapshots.
    let (before, guest) = (guest, Guest::describe(&status, &options.domain, true).await?);
    guest.check_unchanged(&before)?;
    let backups = run.finish(&snapshot, options.whole).await?;
    let stored = guest.store(&run.store, run.cluster, &backups, consistency).await?;
    // The rest is worth keeping, but the caller must not take it for the entire guest.
    if let Some(mut fault) = guest.naming_fault().or_else(|| guest.file_fault()) {
        fault.message = format!("backup {} was stored, but {}", short_id(stored.id), fault.message);
        return Err(fault.into());
    }
    Ok((stored, backups))
}

fn freeze_required(text: String) -> Error {
    error(Unavailable, text, "correct that, or do not require the freeze; the backup is then crash-consistent")
}

/// Runs `snapshot`, with the guest frozen if possible. Call [`Freezer::thaw`] afterwards, also if it fails or is cancelled.
pub async fn snapshot_guest<T>(
    freeze: FreezeMode,
    freezer: &mut Freezer,
    observer: &Observer,
    snapshot: impl Future<Output = Result<T, Error>> + Send,
) -> Result<(T, Consistency), Error> {
    let (hypervisor, env, domain) = (hypervisor::of_this_host(), freezer.env.clone(), &freezer.domain.clone());
    let state = hypervisor.state(domain).await?;
    if !state.is_active() {
        let created = snapshot.await?;
        let has_started = hypervisor.state(domain).await?.is_active();
        if has_started {
            observer.notice(&format!("warning: guest {domain} has started meanwhile; this backup is crash-consistent"));
        }
        let is_clean = !has_started && !matches!(state, State::Interrupted | State::Saved);
        return Ok((created, if is_clean { Consistency::ShutOff } else { Consistency::Crash }));
    }
    let not_frozen = |reason: &str| {
        let text = format!("guest {domain} was not frozen: {reason}");
        if freeze == FreezeMode::Required {
            return Err(freeze_required(text));
        }
        observer.notice(&format!("warning: {text}; this backup is crash-consistent, as after a power failure"));
        Ok(Consistency::Crash)
    };
    if freeze == FreezeMode::Never {
        return Ok((snapshot.await?, Consistency::Crash));
    }
    let obstacle = if state == State::Paused { Some("it is paused".into()) } else { freezer.freeze().await? };
    if let Some(reason) = obstacle {
        let consistency = not_frozen(&reason)?;
        return Ok((snapshot.await?, consistency));
    }
    let created = env.timeout(SNAPSHOT_TIMEOUT, snapshot).await;
    let held = freezer.thaw().await?;
    // A freeze migrates with its guest.
    if !held && has_left(&hypervisor.state(domain).await) {
        let text = format!("guest {domain} has left this host during its freeze, and may still be frozen");
        let next = format!("if it has migrated, run `{}` on its new host", hypervisor.thaw_command(domain));
        return Err(error(Unavailable, text, &next));
    }
    let created = created.ok_or_else(|| {
        let (seconds, guest) = (SNAPSHOT_TIMEOUT.as_secs(), quote::shell(domain));
        let text = format!("the cluster did not create the snapshots within {seconds} s; guest {guest} was thawed");
        error(Unavailable, text, "check `xsan health`, and run the command again")
    })??;
    let consistency =
        if held { Consistency::Frozen } else { not_frozen("it was thawed before the snapshots were complete")? };
    Ok((created, consistency))
}

fn has_left(state: &Result<State, Error>) -> bool {
    match state {
        Ok(state) => *state == State::Migrated,
        Err(cause) => matches!(cause, Error::Refused(cause) if cause.error_kind() == NotFound),
    }
}
