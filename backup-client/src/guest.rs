//! Backs up a libvirt guest: all its volumes from one instant, and its definition.

use crate::create::{Run, check_can_snapshot};
use crate::freeze::{Freezer, SNAPSHOT_TIMEOUT};
use crate::{Error, Location, Observer, definition, error};
use xsan_api::client::Client;
use xsan_backup::{Backup, BackupId, Consistency, GuestBackup, GuestDisk};
use xsan_env::quote;
use xsan_types::ErrorKind::{Invalid, Unavailable};
use xsan_virt::guests::{self, volumes_in};
use xsan_virt::libvirt::{Libvirt, State, connect};

/// Whether a running guest's file systems are frozen for the snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freeze {
    /// If that is impossible, the backup is crash-consistent, with a warning.
    IfPossible,
    /// If that is impossible, the backup fails.
    Required,
    /// The backup is crash-consistent.
    Never,
}

/// What to back up.
#[derive(Clone, Debug)]
pub struct GuestOptions {
    /// The guest's name, ID or UUID.
    pub domain: String,
    /// Whether to freeze it.
    pub freeze: Freeze,
    /// Create full backups, which do not depend on earlier ones.
    pub whole: bool,
}

/// Returns the guest's backup and those of its volumes. If it is cancelled, call [`Freezer::thaw`].
pub async fn back_up_guest(
    client: &Client,
    location: &Location,
    options: &GuestOptions,
    freezer: &mut Freezer,
    observer: &Observer,
) -> Result<(GuestBackup, Vec<Backup>), Error> {
    let (libvirt, domain, status) = (connect().await?, options.domain.as_str(), client.status().await?);
    let definition = libvirt.full_definition(domain).await?;
    let current = volumes_in(&libvirt.definition(domain, false).await?, &status)?;
    let Disks { volumes, skipped } = Disks::of(volumes_in(&definition, &status)?, current);
    let (name, files) = definition::describe(&definition)?;
    if volumes.is_empty() {
        let text = format!("no disk of guest {name} is a volume of this cluster");
        return Err(error(Invalid, text, "`xsan virt list` shows the volumes of this host's guests"));
    }
    for target in &skipped {
        observer.notice(&format!(
            "warning: disk {target} of guest {name} is not a volume of this cluster and is not backed up"
        ));
    }
    for file in files {
        observer.notice(&format!(
            "warning: guest {name} has {file}, which libvirt stores on this host; copy that separately"
        ));
    }
    let names: Vec<String> = volumes.iter().map(|(_, volume)| volume.clone()).collect();
    check_can_snapshot(client, &status, &names).await?;
    if options.freeze == Freeze::Required && libvirt.state(domain).await?.is_paused() {
        return Err(freeze_required(format!("guest {domain} was not frozen: it is paused")));
    }
    let mut run = Run::begin(client, location, status, &names, observer).await?;
    run.complete_interrupted().await?;

    let state = libvirt.state(domain).await?;
    let (snapshot, mut consistency) = snapshot(&run, &state, options, freezer).await?;
    if consistency == Consistency::ShutOff && libvirt.state(domain).await?.is_active() {
        observer.notice(&format!("warning: guest {name} has started meanwhile; this backup is crash-consistent"));
        consistency = Consistency::Crash;
    }
    let backups = run.finish(&snapshot, options.whole).await?;

    let disk = |(target, volume): (String, String)| {
        Some(GuestDisk { backup: backups.iter().find(|backup| backup.name == volume)?.id, target, volume })
    };
    let guest = GuestBackup {
        id: BackupId(location.env.random_u128()),
        cluster: run.transfer.cluster,
        made_at: backups.first().map_or(0, |backup| backup.made_at),
        consistency,
        name,
        definition,
        disks: volumes.into_iter().filter_map(disk).collect(),
        skipped,
    };
    let store = &run.transfer.store;
    store.repository.add_guest(&guest).await.map_err(|cause| store.error(&cause))?;
    Ok((guest, backups))
}

fn freeze_required(text: String) -> Error {
    error(Unavailable, text, "correct that, or omit --require-freeze for a crash-consistent backup")
}

/// Snapshots the volumes, with the guest frozen if possible. Returns the name of the snapshots.
async fn snapshot(
    run: &Run<'_>,
    state: &State,
    options: &GuestOptions,
    freezer: &mut Freezer,
) -> Result<(String, Consistency), Error> {
    if !state.is_active() {
        // A saved guest has its memory, and its unwritten data, in a file.
        let is_clean = !["saved", "crashed", "destroyed"].iter().any(|reason| state.0.contains(reason));
        return Ok((run.snapshot().await?, if is_clean { Consistency::ShutOff } else { Consistency::Crash }));
    }
    let not_frozen = |reason: &str| {
        let text = format!("guest {} was not frozen: {reason}", options.domain);
        if options.freeze == Freeze::Required {
            return Err(freeze_required(text));
        }
        run.transfer
            .observer
            .notice(&format!("warning: {text}; this backup is crash-consistent, as after a power failure"));
        Ok(Consistency::Crash)
    };
    if options.freeze == Freeze::Never {
        return Ok((run.snapshot().await?, Consistency::Crash));
    }
    let obstacle = if state.is_paused() { Some("it is paused".into()) } else { freezer.freeze().await? };
    if let Some(reason) = obstacle {
        let consistency = not_frozen(&reason)?;
        return Ok((run.snapshot().await?, consistency));
    }
    let created = run.transfer.store.env.timeout(SNAPSHOT_TIMEOUT, run.snapshot()).await;
    let held = freezer.thaw().await?;
    let name = created.ok_or_else(|| {
        let (seconds, guest) = (SNAPSHOT_TIMEOUT.as_secs(), quote::shell(&options.domain));
        let text = format!("the cluster did not create the snapshots within {seconds} s; guest {guest} was thawed");
        error(Unavailable, text, "check `xsan health`, and run the command again")
    })??;
    Ok((name, if held { Consistency::Frozen } else { not_frozen("it was thawed before the snapshots were complete")? }))
}

/// The disks of a guest.
#[derive(Default)]
struct Disks {
    /// Target devices and their volumes.
    volumes: Vec<(String, String)>,
    /// The target devices of the other disks, except removable media.
    skipped: Vec<String>,
}

impl Disks {
    /// Combines the disks of the persistent definition with those that only the running guest has.
    fn of(persistent: Vec<guests::GuestDisk>, mut current: Vec<guests::GuestDisk>) -> Self {
        let id = |disk: &guests::GuestDisk| disk.volume.as_ref().map(|volume| volume.id);
        current.retain(|disk| !persistent.iter().any(|other| other.target == disk.target && id(other) == id(disk)));
        for disk in &mut current {
            // A restore must not put it in the place of the persistent disk.
            if persistent.iter().any(|other| other.target == disk.target) {
                disk.target.push_str("-live");
            }
        }
        let mut disks = Self::default();
        for disk in persistent.into_iter().chain(current) {
            match disk.volume {
                Some(volume) => disks.volumes.push((disk.target, volume.name)),
                None if disk.is_removable => {}
                None => disks.skipped.push(disk.target),
            }
        }
        disks
    }
}
