//! `xsan snapshot …`

use super::arguments::{SnapshotName, name, seconds, snapshot_name};
use super::consent::confirm;
use super::{Failure, Output, output};
use clap::Subcommand;
use xsan_api::client::Client;
use xsan_api::{CreateSnapshot, LockSnapshot, RolledBack, command};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Create a crash-consistent snapshot of a volume.
    ///
    /// No data is copied, and the guest keeps running.
    #[command(after_help = "Examples:
  xsan snapshot create vm1 --name before-upgrade
  xsan snapshot create db1 --with db1-log
  xsan snapshot create vm1 --lock 30d              # prevent its deletion for 30 days

A snapshot excludes data that is still in the guest's cache. To include it, use the QEMU guest agent:
  virsh domfsfreeze GUEST && xsan snapshot create vm1; virsh domfsthaw GUEST")]
    Create {
        /// Volume name, or VOLUME@NAME to name the snapshot.
        #[arg(value_parser = super::arguments::name_or_snapshot)]
        volume: String,
        /// Snapshot another volume at the same instant and under the same name. Can be repeated.
        #[arg(long = "with", value_parser = name, value_name = "VOLUME")]
        others: Vec<String>,
        /// Snapshot name. Default: the current time.
        #[arg(long, value_parser = name)]
        name: Option<String>,
        /// Prevent deletion of the snapshot for this long, for example 30d or 1w. A lock cannot be removed early.
        #[arg(long, value_parser = seconds, value_name = "TIME")]
        lock: Option<u32>,
        #[command(flatten)]
        labels: super::labels::NewLabels,
    },
    /// List snapshots.
    List {
        /// List only this volume's snapshots, with the space that deleting each would free.
        #[arg(value_parser = name)]
        volume: Option<String>,
        #[command(flatten)]
        filter: super::labels::LabelFilter,
    },
    /// Delete a snapshot permanently. The volume is not changed.
    Delete {
        /// Snapshot to delete.
        #[arg(value_parser = snapshot_name, value_name = "VOLUME@SNAPSHOT")]
        which: SnapshotName,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Roll a volume back to a snapshot.
    ///
    /// The volume's current content is kept as a new snapshot. The volume also returns to the size that it had at the
    /// snapshot. Shut down its guest first.
    Rollback {
        /// Snapshot to roll back to.
        #[arg(value_parser = snapshot_name, value_name = "VOLUME@SNAPSHOT")]
        which: SnapshotName,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Set or remove the snapshot schedule of volumes or guests.
    ///
    /// The schedule creates snapshots at a fixed interval and deletes old ones. It never deletes manual snapshots.
    /// Options that you omit keep their values. That of a single volume pauses while no node serves the volume.
    #[command(after_help = "Examples:
  xsan snapshot schedule vm1 --every 1h --keep 24 --daily 7 --weekly 4
  xsan snapshot schedule --guest web1 --every 1h --daily 7 --monthly 6
  xsan snapshot schedule --all-guests --exclude scratch --every 1d --keep 7
  xsan snapshot schedule vm1 --none")]
    Schedule(Box<super::snapshot_schedule::ScheduleArgs>),
    /// List the snapshot schedules of guests, labels and several volumes.
    ///
    /// `xsan volume stat` shows that of a single volume.
    Schedules,
    /// Prevent deletion of a snapshot for a time.
    ///
    /// A lock cannot be removed or shortened.
    Lock {
        /// Snapshot to lock.
        #[arg(value_parser = snapshot_name, value_name = "VOLUME@SNAPSHOT")]
        which: SnapshotName,
        /// Duration of the lock, starting now, for example 30d or 1w.
        #[arg(long = "for", value_parser = seconds, value_name = "TIME")]
        time: u32,
    },
}

/// `from OLD to NEW`, if both sizes are known and differ.
fn size_change(old: Option<u64>, new: Option<u64>) -> Option<String> {
    let (old, new) = old.zip(new).filter(|(old, new)| old != new)?;
    let (from, to) = (format_bytes(old), format_bytes(new));
    Some(if from == to { format!("from {old} to {new} bytes") } else { format!("from {from} to {to}") })
}

/// How a rollback would change the size of the volume.
async fn planned_resize(client: &Client, which: &SnapshotName) -> Result<Option<String>, Failure> {
    let snapshots = client.list_snapshots().await?;
    let found = snapshots.iter().find(|one| one.volume == which.volume && one.name == which.snapshot);
    Ok(size_change(Some(client.volume(&which.volume).await?.size), found.map(|snapshot| snapshot.size)))
}

pub async fn run(client: &Client, command: SnapshotCommand, output: Output) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Create { volume, others, name, lock, labels } => {
            let (volume, name) = match (volume.split_once('@'), name) {
                (None, name) => (volume, name),
                (Some((volume, name)), None) => (volume.to_owned(), Some(name.to_owned())),
                (Some(_), Some(_)) => {
                    let advice = "use either VOLUME@NAME or --name";
                    return Err(Failure::usage("the snapshot is named twice", advice));
                }
            };
            let volumes: Vec<String> = std::iter::once(volume).chain(others).collect();
            let request = CreateSnapshot {
                volumes: volumes.clone(),
                name,
                lock_seconds: lock.unwrap_or(0).into(),
                labels: labels.labels(),
            };
            let created = client.create_snapshot(&request).await?;
            let of: Vec<String> = volumes.iter().map(|volume| format!("{volume}@{}", created.name)).collect();
            output::done(output, &created, &format!("snapshot {} created", of.join(", ")));
        }
        SnapshotCommand::List { volume, filter } => {
            let mut snapshots =
                volume.map_or_else(|| client.list_snapshots(), |name| client.list_volume_snapshots(&name)).await?;
            snapshots.retain(|snapshot| filter.matches(&snapshot.labels));
            output::show(output, &snapshots, || output::snapshots(&snapshots));
        }
        SnapshotCommand::Delete { which, yes } => {
            confirm(yes, &format!("Delete snapshot {which} permanently?"))?;
            let done = client.delete_snapshot(&which.volume, &which.snapshot).await?;
            output::done(output, &done, &format!("snapshot {which} deleted"));
        }
        SnapshotCommand::Rollback { which, yes } => {
            let SnapshotName { volume, snapshot } = &which;
            let kept = "Its current content is kept as a new snapshot.";
            let resize = if yes { None } else { planned_resize(client, &which).await? };
            let resize = resize.map(|change| format!(" Its size changes {change}.")).unwrap_or_default();
            confirm(yes, &format!("Roll volume {volume} back to snapshot {snapshot}? {kept}{resize}"))?;
            let done: RolledBack = client.unless_opened(volume).await.roll_back(volume, &which.snapshot).await?;
            let before = &done.before;
            let text = match &done.kept_volume {
                None => {
                    format!("volume {volume} rolled back to {snapshot}; its previous content is in {volume}@{before}")
                }
                Some(kept) => format!(
                    "volume {volume} rolled back to {snapshot}. Its index was lost, so a clone has replaced it. The damaged volume and \
                     all its snapshots are now {kept}; `{}` copies its newer data",
                    command!("volume salvage {} {}-salvaged", kept, volume)
                ),
            };
            let resized =
                size_change(done.previous_size, done.size).map(|change| format!("\nits size changed {change}"));
            output::done(output, &done, &(text + &resized.unwrap_or_default()));
        }
        SnapshotCommand::Schedule(args) => super::snapshot_schedule::set(client, *args, output).await?,
        SnapshotCommand::Schedules => super::snapshot_schedule::list(client, output).await?,
        SnapshotCommand::Lock { which, time } => {
            let request = LockSnapshot { seconds: time.into() };
            let done = client.lock_snapshot(&which.volume, &which.snapshot, &request).await?;
            let text = format!("snapshot {which} is locked for at least {}", output::duration(time.into()));
            output::done(output, &done, &text);
        }
    }
    Ok(())
}
