//! `xsan backup create`.

use super::list::BackupInfo;
use super::observed;
use super::place::Repository;
use crate::commands::arguments::{name, name_or_snapshot};
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, Output, output};
use clap::Args;
use serde::Serialize;
use xsan_api::client::Client;
use xsan_backup::Locks;
use xsan_backup_client::{Backup, CreateOptions, Place, short_id};
use xsan_types::format_bytes;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The volume, or an existing snapshot of it. That snapshot is not deleted.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = name_or_snapshot)]
    volume: String,
    /// Also back up this volume, from the same instant or from its snapshot with the same name. Can be repeated.
    #[arg(long, value_parser = name, value_name = "VOLUME")]
    with: Vec<String>,
    #[command(flatten)]
    pub(super) to: Destination,
}

/// Where and how backups are stored.
#[derive(Debug, Args)]
#[command(mut_arg("place", |arg| arg.long("to")))]
pub(super) struct Destination {
    #[command(flatten)]
    pub(super) repository: Repository,
    /// Create a full backup, which does not depend on earlier ones.
    #[arg(long)]
    pub whole: bool,
    /// Permit storing an encrypted volume, or the TPM of a guest, in a repository that is not encrypted.
    #[arg(long)]
    pub allow_plain: bool,
}

/// The backup of the first volume, and those of the others.
#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    first: BackupInfo,
    with: Vec<BackupInfo>,
}

pub(super) async fn create(client: &Client, args: CreateArgs, output: Output) -> Result<(), Failure> {
    let CreateArgs { volume, with, mut to } = args;
    let (volume, snapshot) = volume.split_once('@').map_or((&*volume, None), |(volume, name)| (volume, Some(name)));
    let volumes = std::iter::once(volume.to_owned()).chain(with).collect();
    let options =
        CreateOptions { volumes, snapshot: snapshot.map(str::to_owned), whole: to.whole, allow_plain: to.allow_plain };
    let creating = observed(async |observer| {
        Ok(xsan_backup_client::create(client, &to.repository.locate(Some(client)).await?, &options, observer).await?)
    });
    let backups = unless_interrupted(creating).await?;
    let mut infos = backups.iter().map(|backup| BackupInfo::of(backup, &Locks::new()));
    let created = Created { first: infos.next().unwrap_or_default(), with: infos.collect() };
    let place = to.repository.place()?;
    output::show(output, &created, || print(&backups, &place));
    Ok(())
}

pub(super) fn print(backups: &[Backup], place: &Place) {
    for backup in backups {
        let (id, sent) = (short_id(backup.id), format_bytes(backup.sent_bytes));
        output::put(&format!("backup {id} of volume {} created at {place}: {sent} sent", backup.name));
    }
}
