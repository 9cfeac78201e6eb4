//! Backs up a libvirt guest: all its volumes from one instant, and its definition.

use crate::create::{Run, check_can_snapshot};
use crate::freeze::{Freezer, SNAPSHOT_TIMEOUT};
use crate::{Error, Location, Observer, Store, definition, error};
use serde::{Deserialize, Serialize};
use xsan_api::client::Client;
use xsan_api::{ApiError, ClusterStatus, command};
use xsan_backup::{Backup, BackupId, Consistency, GuestBackup, GuestDisk};
use xsan_env::{Env, quote};
use xsan_types::ErrorKind::{Invalid, NotFound, Unavailable};
use xsan_types::{ClusterId, VolumeId};
use xsan_virt::guests::{self, MisnamedDisk, misnamed_in, volumes_in};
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

/// A guest of this host. Sent between hosts as JSON: fields are added, never changed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Guest {
    /// Its name.
    pub name: String,
    /// libvirt's domain XML, including passwords.
    pub definition: String,
    /// Its disks that are volumes of this cluster; at least one.
    pub volumes: Vec<GuestVolume>,
    /// The target devices of its other disks, except removable media.
    pub skipped: Vec<String>,
    /// Its disks whose volumes were renamed or deleted.
    #[serde(default)]
    pub misnamed: Vec<MisnamedDisk>,
    /// It runs, or is paused.
    pub is_active: bool,
    /// It is paused.
    pub is_paused: bool,
}

/// A disk of a [`Guest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GuestVolume {
    /// The target device.
    pub target: String,
    /// The volume's name.
    pub name: String,
    /// Its ID.
    pub id: VolumeId,
}

impl Guest {
    /// Asks libvirt, and warns of what a backup cannot contain.
    pub async fn read(status: &ClusterStatus, domain: &str, observer: &Observer) -> Result<Self, Error> {
        let libvirt = connect().await?;
        let definition = libvirt.full_definition(domain).await?;
        let current = volumes_in(&libvirt.definition(domain, false).await?, status)?;
        let state = libvirt.state(domain).await?;
        let Disks { volumes, skipped } = Disks::of(volumes_in(&definition, status)?, current);
        let (name, files) = definition::describe(&definition)?;
        if volumes.is_empty() {
            let text = format!("no disk of guest {name} is a volume of this cluster");
            return Err(error(Invalid, text, "`xsan virt list` shows the volumes of this host's guests"));
        }
        let misnamed = misnamed_in(&definition, status)?;
        for target in &skipped {
            observer.notice(&match misnamed.iter().find(|disk| disk.target == *target) {
                Some(disk) => {
                    let (fault, advice) = explain(&name, disk);
                    format!("warning: {fault}; {advice}")
                }
                None => format!(
                    "warning: disk {target} of guest {name} is not a volume of this cluster and is not backed up"
                ),
            });
        }
        for file in files {
            observer.notice(&format!(
                "warning: guest {name} has {file}, which libvirt stores on this host; copy that separately"
            ));
        }
        Ok(Self {
            name,
            definition,
            volumes,
            skipped,
            misnamed,
            is_active: state.is_active(),
            is_paused: state.is_paused(),
        })
    }

    /// What renaming or deleting a volume has done to a backup of `volumes`: a disk is missing, or has another one's data.
    #[must_use]
    pub fn naming_fault(&self, volumes: &[VolumeId]) -> Option<ApiError> {
        // A volume that was replaced on purpose has left the schedule.
        let is_displaced =
            |disk: &MisnamedDisk| disk.original.as_ref().is_some_and(|(id, _)| volumes.contains(&VolumeId(*id)));
        let (fault, advice) =
            explain(&self.name, self.misnamed.iter().find(|disk| disk.is_missing || is_displaced(disk))?);
        Some(ApiError::new(Invalid, fault, &advice))
    }

    /// Stores its record. A volume that has none of `backups` is listed as skipped.
    pub async fn store(
        &self,
        store: &Store,
        cluster: ClusterId,
        backups: &[Backup],
        consistency: Consistency,
    ) -> Result<GuestBackup, Error> {
        let mut guest = GuestBackup {
            id: BackupId(store.env.random_u128()),
            cluster,
            made_at: backups.first().map_or(0, |backup| backup.made_at),
            consistency,
            name: self.name.clone(),
            definition: self.definition.clone(),
            disks: Vec::new(),
            skipped: self.skipped.clone(),
        };
        for volume in &self.volumes {
            let target = volume.target.clone();
            match backups.iter().rfind(|backup| backup.volume == volume.id) {
                Some(backup) => guest.disks.push(GuestDisk { target, volume: backup.name.clone(), backup: backup.id }),
                None => guest.skipped.push(target),
            }
        }
        store.repository.add_guest(&guest).await.map_err(|cause| store.error(&cause))?;
        Ok(guest)
    }
}

/// The fault of a disk, and its remedy.
fn explain(guest: &str, MisnamedDisk { target, name, is_missing, original }: &MisnamedDisk) -> (String, String) {
    let (disk, edit) = (format!("disk {target} of guest {guest}"), format!("`virsh edit {}`", quote::shell(guest)));
    match original {
        Some((_, renamed)) if *is_missing => (
            format!("{disk} is not in the guest's backup: its volume {name} was renamed to {renamed}"),
            format!("run `{}`, or correct the disk with {edit}", command!("volume rename {} {}", renamed, name)),
        ),
        Some((_, renamed)) => (
            format!(
                "{disk} was defined for the volume that is now named {renamed}, and another one has its name {name}"
            ),
            format!("restore the names of the volumes, or correct the disk's source and serial number with {edit}"),
        ),
        None => (
            format!("{disk} is not in the guest's backup: its volume {name} was renamed or deleted"),
            format!("see `xsan volume list` and `xsan volume trash`, or correct the disk with {edit}"),
        ),
    }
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
    check_can_snapshot(client, &status, &names).await?;
    if options.freeze == Freeze::Required && guest.is_paused {
        return Err(freeze_required(format!("guest {} was not frozen: it is paused", options.domain)));
    }
    let mut run = Run::begin(client, location, status, &names, observer).await?;
    run.complete_interrupted().await?;
    let (snapshot, consistency) = snapshot_guest(&location.env, options, freezer, observer, run.snapshot()).await?;
    let backups = run.finish(&snapshot, options.whole).await?;
    Ok((guest.store(&run.transfer.store, run.transfer.cluster, &backups, consistency).await?, backups))
}

fn freeze_required(text: String) -> Error {
    error(Unavailable, text, "correct that, or do not require the freeze; the backup is then crash-consistent")
}

/// Runs `snapshot`, with the guest frozen if possible. Call [`Freezer::thaw`] afterwards, also if it fails or is cancelled.
pub async fn snapshot_guest<T>(
    env: &Env,
    options: &GuestOptions,
    freezer: &mut Freezer,
    observer: &Observer,
    snapshot: impl Future<Output = Result<T, Error>> + Send,
) -> Result<(T, Consistency), Error> {
    let (libvirt, domain) = (connect().await?, options.domain.as_str());
    let state = libvirt.state(domain).await?;
    if !state.is_active() {
        let created = snapshot.await?;
        let has_started = libvirt.state(domain).await?.is_active();
        if has_started {
            observer.notice(&format!("warning: guest {domain} has started meanwhile; this backup is crash-consistent"));
        }
        // A saved guest has its memory, and its unwritten data, in a file.
        let is_clean = !has_started && !["saved", "crashed", "destroyed"].iter().any(|reason| state.0.contains(reason));
        return Ok((created, if is_clean { Consistency::ShutOff } else { Consistency::Crash }));
    }
    let not_frozen = |reason: &str| {
        let text = format!("guest {domain} was not frozen: {reason}");
        if options.freeze == Freeze::Required {
            return Err(freeze_required(text));
        }
        observer.notice(&format!("warning: {text}; this backup is crash-consistent, as after a power failure"));
        Ok(Consistency::Crash)
    };
    if options.freeze == Freeze::Never {
        return Ok((snapshot.await?, Consistency::Crash));
    }
    let obstacle = if state.is_paused() { Some("it is paused".into()) } else { freezer.freeze().await? };
    if let Some(reason) = obstacle {
        let consistency = not_frozen(&reason)?;
        return Ok((snapshot.await?, consistency));
    }
    let created = env.timeout(SNAPSHOT_TIMEOUT, snapshot).await;
    let held = freezer.thaw().await?;
    // A freeze migrates with its guest.
    if !held && has_left(&libvirt.state(domain).await) {
        let text = format!("guest {domain} has left this host during its freeze, and may still be frozen");
        let next = format!("if it has migrated, run `virsh domfsthaw {}` on its new host", quote::shell(domain));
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
        Ok(state) => !state.is_active() && state.0.contains("migrated"),
        Err(cause) => matches!(cause, Error::Refused(cause) if cause.kind == xsan_api::kind_name(NotFound)),
    }
}

/// The disks of a guest.
#[derive(Default)]
struct Disks {
    volumes: Vec<GuestVolume>,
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
                Some(volume) => {
                    disks.volumes.push(GuestVolume { target: disk.target, name: volume.name, id: VolumeId(volume.id) })
                }
                None if disk.is_removable => {}
                None => disks.skipped.push(disk.target),
            }
        }
        disks
    }
}
