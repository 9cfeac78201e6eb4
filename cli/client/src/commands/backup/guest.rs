//! Backups of whole guests: `xsan virt backup`, `xsan virt restore` and `xsan backup definition`.

use super::create::{Destination, print};
use super::list::{GuestInfo, consistency};
use super::observed;
use super::place::Repository;
use super::restore::{Origin, restoring};
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, Output, output, refused};
use crate::signals::Signals;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::FreezeMode;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup_client::freeze::{self, FreezeRecord, Freezer};
use xsan_backup_client::{GuestOptions, GuestRestore, GuestRestoreOptions, back_up_guest, short_id};
use xsan_env::os;

/// A thaw can wait for the guest's disks, and so for the daemon, which restarts only after `thaw-abandoned` has ended.
const THAW_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Subcommand)]
pub enum GuestCommand {
    /// Back up all volumes of a guest from one instant, together with its definition, UEFI variables and TPM state.
    ///
    /// The guest's file systems are frozen while the snapshots are created. That requires the QEMU guest agent.
    #[command(after_help = "Example: xsan virt backup web1 --to /mnt/nas/xsan")]
    Backup(BackupArgs),
    /// Restore a guest of libvirt or Proxmox VE, and define it on this host.
    ///
    /// Its disks become new volumes. No guest, volume or file is replaced, and the guest is not started. After an
    /// interruption, repeat the command.
    #[command(after_help = "Examples:
  xsan virt restore web1 --from /mnt/nas/xsan
  xsan virt restore web1 --from /mnt/nas/xsan --name web1-test
  xsan virt restore 100 --from /mnt/nas/xsan --vmid 105")]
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
    /// The name of a libvirt guest, or the number of a guest of Proxmox VE.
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
    /// Restore a copy with this name, or with this number in Proxmox VE. It gets a new UUID, MAC addresses and volume names.
    #[arg(long, visible_alias = "vmid", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Only write the definition of a libvirt guest to this new file. Its UEFI variables and TPM state are not restored.
    #[arg(long, value_name = "FILE")]
    xml: Option<PathBuf>,
    /// Append this to the names of the volumes, for example `-restored`. By default, only those of a copy change.
    #[arg(long, allow_hyphen_values = true)]
    suffix: Option<String>,
    /// The Proxmox storage for all disks. Default: their former storages.
    #[arg(long)]
    storage: Option<String>,
    #[command(flatten)]
    pub(super) from: Origin,
}

#[derive(Debug, Args)]
#[command(mut_arg("place", |arg| arg.long("from")))]
pub struct DefinitionArgs {
    /// The ID of a guest's backup, or the name of a guest for its newest backup.
    backup: String,
    #[command(flatten)]
    pub(super) repository: Repository,
}

pub(in crate::commands) async fn run_guest(
    client: Result<Client, Failure>,
    command: GuestCommand,
    output: Output,
) -> Result<(), Failure> {
    match command {
        GuestCommand::Backup(args) => back_up(&client?, args, output).await,
        GuestCommand::Restore(args) => restore(&client?, args, output).await,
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
    let BackupArgs { domain, mut to, require_freeze, no_freeze } = args;
    let freeze = match (require_freeze, no_freeze) {
        (true, _) => FreezeMode::Required,
        (_, true) => FreezeMode::Never,
        _ => FreezeMode::IfPossible,
    };
    // A sandboxed command may be unable to write there.
    let node_dir = xsan_virt::disk::node_dir(&client.status().await?).ok();
    let node_dir = node_dir.filter(|dir| tempfile::tempfile_in(dir).is_ok());
    let mut freezer = Freezer::of_this_program(os::OsRuntime::current(), &domain, node_dir);
    let options = GuestOptions { domain, freeze, whole: to.whole, allow_plain: to.allow_plain };
    let working = observed(async |observer| {
        Ok(back_up_guest(client, &to.repository.locate(Some(client)).await?, &options, &mut freezer, observer).await?)
    });
    let result = unless_interrupted(working).await;
    freezer.thaw().await?;
    let ((guest, backups), place) = (result?, to.repository.place()?);
    output::show(output, &GuestInfo::of(&guest), || {
        print(&backups, &place);
        let (id, state) = (short_id(guest.id), consistency(&guest));
        output::put(&format!("backup {id} of guest {} ({state}) created at {place}", guest.name));
    });
    Ok(())
}

async fn restore(client: &Client, args: RestoreArgs, output: Output) -> Result<(), Failure> {
    let RestoreArgs { backup, name, xml, suffix, storage, mut from } = args;
    let (store, catalog) = from.repository.read(Some(client)).await?;
    let guest = catalog.guest_to_restore(&backup)?;
    if guest.name == backup {
        catalog.check_newest(&store, guest.id).await?;
    }
    let options = GuestRestoreOptions {
        name,
        suffix,
        storage,
        is_definition_only: xml.is_some(),
        ..GuestRestoreOptions::default()
    };
    let file = xml.as_deref().map(create_beside).transpose()?.zip(xml.as_deref());
    let restored = restoring(client, &store, &from, async |restores, observer| {
        let (volumes, mut new) = restores.fill_guest((&catalog, guest), &options, observer).await?;
        if let Some(new) = &mut new {
            define(client, new, file).await?;
        }
        Ok((volumes, new))
    });
    let ((volumes, new), name) = (restored.await?, options.name.as_ref().unwrap_or(&guest.name));
    new.iter().flat_map(|new| &new.warnings).for_each(|warning| output::warning!("{warning}"));
    let next = match (new, &xml) {
        (None, _) => format!("guest {name} is defined"),
        (Some(new), Some(path)) => {
            format!("to create the guest, or replace its definition: {}", new.define_command(path))
        }
        (Some(new), None) => format!("guest {} is defined; to start it: {}", new.name, new.start_command()),
    };
    let (id, made, list) = (short_id(guest.id), time_of(guest.made_at), volumes.join(", "));
    let text = format!("backup {id} of guest {}, created {made}, restored to {list}\n{next}", guest.name);
    let xml = xml.as_ref().map(|path| path.display().to_string());
    let value =
        json!({ "id": guest.id.to_string(), "guest": guest.name, "name": name, "volumes": volumes, "xml": xml });
    output::done(output, &value, &text);
    Ok(())
}

/// Defines the guest, or writes its definition to a file, which then gets the path.
async fn define(
    client: &Client,
    new: &mut GuestRestore,
    file: Option<(tempfile::NamedTempFile, &Path)>,
) -> Result<(), Failure> {
    let definition = new.definition(client).await?;
    let Some((file, path)) = file else {
        let defined = new.define(client, &definition).await;
        return defined.map_err(|error| Failure::from(error).and(&after_refusal(new, &definition)));
    };
    let written = file.as_file().write_all(definition.as_bytes());
    let written = written.and_then(|()| file.persist_noclobber(path).map(drop).map_err(|error| error.error));
    written.map_err(Failure::io(format!("cannot write {}", path.display())))
}

/// The advice for a definition that was refused. It saves the definition.
fn after_refusal(new: &GuestRestore, definition: &str) -> String {
    let save = || {
        let mut file = tempfile::Builder::new().prefix("xsan-guest-").tempfile().ok()?;
        file.write_all(definition.as_bytes()).ok()?;
        file.keep().ok()
    };
    match save() {
        Some((_, path)) => {
            format!(
                "correct the cause, or edit the definition and run `{}`; then repeat this command",
                new.define_command(&path)
            )
        }
        None => "correct the cause and repeat this command, or add --xml FILE to correct the definition".to_owned(),
    }
}

/// A temporary file that can become `path`. It is private, because a definition may contain passwords.
fn create_beside(path: &Path) -> Result<tempfile::NamedTempFile, Failure> {
    if path.symlink_metadata().is_ok() {
        return Err(refused("exists", format!("{} already exists", path.display()), "specify another file with --xml"));
    }
    let created = std::path::absolute(path).and_then(|path| tempfile::NamedTempFile::new_in(path.with_file_name("")));
    created.map_err(Failure::io(format!("cannot create {}", path.display())))
}

pub(super) async fn definition(
    client: Option<&Client>,
    mut args: DefinitionArgs,
    output: Output,
) -> Result<(), Failure> {
    let catalog = args.repository.read(client).await?.1;
    let guest = catalog.guest(&args.backup)?;
    let value = json!({ "id": guest.id.to_string(), "guest": guest.name, "xml": guest.definition });
    output::done(output, &value, guest.definition.trim_end());
    Ok(())
}
