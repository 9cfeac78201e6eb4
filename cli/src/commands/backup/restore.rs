//! `xsan backup restore`.

use super::list::{BackupInfo, find, read};
use super::place::{KeyArgs, failure, place};
use super::progress;
use crate::commands::arguments::name;
use crate::commands::image::{
    NewVolume, Piece, Target, make, of_volume, open, too_little_room, undo, unless_interrupted, warn_of_full_pool,
};
use crate::commands::{Failure, Output, output, refused, warnings};
use clap::Args;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use tokio::sync::mpsc;
use xsan_api::VolumeInfo;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup::{Backup, Place, Repository, Restored};
use xsan_env::runtime::BoxFuture;
use xsan_types::{BLOCK_BYTES, Lba, format_bytes};

/// Pieces that wait to be written.
const PIECES: usize = 32;

#[derive(Debug, Args)]
pub(in crate::commands) struct RestoreArgs {
    /// The ID of a backup, or a volume name for the newest backup of that volume.
    backup: String,
    /// The name of the volume to create.
    #[arg(value_parser = name, value_name = "NEW-VOLUME")]
    volume: String,
    /// The repository: `s3://BUCKET/PREFIX` or a directory.
    #[arg(long = "from", value_parser = place, value_name = "PLACE")]
    place: Place,
    #[command(flatten)]
    new: NewVolume,
    /// Skip damaged data. The skipped ranges read as zeroes.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    key: KeyArgs,
}

/// The end that the library writes to: whoever has the connection takes it from there.
struct Pieces(mpsc::Sender<Piece>);

impl xsan_backup::Target for Pieces {
    fn write(&self, first: Lba, blocks: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let piece = Piece { offset: first.0 * BLOCK_BYTES, bytes: blocks };
            // The other end has failed, and tells why.
            self.0.send(piece).await.map_err(|_| ErrorKind::BrokenPipe.into())
        })
    }
}

pub(super) async fn restore(client: &Client, args: RestoreArgs, output: Output) -> Result<(), Failure> {
    let (repository, list) = read(&args.place, &args.key).await?;
    let backup = find(&list, &args.backup, &args.place)?;
    let if_taken = "choose another name; if an interrupted restore left this volume, it is incomplete: delete it";
    let made = make(client, &args.volume, backup.bytes, args.new.clone(), if_taken).await?;
    let restoring = async {
        check_free_space(client, &repository, backup, &made, &args).await?;
        fill(&repository, backup, &made, &args).await
    };
    let restored = match unless_interrupted(restoring).await {
        Ok(restored) => restored,
        Err(error) => return Err(error.and(&undo(client, &made, false).await)),
    };
    let lost: u64 = restored.lost.iter().map(|range| range.count * BLOCK_BYTES).sum();
    if lost > 0 {
        output::remark(&format!("warning: {} of damaged data was skipped and reads as zeroes", format_bytes(lost)));
    }
    let volume = warnings::find_and_warn(client, &args.volume).await?;
    let (of, made) = (&backup.name, time_of(backup.made_at));
    let (id, uri) = (BackupInfo::short(backup), &volume.uri);
    let text = format!("volume {} restored from backup {id} of {of}, created {made}: {uri}", volume.name);
    output::done(output, &volume, &text);
    Ok(())
}

/// Refuses what cannot fit before anything is written: guests of a full pool cannot write any more.
async fn check_free_space(
    client: &Client,
    repository: &Repository,
    backup: &Backup,
    volume: &VolumeInfo,
    args: &RestoreArgs,
) -> Result<(), Failure> {
    let data = repository.data_bytes(backup.id).await.map_err(|error| failure(&args.place, &error))?;
    let Some(free) = too_little_room(client, volume, data).await else { return Ok(()) };
    let (data, free, pool) = (format_bytes(data), format_bytes(free), &volume.pool);
    let text = format!("the backup has {data} of data, but pool {pool} has only {free} of free space");
    if warnings::compresses(client, volume).await {
        // Nobody knows before how much it shrinks.
        warn_of_full_pool(client, volume, &text).await;
        return Ok(());
    }
    let next = "free some space (see `xsan pool list` and `xsan volume list`), or choose another pool (--pool NAME) or a policy with compression (--policy NAME)";
    Err(refused("no_space", text, next))
}

async fn fill(
    repository: &Repository,
    backup: &Backup,
    volume: &VolumeInfo,
    args: &RestoreArgs,
) -> Result<Restored, Failure> {
    let disk = open(volume, &volume.name).await?;
    let (sender, pieces) = mpsc::channel(PIECES);
    let (progress, on_progress) = progress();
    let reading = repository.restore(backup.id, Arc::new(Pieces(sender)), args.skip_damaged, on_progress);
    // It flushes when there are no more pieces.
    let writing = Target::Disk(disk).write(pieces);
    let (read, written) = progress.during(async { tokio::join!(reading, writing) }).await;
    written.map_err(|error| of_volume(&volume.name, &error))?;
    read.map_err(|error| failure(&args.place, &error))
}
