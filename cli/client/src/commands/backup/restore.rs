//! `xsan backup restore`.

use super::observed;
use super::place::Repository;
use crate::commands::arguments::name;
use crate::commands::image::{NewVolume, unless_interrupted};
use crate::commands::{Failure, Output, output, sources, warnings};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup_client::{Observer, RestoreOptions, Restores, Store, short_id};

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The ID of a backup, or a volume name for the newest backup of that volume.
    backup: String,
    /// The name of the volume to create.
    #[arg(value_parser = name, value_name = "NEW-VOLUME")]
    volume: String,
    #[command(flatten)]
    pub(super) from: Origin,
}

/// Where backups are read, and how they are restored.
#[derive(Debug, Args)]
#[command(mut_arg("place", |arg| arg.long("from")))]
pub(super) struct Origin {
    #[command(flatten)]
    pub(super) repository: Repository,
    #[command(flatten)]
    pub(super) new: NewVolume,
    /// Skip damaged data. The skipped ranges read as zeroes.
    #[arg(long)]
    pub(super) skip_damaged: bool,
    /// Make each volume usable at once. The daemons read the backup until a job has copied it, so they need the credentials
    /// and the key file.
    #[arg(long, conflicts_with = "skip_damaged")]
    pub(super) instant: bool,
    /// Permit a volume that is not encrypted, although the original was or may have been.
    #[arg(long)]
    allow_plain: bool,
}

pub(super) async fn restore(client: &Client, mut args: RestoreArgs, output: Output) -> Result<(), Failure> {
    let (store, catalog) = args.from.repository.read(Some(client)).await?;
    let backup = catalog.volume_to_restore(&args.backup)?;
    if backup.name == args.backup {
        catalog.check_newest(&store, backup.id).await?;
    }
    let backups = [(backup, args.volume.clone())];
    restoring(client, &store, &args.from, async |restores, observer| {
        Ok(restores.fill(&backups, false, observer).await?)
    })
    .await?;
    let volume = warnings::find_and_warn(client, &args.volume).await?;
    let (id, of, made, uri) = (short_id(backup.id), &backup.name, time_of(backup.made_at), &volume.uri);
    let state = if volume.source.is_some() { "is ready, and is being restored" } else { "restored" };
    let text = format!("volume {} {state} from backup {id} of {of}, created {made}: {uri}", volume.name);
    output::done(output, &volume, &text);
    Ok(())
}

/// Runs a restore until it ends or is interrupted, and cleans up after a failure.
pub(super) async fn restoring<T>(
    client: &Client,
    store: &Store,
    Origin { repository, new, skip_damaged, instant, allow_plain }: &Origin,
    work: impl AsyncFnOnce(&mut Restores<'_>, &Observer) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let key_file = repository.key_file.as_deref().filter(|_| *instant).map(sources::absolute).transpose()?;
    let (new, skip_damaged, instant, allow_plain) = (new.clone().into(), *skip_damaged, *instant, *allow_plain);
    let mut restores =
        Restores::new(client, store, RestoreOptions { new, skip_damaged, instant, key_file, allow_plain });
    let working = observed(async |observer| {
        let value = work(&mut restores, observer).await?;
        restores.finish().await?;
        Ok(value)
    });
    let value = match unless_interrupted(working).await {
        Ok(value) => value,
        Err(error) => return Err(restores.undo().await.iter().fold(error, |error, outcome| error.and(outcome))),
    };
    for (name, job) in &restores.imports {
        sources::warn(client, name, job).await?;
    }
    Ok(value)
}
