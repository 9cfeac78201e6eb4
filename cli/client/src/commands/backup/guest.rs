//! Backups of whole guests: `xsan virt backup`, `xsan virt restore` and `xsan backup definition`.

use super::create::{Destination, print};
use super::list::{GuestInfo, consistency};
use super::observer;
use super::place::{KeyArgs, PlaceArg, locate, read, resolve};
use super::restore::{Origin, restore_all};
use crate::commands::arguments::name;
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, Output, output, refused};
use crate::signals::Signals;
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup_client::freeze::{self, FreezeRecord, Freezer};
use xsan_backup_client::{Freeze, GuestOptions, adapt_definition, back_up_guest, short_id};
use xsan_env::{os, quote};

/// A thaw can wait for the guest's disks, and so for the daemon, which restarts only after `thaw-abandoned` has ended.
const THAW_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub enum GuestCommand {
    /// Back up all volumes of a guest from one instant, together with its definition.
    ///
    /// The guest's file systems are frozen while the snapshots are created. That requires the QEMU guest agent.
    #[command(after_help = "Example: xsan virt backup web1 --to /mnt/nas/xsan")]
    Backup(BackupArgs),
    /// Restore the disks of a guest to new volumes, and write a definition that uses them.
    #[command(after_help = "Example:
  xsan virt restore web1 --from /mnt/nas/xsan --xml web1.xml
  virsh define web1.xml")]
    Restore(RestoreArgs),
    /// Freeze a guest until standard input closes. Backups of guests run this command.
    #[command(hide = true)]
    HoldFrozen { domain: String, node_dir: Option<PathBuf> },
    /// Thaw the guests that killed backups have left frozen. systemd runs this command when the daemon has stopped.
    #[command(hide = true)]
    ThawAbandoned { node_dir: PathBuf },
}

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The name of the guest (libvirt domain).
    domain: String,
    #[command(flatten)]
    pub(super) to: Destination,
    /// Fail if the running guest cannot be frozen. By default, the backup is then crash-consistent.
    #[arg(long)]
    require_freeze: bool,
    /// Do not freeze the guest.
    #[arg(long, conflicts_with = "require_freeze")]
    no_freeze: bool,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The ID of a guest's backup, or the name of a guest for its newest backup.
    backup: String,
    /// The file to create for the guest's definition.
    #[arg(long, value_name = "FILE")]
    xml: PathBuf,
    /// Append this to the names of the volumes, for example `-restored`. By default, they keep their names.
    #[arg(long, allow_hyphen_values = true)]
    suffix: Option<String>,
    #[command(flatten)]
    pub(super) from: Origin,
}

#[derive(Debug, Args)]
pub struct DefinitionArgs {
    /// The ID of a guest's backup, or the name of a guest for its newest backup.
    backup: String,
    /// The repository: its name, `s3://BUCKET/PREFIX` or a directory.
    #[arg(long = "from", value_name = "PLACE")]
    pub(super) place: PlaceArg,
    #[command(flatten)]
    pub(super) key: KeyArgs,
}

pub(in crate::commands) async fn run_guest(
    client: Result<Client, Failure>,
    command: GuestCommand,
    output: Output,
) -> Result<(), Failure> {
    match command {
        GuestCommand::Backup(mut args) => {
            resolve(client.as_ref().ok(), &mut args.to.place, &mut args.to.key).await?;
            back_up(&client?, args, output).await
        }
        GuestCommand::Restore(mut args) => {
            resolve(client.as_ref().ok(), &mut args.from.place, &mut args.from.key).await?;
            restore(&client?, args, output).await
        }
        GuestCommand::HoldFrozen { domain, node_dir } => {
            let (env, mut signals) = (os::OsRuntime::current(), Signals::new()?);
            match node_dir {
                Some(dir) => freeze::hold_recorded(&env, &domain, &dir, signals.wait()).await,
                None => freeze::hold(&env, &domain, signals.wait()).await,
            }
            Ok(())
        }
        GuestCommand::ThawAbandoned { node_dir } => thaw_abandoned(&node_dir).await,
    }
}

/// It also waits for the holders that are still thawing, because systemd kills them when this command has ended.
async fn thaw_abandoned(node_dir: &Path) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let thaw = |record: FreezeRecord| async move {
        if freeze::try_thaw(&record.domain).await.is_ok() {
            let _ = record.remove();
        }
    };
    let thaw_all = async {
        loop {
            futures::future::join_all(FreezeRecord::abandoned(node_dir).into_iter().map(thaw)).await;
            if FreezeRecord::guests(node_dir).is_empty() {
                break;
            }
            env.sleep(THAW_TIMEOUT / 10).await;
        }
    };
    env.timeout(THAW_TIMEOUT, thaw_all).await;
    let frozen = FreezeRecord::guests(node_dir);
    if frozen.is_empty() {
        return Ok(());
    }
    let text = format!("a backup may have left these guests frozen: {}", frozen.join(", "));
    Err(refused("unavailable", text, "start the daemon, which thaws them"))
}

async fn back_up(client: &Client, args: BackupArgs, output: Output) -> Result<(), Failure> {
    let BackupArgs { domain, to, require_freeze, no_freeze } = args;
    let freeze = match (require_freeze, no_freeze) {
        (true, _) => Freeze::Required,
        (_, true) => Freeze::Never,
        _ => Freeze::IfPossible,
    };
    // A sandboxed command may be unable to write there.
    let node_dir = xsan_virt::disk::node_dir(&client.status().await?).ok();
    let node_dir = node_dir.filter(|dir| tempfile::tempfile_in(dir).is_ok());
    let mut freezer = Freezer::of_this_program(os::OsRuntime::current(), &domain, node_dir);
    let (options, (progress, observer)) = (GuestOptions { domain, freeze, whole: to.whole }, observer());
    let working = async {
        let location = locate(&to.place, &to.key).await?;
        Ok(back_up_guest(client, &location, &options, &mut freezer, &observer).await?)
    };
    let result = unless_interrupted(progress.during(working)).await;
    freezer.thaw().await?;
    let (guest, backups) = result?;
    output::show(output, &GuestInfo::of(&guest), || {
        print(&backups, &to.place);
        let (id, state) = (short_id(guest.id), consistency(&guest));
        output::put(&format!("backup {id} of guest {} ({state}) created at {}", guest.name, to.place));
    });
    Ok(())
}

async fn restore(client: &Client, args: RestoreArgs, output: Output) -> Result<(), Failure> {
    let (store, catalog) = read(&args.from.place, &args.from.key).await?;
    let (guest, status) = (catalog.guest_to_restore(&args.backup)?, client.status().await?);
    if guest.name == args.backup
        && let Some(warning) = catalog.warning_of_newer(&store).await
    {
        output::remark(&warning);
    }
    let (id, mut backups, mut disks) = (short_id(guest.id), Vec::new(), Vec::new());
    for disk in &guest.disks {
        let volume = format!("{}{}", disk.volume, args.suffix.as_deref().unwrap_or_default());
        let volume = name(&volume).map_err(|why| Failure::Usage(format!("volume {volume:?}: {why}"), None))?;
        if status.volume(&volume).is_ok() {
            let next = "delete or rename it, or restore under other names with --suffix=-restored";
            return Err(refused("exists", format!("volume {volume} already exists"), next));
        }
        let Some(backup) = catalog.disk(disk) else {
            let text = format!("backup {id} is incomplete: the backup of disk {} is missing", disk.target);
            let (list, restore) = (store.commands.list(), store.commands.restore("ID"));
            let next = format!("choose another backup from `{list}`, or restore the other disks with `{restore}`");
            return Err(refused("not_found", text, &next));
        };
        if let Some(warning) = catalog.warning(backup).filter(|_| guest.name == args.backup) {
            output::remark(&warning);
        }
        disks.push((disk.target.as_str(), volume.clone()));
        // A volume can be attached twice.
        if !backups.iter().any(|(_, other)| *other == volume) {
            backups.push((backup, volume));
        }
    }
    let file = create_beside(&args.xml)?;
    restore_all(client, &store, &backups, &args.from).await?;
    let written = async {
        let xml = adapt_definition(client, &guest.definition, &disks, &observer().1).await?;
        let written = file.as_file().write_all(xml.as_bytes());
        let written = written.and_then(|()| file.persist_noclobber(&args.xml).map_err(|error| error.error));
        written.map_err(Failure::io(format!("cannot write {}", args.xml.display())))
    };
    written.await.map_err(|error| {
        let definition = store.commands.definition(&id);
        error.and(&format!("the volumes are restored, and `{definition}` prints the stored definition"))
    })?;
    for target in &guest.skipped {
        output::remark(&format!(
            "warning: disk {target} is not in the backup; restore it separately, or remove it from the definition"
        ));
    }
    let volumes: Vec<&str> = backups.iter().map(|(_, volume)| volume.as_str()).collect();
    let text = format!(
        "backup {id} of guest {}, created {}, restored to {}\nto create the guest, or replace its definition: virsh define {}",
        guest.name,
        time_of(guest.made_at),
        volumes.join(", "),
        quote::shell(&args.xml)
    );
    let xml = args.xml.display().to_string();
    output::done(
        output,
        &json!({ "id": guest.id.to_string(), "guest": guest.name, "volumes": volumes, "xml": xml }),
        &text,
    );
    Ok(())
}

/// A temporary file that can become `path`. It is private, because a definition may contain passwords.
fn create_beside(path: &Path) -> Result<tempfile::NamedTempFile, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(refused("exists", format!("{} already exists", path.display()), "specify another file with --xml"));
    }
    let created = std::path::absolute(path).and_then(|path| tempfile::NamedTempFile::new_in(path.with_file_name("")));
    created.map_err(Failure::io(format!("cannot create {}", path.display())))
}

pub(super) async fn definition(args: DefinitionArgs, output: Output) -> Result<(), Failure> {
    let catalog = read(&args.place, &args.key).await?.1;
    let guest = catalog.guest(&args.backup)?;
    let value = json!({ "id": guest.id.to_string(), "guest": guest.name, "xml": guest.definition });
    output::done(output, &value, guest.definition.trim_end());
    Ok(())
}
