//! `xsan snapshot …`, and clones.

use super::arguments::{name, seconds};
use super::volume::confirm;
use super::{Failure, Output, output};
use clap::Subcommand;
use hyper::Method;
use xsan_host::admin::api::Done;
use xsan_host::admin::client::Client;
use xsan_host::admin::snapshots::{
    CloneSnapshot, CreateSnapshot, CreatedSnapshot, LockSnapshot, RolledBack, SetSchedule, SnapshotInfo,
};
use xsan_types::format_bytes;

/// `VOLUME@SNAPSHOT`.
#[derive(Clone, Debug)]
pub(super) struct Which {
    pub volume: String,
    pub snapshot: String,
}

impl Which {
    fn path(&self, what: &str) -> String {
        format!("/v1/volumes/{}/snapshots/{}{what}", self.volume, self.snapshot)
    }
}

impl std::fmt::Display for Which {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}@{}", self.volume, self.snapshot)
    }
}

/// Of a command line.
pub(super) fn which(text: &str) -> Result<Which, String> {
    let (volume, snapshot) =
        text.split_once('@').ok_or_else(|| format!("say the volume and the snapshot: {text}@SNAPSHOT"))?;
    Ok(Which { volume: name(volume)?, snapshot: name(snapshot)? })
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Keep what a volume holds now. Takes a moment, copies nothing, and its guest goes on.
    #[command(after_help = "Examples:
  xsan snapshot create vm1 --name before-upgrade
  xsan snapshot create db1 --with db1-log
  xsan snapshot create vm1 --lock 30d              nobody can delete it for 30 days

What a guest has not written to its disk yet is not in it. With the guest agent installed:
  virsh domfsfreeze GUEST && xsan snapshot create vm1; virsh domfsthaw GUEST")]
    Create {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// Another volume that is snapshotted at the same instant, under the same name; may be repeated.
        #[arg(long = "with", value_parser = name, value_name = "VOLUME")]
        others: Vec<String>,
        /// Its name; the time if left out.
        #[arg(long, value_parser = name)]
        name: Option<String>,
        /// Nobody can delete it for so long, for example 30d.
        #[arg(long, value_parser = seconds, value_name = "TIME")]
        lock: Option<u32>,
    },
    /// List snapshots: of one volume with what each would free if it were deleted, or of all.
    List {
        /// The volume.
        #[arg(value_parser = name)]
        volume: Option<String>,
    },
    /// Delete a snapshot. The volume stays as it is.
    Delete {
        /// Which.
        #[arg(value_parser = which, value_name = "VOLUME@SNAPSHOT")]
        which: Which,
        /// Do not ask.
        #[arg(long, short)]
        yes: bool,
    },
    /// Give a volume the content that it had then. What it has now is kept as another snapshot. Its guest must be off.
    Rollback {
        /// To which.
        #[arg(value_parser = which, value_name = "VOLUME@SNAPSHOT")]
        which: Which,
        /// Do not ask.
        #[arg(long, short)]
        yes: bool,
    },
    /// Have a volume snapshotted regularly, and old ones deleted. What people made by hand stays.
    #[command(after_help = "Examples:
  xsan snapshot schedule vm1 --every 1h --keep 24 --daily 7 --weekly 4
  xsan snapshot schedule vm1 --none")]
    Schedule {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// From one to the next, for example 1h.
        #[arg(long, value_parser = seconds, value_name = "TIME", required_unless_present = "none")]
        every: Option<u32>,
        /// So many of the newest are kept.
        #[arg(long, default_value_t = 24, value_name = "COUNT")]
        keep: u32,
        /// The last one of each of so many days as well.
        #[arg(long, default_value_t = 0, value_name = "COUNT")]
        daily: u32,
        /// The last one of each of so many weeks as well.
        #[arg(long, default_value_t = 0, value_name = "COUNT")]
        weekly: u32,
        /// No more; those that it made stay.
        #[arg(long, conflicts_with = "every")]
        none: bool,
    },
    /// Keep everybody from deleting a snapshot for a time. This cannot be taken back.
    Lock {
        /// Which.
        #[arg(value_parser = which, value_name = "VOLUME@SNAPSHOT")]
        which: Which,
        /// For how long from now on, for example 30d.
        #[arg(long = "for", value_parser = seconds, value_name = "TIME")]
        time: u32,
    },
}

pub(super) async fn run(client: &Client, command: SnapshotCommand, output: Output) -> Result<(), Failure> {
    match command {
        SnapshotCommand::Create { volume, others, name, lock } => {
            let volumes: Vec<String> = std::iter::once(volume).chain(others).collect();
            let request = CreateSnapshot { volumes: volumes.clone(), name, lock_seconds: lock.unwrap_or(0).into() };
            let made: CreatedSnapshot = client.call(Method::POST, "/v1/snapshots", &request).await?;
            let of: Vec<String> = volumes.iter().map(|volume| format!("{volume}@{}", made.name)).collect();
            output::done(output, &made, &format!("snapshot {} made", of.join(", ")));
        }
        SnapshotCommand::List { volume } => {
            let path =
                volume.map_or_else(|| "/v1/snapshots".to_owned(), |name| format!("/v1/volumes/{name}/snapshots"));
            let snapshots: Vec<SnapshotInfo> = client.call(Method::GET, &path, &Done {}).await?;
            match output {
                Output::Json => output::json(&snapshots),
                Output::Text => output::snapshots(&snapshots),
            }
        }
        SnapshotCommand::Delete { which, yes } => {
            confirm(yes, &format!("Delete snapshot {which} for good?"))?;
            let done: Done = client.call(Method::DELETE, &which.path(""), &Done {}).await?;
            output::done(output, &done, &format!("snapshot {which} deleted"));
        }
        SnapshotCommand::Rollback { which, yes } => {
            confirm(
                yes,
                &format!(
                    "Give volume {} the content of {}? What it has now is kept as a snapshot.",
                    which.volume, which.snapshot
                ),
            )?;
            let done: RolledBack = client.call(Method::POST, &which.path("/rollback"), &Done {}).await?;
            let Which { volume, snapshot } = &which;
            let told = match &done.kept_volume {
                None => {
                    format!("volume {volume} is as it was at {snapshot}; what it had before: {volume}@{}", done.before)
                }
                Some(kept) => format!(
                    "volume {volume} is as it was at {snapshot}. Its index was lost, so a clone has replaced it. The damaged volume and \
                     all its snapshots are now {kept}; `xsan volume salvage {kept} {volume}-salvaged` copies its newer data"
                ),
            };
            output::done(output, &done, &told);
        }
        SnapshotCommand::Schedule { volume, every, keep, daily, weekly, none: _ } => {
            let request = every.map_or_else(SetSchedule::default, |every_seconds| SetSchedule {
                every_seconds,
                keep,
                daily,
                weekly,
            });
            let done: Done = client.call(Method::POST, &format!("/v1/volumes/{volume}/schedule"), &request).await?;
            let told = match every {
                Some(_) => format!("volume {volume} is snapshotted by itself"),
                None => format!("volume {volume} is not snapshotted by itself any more"),
            };
            output::done(output, &done, &told);
        }
        SnapshotCommand::Lock { which, time } => {
            let request = LockSnapshot { seconds: time.into() };
            let done: Done = client.call(Method::POST, &which.path("/lock"), &request).await?;
            output::done(output, &done, &format!("snapshot {which} is locked"));
        }
    }
    Ok(())
}

/// `xsan volume clone`.
pub(super) async fn make_clone(client: &Client, which: &Which, name: String, output: Output) -> Result<(), Failure> {
    let told = format!("volume {name} begins with what {which} holds");
    let done: Done = client.call(Method::POST, &which.path("/clone"), &CloneSnapshot { name }).await?;
    output::done(output, &done, &told);
    Ok(())
}

/// `xsan volume flatten`.
pub(super) async fn flatten(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let done: Done = client.call(Method::POST, &format!("/v1/volumes/{name}/flatten"), &Done {}).await?;
    let volume = super::fetch(client).await?.volumes.into_iter().find(|volume| volume.name == name);
    let left = volume
        .and_then(|volume| volume.borrowed_bytes)
        .map_or_else(String::new, |left| format!(": {}", format_bytes(left)));
    let told = format!("volume {name} copies what it reads of others{left}; `xsan job list` says how far it is");
    output::done(output, &done, &told);
    Ok(())
}
