//! `xsan backup …`: volumes go to a repository outside of the cluster, and come back (docs/use/backups.md).
//!
//! The work is done by `xsan_backup_client`.

mod create;
mod guest;
mod in_place;
mod list;
mod lock;
mod place;
mod prune;
mod restore;
mod serve;
mod verify;

pub(super) use guest::{GuestCommand, run_guest};
pub(super) use in_place::InPlace;
pub use prune::Retention;

use super::image::Progress;
use super::{Failure, Output};
use clap::Subcommand;
use std::sync::Arc;
use xsan_api::client::Client;
use xsan_backup_client::Observer;

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up a volume while it is in use. Backups after the first are incremental.
    #[command(after_help = "Examples:
  xsan backup create vm1 --to /mnt/nas/xsan
  xsan backup create vm1 --with data1 --to /mnt/nas/xsan     # two volumes from one instant
  xsan backup create vm1@monday --to /mnt/nas/xsan           # an existing snapshot
  xsan backup create vm1 --to s3://bucket/xsan --key-file /etc/xsan/backup.key

For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, or use an AWS profile. For a server other than Amazon's, also set AWS_ENDPOINT_URL.")]
    Create(create::CreateArgs),
    /// List backups.
    List(list::ListArgs),
    /// Check backups for damaged or missing objects. Exits with 3 if there are any.
    Verify(verify::VerifyArgs),
    /// Restore a backup to a new volume, in any cluster.
    #[command(after_help = "Examples:
  xsan backup restore vm1 vm1-again --from /mnt/nas/xsan          # the newest backup of vm1
  xsan backup restore 3f9c2a10 vm1-monday --from /mnt/nas/xsan    # the backup with this ID")]
    Restore(restore::RestoreArgs),
    /// Serve a backup over NBD without restoring it, for example to get one file back. Needs no cluster.
    #[command(after_help = "Examples:
  xsan backup serve vm1 --from /mnt/nas/xsan --socket vm1.sock              # the newest backup of vm1, read-only
  xsan backup serve 3f9c2a10 --from /mnt/nas/xsan --socket s --overlay      # writable, for a test boot")]
    Serve(serve::ServeArgs),
    /// Show or set how long the backups in a bucket with Object Lock cannot be deleted.
    #[command(after_help = "Examples:
  xsan backup lock s3://bucket/xsan --period 30d    # all later backups, also those of schedules
  xsan backup lock s3://bucket/xsan                 # until when each backup is safe

To read a repository that someone has deleted or pruned, append a time: 's3://bucket/xsan?as-of=2026-01-31T23:59:00Z'")]
    Lock(lock::LockArgs),
    /// Print the libvirt definition in the backup of a guest, as it was stored.
    ///
    /// `xsan virt restore` restores the disks too, and adapts the definition to them.
    #[command(after_help = "Example: xsan backup definition web1 --from /mnt/nas/xsan > web1.xml")]
    Definition(guest::DefinitionArgs),
    /// Delete old backups and the data that no remaining backup needs.
    ///
    /// Without backup IDs or retention options, all backups are kept and only unreferenced data is deleted.
    #[command(after_help = "Examples:
  xsan backup prune /mnt/nas/xsan --keep 3 --daily 7 --weekly 8
  xsan backup prune /mnt/nas/xsan 3f9c2a10                        # the backup with this ID

The newest backup of each volume and guest is kept unless you specify its ID.")]
    Prune(prune::PruneArgs),
    /// Name the repositories that the console, the API and `xsan job backup` can use.
    #[command(subcommand)]
    Repository(super::repository::RepositoryCommand),
    /// Manage the backups that the cluster runs on a schedule.
    #[command(subcommand)]
    Schedule(super::backup_schedule::ScheduleCommand),
}

/// `client`: of the cluster. Not all commands need one. `retention` is the rule of the daemon's schedules, which `prune` applies too.
pub async fn run(
    client: Result<Client, Failure>,
    command: BackupCommand,
    retention: Retention,
    output: Output,
) -> Result<(), Failure> {
    let cluster = client.as_ref().ok();
    match command {
        BackupCommand::Create(args) => create::create(&client?, args, output).await,
        BackupCommand::List(args) => list::list(cluster, args, output).await,
        BackupCommand::Verify(args) => verify::verify(cluster, args, output).await,
        BackupCommand::Restore(args) => restore::restore(&client?, args, output).await,
        BackupCommand::Definition(args) => guest::definition(cluster, args, output).await,
        BackupCommand::Serve(args) => serve::serve(cluster, args, output).await,
        BackupCommand::Lock(args) => lock::lock(cluster, args, output).await,
        BackupCommand::Prune(args) => prune::prune(cluster, args, retention, output).await,
        BackupCommand::Repository(command) => super::repository::run(&client?, command, output).await,
        BackupCommand::Schedule(command) => super::backup_schedule::run(&client?, command, output).await,
    }
}

/// An observer that prints notices.
pub(super) fn observer() -> Observer {
    Observer::new(xsan_bench_client::progress::note)
}

/// Runs `work` with an observer that also shows its progress.
async fn observed<T>(work: impl AsyncFnOnce(&Observer) -> Result<T, Failure>) -> Result<T, Failure> {
    let progress = Arc::new(Progress::new(0));
    let shown = Arc::clone(&progress);
    progress.during(work(&observer().with_progress(Arc::new(move |now| shown.set(now.done, now.total))))).await
}
