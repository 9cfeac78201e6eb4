//! `xsan backup restore`.

use super::observed;
use super::place::Repository;
use crate::commands::arguments::name;
use crate::commands::image::{NewVolume, unless_interrupted};
use crate::commands::{Failure, Output, output, sources, warnings};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{ClusterStatus, CreateImport, SourceLocation};
use xsan_backup_client::{Backup, Restore, Store, short_id};
use xsan_virt::image::{self, Destination};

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
    restore_all(client, &store, &[(backup, args.volume.clone())], &args.from, None, async || Ok(())).await?;
    let volume = warnings::find_and_warn(client, &args.volume).await?;
    let (id, of, made, uri) = (short_id(backup.id), &backup.name, time_of(backup.made_at), &volume.uri);
    let state = if volume.source.is_some() { "is ready, and is being restored" } else { "restored" };
    let text = format!("volume {} {state} from backup {id} of {of}, created {made}: {uri}", volume.name);
    output::done(output, &volume, &text);
    Ok(())
}

/// The guest whose disks are restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ForGuest {
    Same,
    Copy,
}

/// Restores each backup to a new volume with the given name, and calls `define` before guests can use them. After a failure, the
/// new volumes are deleted, unless they have all their data.
pub(super) async fn restore_all(
    client: &Client,
    store: &Store,
    backups: &[(&Backup, String)],
    from: &Origin,
    guest: Option<ForGuest>,
    define: impl AsyncFnOnce() -> Result<(), Failure>,
) -> Result<(), Failure> {
    let replaces = guest == Some(ForGuest::Same);
    let mut restores = Vec::new();
    let mut result = async {
        for (backup, name) in backups {
            let new = Restore::with_policy(client, store, backup.id, from.new.clone().into()).await?;
            // A volume that exists may be left by an interrupted restore.
            restores.push(match from.instant && client.volume(name).await.is_err() {
                true => import(client, store, (backup, name), from, new).await?,
                false => Restore::create(client, backup, name, new).await?,
            });
        }
        if !from.allow_plain {
            refuse_plain_copies(&client.status().await?, backups)?;
        }
        unless_interrupted(observed(async |observer| {
            Restore::fill(&mut restores, store, from.skip_damaged, replaces, observer).await?;
            if guest.is_some() {
                Restore::await_guest(&restores).await;
            }
            define().await?;
            Ok(Restore::finish(&mut restores).await?)
        }))
        .await
    }
    .await;
    for restore in restores {
        if let Err(error) = result {
            result = Err(error.and(&restore.undo().await));
        }
    }
    result
}

/// Creates a volume that has the backup as its source.
async fn import(
    client: &Client,
    store: &Store,
    (backup, name): (&Backup, &str),
    from: &Origin,
    image::NewVolume { pool, policy }: image::NewVolume,
) -> Result<Restore, Failure> {
    let key_file = from.repository.key_file.as_deref().map(sources::absolute).transpose()?;
    let source = SourceLocation::Backup { place: store.place.to_string(), key_file, id: backup.id.to_string() };
    let mark = Destination::mark_for_backup(backup.id.0);
    let (token, incomplete, allow_plain) = (mark.token, Some(mark), from.allow_plain);
    let request = CreateImport {
        name: name.to_owned(),
        source,
        size: None,
        pool,
        policy,
        encrypt: false,
        allow_plain,
        incomplete,
    };
    sources::create(client, &request).await?;
    Ok(Restore::of_import(client, backup, name, token).await?)
}

/// Refuses to put the data of an encrypted volume into a plain one.
fn refuse_plain_copies(status: &ClusterStatus, backups: &[(&Backup, String)]) -> Result<(), Failure> {
    let is_encrypted = |name: &str| status.volume(name).ok().map(|volume| volume.encryption.is_on());
    for (backup, name) in backups.iter().filter(|(_, name)| is_encrypted(name) == Some(false)) {
        let original = &backup.name;
        let was = match (backup.provenance.was_encrypted, is_encrypted(original).filter(|_| original != name)) {
            (_, Some(true)) => "is",
            (Some(true), _) => "was",
            (Some(false), _) | (None, Some(false)) => continue,
            // The backup is of an earlier release, and its volume is gone.
            (None, None) => "may have been",
        };
        return Err(Failure::usage(
            format!("volume {original} {was} encrypted, but the new volume {name} would not be"),
            "choose a --pool or --policy that encrypts, or pass --allow-plain",
        ));
    }
    Ok(())
}
