//! `xsan backup create`.

use super::list::BackupInfo;
use super::lock::BackupLock;
use super::place::{KeyArgs, Store, failure, place};
use super::source::Snapshot;
use super::{progress, snapshots};
use crate::commands::arguments::name;
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, Output, output, refused};
use clap::Args;
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_api::client::Client;
use xsan_api::{SnapshotInfo, VolumeInfo};
use xsan_backup::{Backup, BackupId, Depth, Error, NewBackup, Place, Repository};
use xsan_types::{ClusterId, VolumeId, format_bytes};

#[derive(Debug, Args)]
pub(in crate::commands) struct CreateArgs {
    /// The volume.
    #[arg(value_parser = name)]
    volume: String,
    /// The repository: `s3://BUCKET/PREFIX` or a directory.
    #[arg(long = "to", value_parser = place, value_name = "PLACE")]
    place: Place,
    #[command(flatten)]
    key: KeyArgs,
    /// Create a full backup, which does not depend on earlier ones.
    #[arg(long)]
    whole: bool,
}

/// What all backups of a run have in common.
struct Run<'a> {
    place: &'a Place,
    repository: Repository,
    cluster: ClusterId,
    volume: VolumeInfo,
    /// Whether to send all data.
    whole: bool,
}

/// A backup, and the name of its snapshot, which is still in the cluster.
type Base = (BackupId, String);

pub(super) async fn create(client: &Client, args: CreateArgs, output: Output) -> Result<(), Failure> {
    let status = client.status().await?;
    let cluster = status
        .cluster
        .parse()
        .map_err(|_| refused("internal", "the daemon reported an invalid cluster ID".into(), ""))?;
    let volume = status.volume(&args.volume)?.clone();
    let _lock = BackupLock::acquire(cluster, &volume, &args.place)?;
    let mut existing = snapshots::list(client, &args.place).await?;
    let repository = open(&args, &existing).await?;
    existing.retain(|snapshot| snapshot.volume == volume.name);
    let run = Run { place: &args.place, repository, cluster, volume, whole: args.whole };
    let created = unless_interrupted(run.create(client, existing)).await;
    let backup = created.map_err(|error| error.and("the next run resumes this backup"))?;
    let (id, sent) = (BackupInfo::short(&backup), format_bytes(backup.sent_bytes));
    let text = format!("backup {id} of volume {} created at {}: {sent} sent", backup.name, args.place);
    output::done(output, &BackupInfo::of(&backup), &text);
    Ok(())
}

/// Opens the repository. `existing`: snapshots for this place. They say whether there ever was one.
async fn open(args: &CreateArgs, existing: &[SnapshotInfo]) -> Result<Repository, Failure> {
    let store = Store::at(&args.place, &args.key)?;
    let place = &args.place;
    match (store.open().await, existing.last()) {
        (Err(Error::NoRepository), None) => {
            let created = store.create().await.map_err(|error| failure(place, &error))?;
            output::remark(&format!("this is the first backup at {place}"));
            Ok(created)
        }
        (Err(Error::NoRepository), Some(SnapshotInfo { volume, name, .. })) => {
            let text = format!(
                "the repository at {place} had backups but is now missing; check the location and that it is mounted"
            );
            let next = format!(
                "if the repository is permanently lost, run `xsan snapshot delete {volume}@{name}` and delete its other snapshots too"
            );
            Err(refused("not_found", text, &next))
        }
        (opened, _) => opened.map_err(|error| failure(place, &error)),
    }
}

impl Run<'_> {
    /// `existing`: snapshots of the volume for this place, oldest first.
    async fn create(&self, client: &Client, existing: Vec<SnapshotInfo>) -> Result<Backup, Failure> {
        let list = self.repository.list().await.map_err(|error| failure(self.place, &error))?;
        let (mut backups, damaged) = (list.backups, list.marked);
        backups.retain(|backup| (backup.cluster, backup.volume) == (self.cluster, VolumeId(self.volume.id)));
        // Those behind the last backup are of runs that were killed.
        let is_done = |snapshot: &SnapshotInfo| backups.iter().any(|backup| backup.snapshot == snapshot.id);
        let first_left = existing.iter().rposition(is_done).map_or(0, |last| last + 1);
        for snapshot in &existing[first_left..] {
            let backup = self.back_up(snapshot, base(&backups, &damaged, &existing)).await?;
            output::remark(&format!("completed the interrupted backup {}", BackupInfo::short(&backup)));
            backups.push(backup);
        }
        let snapshot = snapshots::create(client, self.place, &self.volume.name, &existing).await?;
        let base = if self.whole { None } else { base(&backups, &damaged, &existing) };
        let backup = self.back_up(&snapshot, base).await?;
        for older in &existing {
            snapshots::delete(client, older).await;
        }
        Ok(backup)
    }

    /// Backs a snapshot up: what differs from the base, or everything.
    async fn back_up(&self, snapshot: &SnapshotInfo, mut base: Option<Base>) -> Result<Backup, Failure> {
        loop {
            let (base_id, since) = base.clone().unzip();
            let source = Snapshot::open(&self.volume, &snapshot.name, since).await?;
            let new = NewBackup {
                cluster: self.cluster,
                volume: VolumeId(self.volume.id),
                name: self.volume.name.clone(),
                snapshot: snapshot.id.clone(),
                made_at: Some(snapshot.created_millis),
                base: base_id,
            };
            let (progress, on_progress) = progress();
            match progress.during(self.repository.back_up(Arc::new(source), new, on_progress)).await {
                Err(error) if base.is_some() && is_of_base(&error) => {
                    output::remark(&format!(
                        "cannot use the previous backup as a base; creating a full backup: {error}"
                    ));
                    base = None;
                }
                created => return created.map_err(|error| failure(self.place, &error)),
            }
        }
    }
}

/// Whether a whole backup helps.
fn is_of_base(error: &Error) -> bool {
    matches!(error, Error::BaseGone(_) | Error::BaseDamaged { .. } | Error::Damaged { .. })
}

/// The newest sound backup whose snapshot is there. What a damaged one lacks all later ones would lack.
fn base(backups: &[Backup], damaged: &BTreeMap<BackupId, Depth>, existing: &[SnapshotInfo]) -> Option<Base> {
    let of = |backup: &Backup| existing.iter().find(|snapshot| snapshot.id == backup.snapshot);
    let mut newest_first = backups.iter().rev().filter_map(|backup| Some((backup, of(backup)?))).peekable();
    while let Some((backup, _)) = newest_first.next_if(|(backup, _)| damaged.contains_key(&backup.id)) {
        output::remark(&format!("backup {} is damaged and is not used as a base", BackupInfo::short(backup)));
    }
    newest_first.next().map(|(backup, snapshot)| (backup.id, snapshot.name.clone()))
}
