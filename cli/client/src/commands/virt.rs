//! `xsan virt …`: volumes as disks of libvirt's guests. The work is done by `xsan_virt`.

use super::arguments::{NewSize, name, new_size};
use super::grant::is_in_use;
use super::output::{self, line};
use super::{Failure, Output, refused};
use crate::signals::Signals;
use clap::{Args, Subcommand};
use serde_json::json;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{Done, VolumeOffer, command};
use xsan_types::format_bytes;
use xsan_virt::check::{self, Finding};
use xsan_virt::disk::{self, SectorSize, target};
use xsan_virt::guests::{self, Attachment, NewDisk};
use xsan_virt::migration::{self, HOOK_PATH};
use xsan_virt::{Scope, resume};

#[derive(Debug, Subcommand)]
pub enum VirtCommand {
    /// Attach a volume to a guest as a disk.
    #[command(after_help = "Example: xsan virt attach web1 data1")]
    Attach {
        #[command(flatten)]
        which: Which,
        /// Target device in the guest's definition, such as vdb. Default: the first free one.
        #[arg(long, value_parser = target)]
        target: Option<String>,
        /// Use vhost-user instead of NBD (see `xsan virt xml --help`). The guest gets the disk at its next start, unless
        /// you pass --live.
        #[arg(long)]
        virtio: bool,
        /// Sector size of an NBD disk. A volume that was partitioned with 4096-byte sectors needs 4096.
        #[arg(long, value_enum, default_value = "auto", value_name = "BYTES")]
        sector_size: SectorSize,
        #[command(flatten)]
        when: When,
    },
    /// Detach a volume from a guest.
    Detach {
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        when: When,
    },
    /// List the guests of all hosts, with their space, load and protection.
    List {
        /// Instead, list the disks of the libvirt guests on this host, and when they are attached.
        #[arg(long)]
        disks: bool,
    },
    #[command(flatten)]
    Guests(super::guests::GuestsCommand),
    /// Restart guests on another host if theirs fails.
    #[command(subcommand)]
    Ha(super::restarts::HaCommand),
    /// Return a stopped guest to a recovery point, in place.
    ///
    /// Its volumes keep their names, policies, grants and schedules. Its present content becomes a new recovery point.
    /// Run it on the guest's host. If it is interrupted, the guest cannot start until you repeat it.
    #[command(after_help = "Examples:
  xsan virt rollback web1 before-upgrade
  xsan virt rollback web1 3f9c2a10 --from /mnt/nas/xsan     # to a backup")]
    Rollback(super::rollback::RollbackArgs),
    /// Grow a volume and notify the running guest of the new size.
    #[command(after_help = "Example: xsan virt resize web1 data1 --size 200GiB")]
    Resize {
        #[command(flatten)]
        which: Which,
        /// The new size, such as 200GiB, or an increase, such as +10G.
        #[arg(long, value_parser = new_size, allow_hyphen_values = true)]
        size: NewSize,
    },
    /// Print the libvirt `<disk>` element for a volume.
    ///
    /// The element uses this host's socket. For a restricted volume, it follows the grants, and uses the volume's own
    /// socket, its service address or TLS. So that `virsh attach-device` can hot-plug it, the first guest of this host that
    /// asks within ten minutes gets the volume, unless it is in use and not shared.
    #[command(after_help = "Run `virsh edit GUEST` and paste the output under <devices>.")]
    Xml {
        /// The volume.
        #[arg(value_parser = name)]
        volume: String,
        /// Target device in the guest's definition.
        #[arg(long, default_value = "vda", value_parser = target)]
        target: String,
        /// Use vhost-user instead of NBD. It is faster, but libvirt cannot back up, snapshot or migrate the disk.
        /// The guest needs shared memory: `<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>`.
        #[arg(long)]
        virtio: bool,
        /// Sector size of an NBD disk. A volume that was partitioned with 4096-byte sectors needs 4096.
        #[arg(long, value_enum, default_value = "auto", value_name = "BYTES")]
        sector_size: SectorSize,
        /// Serve the disk in this I/O thread of QEMU instead of its main loop. For thread 1, the guest needs `<iothreads>1</iothreads>`.
        #[arg(long, value_name = "ID", conflicts_with = "virtio", value_parser = clap::value_parser!(u32).range(1..))]
        iothread: Option<u32>,
    },
    #[command(flatten)]
    Backup(super::backup::GuestCommand),
    /// Check that libvirt and QEMU on this host can use volumes.
    Check,
    /// Resume guests that were paused because a volume was unavailable.
    ///
    /// With libvirt older than 9.2, guests pause whenever this host's daemon restarts.
    Resume {
        /// Keep running, and resume guests whenever they are paused. While the daemon is absent, also tell the other hosts
        /// that this one is alive, so that they do not restart its guests.
        #[arg(long, short)]
        follow: bool,
    },
    /// Install the libvirt hook that prepares live migrations to this host.
    ///
    /// The Debian package already contains it. Restart libvirt afterwards.
    InstallHook,
    /// Let a guest that migrates to this host open its volumes here.
    ///
    /// Reads the guest's definition from standard input. The libvirt hook runs this command.
    PrepareMigration,
    /// End the permission that `prepare-migration` has given.
    ///
    /// Reads the guest's definition from standard input. The libvirt hook runs this command when the guest has stopped on this host.
    EndMigration,
}

#[derive(Debug, Args)]
pub struct Which {
    /// The name of the guest (libvirt domain).
    domain: String,
    /// The volume.
    #[arg(value_parser = name)]
    volume: String,
}

/// Without either flag, both are changed.
#[derive(Clone, Copy, Debug, Args)]
pub struct When {
    /// Change only the running guest.
    #[arg(long)]
    live: bool,
    /// Change only the persistent definition, which applies at the next start.
    #[arg(long)]
    config: bool,
}

impl From<When> for Scope {
    fn from(When { live, config }: When) -> Self {
        Self { live, config }
    }
}

/// Some commands need no daemon, so `client` may be an error.
pub async fn run(client: Result<Client, Failure>, command: VirtCommand, output: Output) -> Result<(), Failure> {
    match command {
        VirtCommand::Attach { which: Which { domain, volume }, target, virtio, sector_size, when } => {
            let new = NewDisk { target, virtio };
            let (client, offer) = (&client?, &VolumeOffer { guest: Some(domain.clone()) });
            // Only a confined QEMU needs the offer, so a caller that may not make one can still succeed.
            let is_offered = client.offer_volume(&volume, offer).await.is_ok();
            let disk = guests::attach(client, &domain, &volume, new, sector_size, when.into()).await;
            if is_offered {
                // Otherwise it expires.
                drop(client.withdraw_offer(&volume, offer).await);
            }
            let disk = disk?;
            let since = if disk.live { "" } else { " from its next start" };
            let text = format!("volume {volume} is attached as disk {} of guest {domain}{since}", disk.target);
            output::done(output, &disk, &text);
            match disk.iothread {
                Some(thread) => output::remark(&format!("I/O thread {thread} of QEMU serves it")),
                None if virtio => {}
                None => output::remark("QEMU's main loop serves it; a guest defined with <iothreads> is faster"),
            }
            if virtio && disk.live {
                output::remark(
                    "libvirt may not reconnect a hot-plugged virtio disk (9.0 does not), which then hangs after a restart of \
                     the daemon; shut the guest down and start it again before that",
                );
            }
        }
        VirtCommand::Detach { which: Which { domain, volume }, when } => {
            guests::detach(client.ok().as_ref(), &domain, &volume, when.into()).await?;
            output::done(output, &Done {}, &format!("volume {volume} detached from guest {domain}"));
        }
        VirtCommand::Guests(command) => super::guests::run(&client?, command, output).await?,
        VirtCommand::Ha(command) => super::restarts::run(&client?, command, output).await?,
        VirtCommand::Rollback(args) => super::rollback::run(&client?, args, output).await?,
        VirtCommand::List { disks: false } => super::guests::list(&client?, output).await?,
        VirtCommand::List { disks: true } => {
            let found = guests::list(&client?).await?;
            output::show(output, &found, || list(&found));
        }
        VirtCommand::Resize { which: Which { domain, volume }, size } => {
            let client = &client?;
            let size = super::volume::resolve_size(client, &volume, size).await?;
            guests::resize(client, &domain, &volume, size).await?;
            let text = format!("volume {volume} of guest {domain} resized to {}", format_bytes(size));
            output::done(output, &json!({ "size": size }), &text);
        }
        VirtCommand::Xml { volume, target, virtio, sector_size, iothread } => {
            sector_size.check(virtio)?;
            let client = &client?;
            let xml = sector_size.apply(&disk::element(client, &volume, &target, virtio).await?);
            // For `virsh attach-device`. Any guest can take this offer, so it must not be the disk of another one.
            if client.volume(&volume).await.is_ok_and(|found| found.shared || !is_in_use(&found)) {
                drop(client.offer_volume(&volume, &VolumeOffer::default()).await);
            }
            let xml = disk::on_io_thread(xml, iothread);
            output::done(output, &json!({ "xml": xml }), xml.trim_end());
        }
        VirtCommand::Backup(command) => super::backup::run_guest(client, command, output).await?,
        VirtCommand::Check => {
            let found = check::all(&client?).await?;
            output::show(output, &found, || found.iter().for_each(print_finding));
            if found.iter().any(Finding::is_blocking) {
                return Err(Failure::Unhealthy);
            }
        }
        VirtCommand::Resume { follow } => resume(client?, follow, output).await?,
        VirtCommand::InstallHook => {
            migration::install_hook()?;
            let text = format!("{HOOK_PATH} installed; restart libvirtd (or virtqemud) to activate it");
            output::done(output, &json!({ "path": HOOK_PATH }), &text);
        }
        VirtCommand::PrepareMigration => {
            let volumes = migration::prepare(&definition_from_stdin()?).await?;
            let text = format!("{} prepared for the migration", counted(volumes.len(), "volume"));
            output::done(output, &json!({ "volumes": volumes }), &text);
        }
        VirtCommand::EndMigration => {
            let volumes = migration::end(&definition_from_stdin()?).await?;
            let text = format!("{} no longer expected to migrate here", counted(volumes.len(), "volume"));
            output::done(output, &json!({ "volumes": volumes }), &text);
        }
    }
    Ok(())
}

fn definition_from_stdin() -> Result<String, Failure> {
    let unreadable = |error| refused("invalid", format!("cannot read the guest's definition: {error}"), "");
    std::io::read_to_string(std::io::stdin()).map_err(unreadable)
}

async fn resume(client: Client, follow: bool, output: Output) -> Result<(), Failure> {
    let print = |domain: &String| match output {
        // One document a line, because the stream has no end.
        Output::Json => output::put(&json!({ "domain": domain }).to_string()),
        Output::Text => line!("guest {domain} was paused by an I/O error and has been resumed"),
    };
    if !follow {
        return Ok(resume::once(&client, print).await?);
    }
    // Long waits are expected here, so they are not reported.
    let (client, mut signals) = (client.on_slow_response(|| {}), Signals::new()?);
    let report = |error| _ = Failure::from(error).report(output);
    tokio::select! {
        biased;
        () = signals.wait() => Ok(()),
        never = resume::follow(&client, print, report) => never,
    }
}

fn print_finding(found: &Finding) {
    let state = if found.is_ready { "ok" } else { "missing" };
    line!("{state:<8} {}: {}", found.of, found.message);
    if let Some(next) = &found.next_step {
        line!("         {next}");
    }
}

fn list(found: &[Attachment]) {
    let when = |one: &Attachment| match (one.now, one.config) {
        _ if one.missing => "no such volume",
        (true, true) => "yes",
        (true, false) => "until it stops",
        (false, _) => "when it starts",
    };
    let row = |one: &Attachment| {
        let Attachment { domain, target, volume, state, .. } = one;
        let protocol = if one.virtio { "virtio" } else { "NBD" };
        [domain.as_str(), state, target, volume, when(one), protocol].map(str::to_owned).to_vec()
    };
    output::table(&["guest", "state", "disk", "volume", "attached", "protocol"], &[], found.iter().map(row).collect());
    for Attachment { domain, volume, target, .. } in found.iter().filter(|one| one.by_id && !one.missing) {
        output::remark(&format!(
            "disk {target} of guest {domain} selects volume {volume} by its ID, and keeps it after a rename; to select it by \
             name, replace the disk with the output of `{}`",
            command!("virt xml {} --virtio --target {}", volume, target)
        ));
    }
    for Attachment { domain, volume, .. } in found.iter().filter(|one| one.missing) {
        let detach = command!("virt detach {} {}", domain, volume).to_string();
        let next = format!("check `xsan volume trash` and `xsan volume list`, or run `{detach}`");
        output::remark(&format!("guest {domain} needs volume {volume}, which was deleted or renamed: {next}"));
    }
}
