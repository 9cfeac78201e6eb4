//! `xsan virt …`: volumes as disks of libvirt's guests.

mod check;
mod disk;
mod resume;
mod virsh;

use self::disk::{free_target, target};
use self::virsh::Disk;
use super::arguments::{NewSize, name, new_size};
use super::{Failure, Output, fetch, output, refused};
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Serialize;
use std::time::Duration;
use xsan_env::{os, quote};
use xsan_host::admin::api::{ChangeVolume, ClusterStatus, Done, VolumeInfo};
use xsan_host::admin::client::{Client, ClientError};
use xsan_types::format_bytes;

/// How long a guest has to let a disk go, and to see its new size.
const GUEST_ANSWERS_WITHIN: Duration = Duration::from_secs(20);
const LOOK_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum VirtCommand {
    /// Attach a volume to a guest as a disk.
    #[command(after_help = "Example: xsan virt attach web1 data1")]
    Attach {
        #[command(flatten)]
        which: Which,
        /// Target device in the guest's definition, such as vdb. Default: the first free one.
        #[arg(long, value_parser = target)]
        target: Option<String>,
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
    /// List the guests on this host and their volumes.
    List,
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
    /// The element uses the volume's service address if it has one, otherwise this host's socket.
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
    },
    /// Check that libvirt and QEMU on this host can use volumes.
    Check,
    /// Resume guests that were paused because a volume was unavailable.
    ///
    /// With libvirt older than 9.2, guests pause whenever this host's daemon restarts.
    Resume {
        /// Keep running, and resume guests whenever they are paused.
        #[arg(long, short)]
        follow: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Which {
    /// The name of the guest (libvirt domain).
    domain: String,
    /// The volume.
    #[arg(value_parser = name)]
    volume: String,
}

/// Both if neither is said.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct When {
    /// Change only the running guest.
    #[arg(long)]
    live: bool,
    /// Change only the persistent definition, which applies at the next start.
    #[arg(long)]
    config: bool,
}

impl When {
    fn words(self) -> &'static [&'static str] {
        match (self.live, self.config) {
            (true, true) => &["--live", "--config"],
            (true, false) => &["--live"],
            (false, true) => &["--config"],
            (false, false) => &["--persistent"],
        }
    }

    fn is_now(self) -> bool {
        self.live || !self.config
    }
}

/// An element of a guest's definition.
#[derive(Serialize)]
struct Element {
    xml: String,
}

/// A volume that is a guest's disk.
#[derive(Serialize)]
struct Attachment {
    domain: String,
    volume: String,
    target: String,
    /// The guest has it now; else from its next start on.
    now: bool,
    /// The guest has it after its next start.
    config: bool,
    /// What the guest does, as libvirt says it.
    state: String,
    /// No volume has that name: it was deleted or renamed.
    missing: bool,
    /// The volume that has the name now is not the one that was attached.
    replaced: bool,
}

/// A volume that has another size.
#[derive(Serialize)]
struct Resized {
    size: u64,
}

pub(super) async fn run(client: &Client, command: VirtCommand, output: Output) -> Result<(), Failure> {
    match command {
        VirtCommand::Attach { which, target, when } => attach(client, &which, target, when, output).await,
        VirtCommand::Detach { which, when } => detach(&which, when, output).await,
        VirtCommand::List => {
            let found = with_missing(&fetch(client).await?.volumes).await?;
            match output {
                Output::Json => output::json(&found),
                Output::Text => list(&found),
            }
            Ok(())
        }
        VirtCommand::Resize { which, size } => resize(client, &which, size, output).await,
        VirtCommand::Xml { volume, target, virtio } => {
            let status = fetch(client).await?;
            let volume = find(&status, &volume)?;
            let xml = match virtio {
                true => disk::virtio(&status, volume, &target).await?,
                false => disk::element(&status, volume, &target)?,
            };
            match output {
                Output::Json => output::json(&Element { xml }),
                Output::Text => output::write(xml.as_bytes()),
            }
            Ok(())
        }
        VirtCommand::Check => {
            let found = check::all(&fetch(client).await?).await;
            match output {
                Output::Json => output::json(&found),
                Output::Text => found.iter().for_each(check::print),
            }
            if found.iter().all(|one| one.is_ready) { Ok(()) } else { Err(Failure::Unhealthy) }
        }
        VirtCommand::Resume { follow: false } => resume::once(client, output).await,
        VirtCommand::Resume { follow: true } => resume::follow(client, output).await,
    }
}

fn find<'a>(status: &'a ClusterStatus, volume: &str) -> Result<&'a VolumeInfo, Failure> {
    let found = status.volumes.iter().find(|one| one.name == volume);
    found.ok_or_else(|| xsan_host::ClusterError::NoVolume(volume.to_owned()).into())
}

async fn attach(
    client: &Client,
    which: &Which,
    target: Option<String>,
    when: When,
    output: Output,
) -> Result<(), Failure> {
    let (status, domain) = (fetch(client).await?, which.domain.as_str());
    let volume = find(&status, &which.volume)?;
    let (now, later) = virsh::disks(domain).await?;
    let others = attachments(std::slice::from_ref(volume)).await?;
    if let Some(other) = others.first().filter(|other| !volume.shared || other.domain == domain) {
        let text =
            format!("volume {} is already attached as disk {} of guest {}", other.volume, other.target, other.domain);
        let (guest, name) = (quote::shell(&other.domain), &volume.name);
        let next = format!(
            "detach it with `xsan virt detach {guest} {name}`, or allow sharing with `xsan volume set-shared {name}`"
        );
        return Err(refused("exists", text, &next));
    }
    let taken = now.iter().chain(&later).map(|disk| disk.target.as_str());
    let target = target.or_else(|| free_target(taken));
    let target = target.ok_or_else(|| Failure::Usage("the guest has too many disks".into(), None))?;
    let xml = disk::element(&status, volume, &target)?;
    let words = ["attach-device", "--domain", domain, "--file", "/dev/stdin"];
    virsh::tell(&[&words, when.words()].concat(), &xml).await.map_err(|error| used_elsewhere(error, volume))?;
    let since = if when.is_now() && virsh::is_active(domain).await? { "" } else { " from its next start" };
    let told = format!("volume {} is attached as disk {target} of guest {domain}{since}", volume.name);
    output::done(output, &Element { xml }, &told);
    Ok(())
}

/// QEMU says only that it does not get a volume.
fn used_elsewhere(error: Failure, volume: &VolumeInfo) -> Failure {
    match &error {
        Failure::Client(ClientError::Refused(told)) if told.message.contains("Requested export not available") => {
            let text = format!("volume {} is currently unavailable on this host: {}", volume.name, told.message);
            refused("unavailable", text, "`xsan volume list` shows which node serves it and how many clients it has")
        }
        _ => error,
    }
}

async fn detach(which: &Which, when: When, output: Output) -> Result<(), Failure> {
    let Which { domain, volume } = which;
    let (now, later) = virsh::disks(domain).await?;
    let is_active = virsh::is_active(domain).await?;
    let of_it = |disks: &[Disk]| disks.iter().find(|disk| disk.is_of(volume)).map(|disk| disk.target.clone());
    let live = of_it(&now).filter(|_| is_active && when.is_now());
    let config = of_it(&later).filter(|_| when.config || !when.live);
    if live.is_none() && config.is_none() {
        let text = format!("volume {volume} is not attached to guest {domain}");
        return Err(refused("not_found", text, "`xsan virt list` shows the attached volumes"));
    }
    let detach = async |target: &str, when: &str| {
        virsh::ask(&["detach-disk", "--domain", domain, "--target", target, when]).await.map(drop)
    };
    if let Some(target) = live {
        if virsh::is_paused_by_error(domain).await? || virsh::state(domain).await?.starts_with("paused") {
            let text = format!("guest {domain} is paused and cannot release volume {volume}");
            return Err(refused(
                "unavailable",
                text,
                &format!("run `virsh resume {}` and retry", quote::shell(domain)),
            ));
        }
        detach(&target, "--live").await?;
        wait_until_let_go(domain, volume).await?;
    }
    // Last: a guest that keeps it has it after its next start, too. One without a definition has none to change.
    let is_left = config.is_some() && of_it(&virsh::disks(domain).await?.1).is_some();
    if let Some(target) = config.filter(|_| is_left) {
        detach(&target, "--config").await?;
    }
    output::done(output, &Done {}, &format!("volume {volume} detached from guest {domain}"));
    Ok(())
}

/// The guest's system has to agree.
async fn wait_until_let_go(domain: &str, volume: &str) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let until = env.now().after(GUEST_ANSWERS_WITHIN);
    while virsh::disks(domain).await?.0.iter().any(|disk| disk.is_of(volume)) {
        if env.now() > until {
            let text = format!("guest {domain} has not released volume {volume} yet; it may still do so");
            return Err(refused("unavailable", text, "unmount it in the guest and retry"));
        }
        env.sleep(LOOK_EVERY).await;
    }
    Ok(())
}

/// Which guests have which of these volumes.
async fn attachments(volumes: &[VolumeInfo]) -> Result<Vec<Attachment>, Failure> {
    Ok(network_disks(volumes).await?.into_iter().filter(|one| !one.missing).collect())
}

/// The same, and disks whose volume is gone: their guests cannot start.
async fn with_missing(volumes: &[VolumeInfo]) -> Result<Vec<Attachment>, Failure> {
    let mut found = Vec::new();
    for mut one in network_disks(volumes).await? {
        let made_for = virsh::own_targets(&one.domain, one.now).await.ok().and_then(|mut own| own.remove(&one.target));
        let named = volumes.iter().find(|volume| volume.name == one.volume);
        one.replaced = named.zip(made_for).is_some_and(|(volume, id)| volume.id != id);
        // Guests may have network disks of other storage, too.
        if !one.missing || made_for.is_some() {
            found.push(one);
        }
    }
    Ok(found)
}

/// Those of all guests. One that is none of these volumes is `missing`.
async fn network_disks(volumes: &[VolumeInfo]) -> Result<Vec<Attachment>, Failure> {
    let mut found = Vec::new();
    for domain in virsh::domains().await? {
        // One that was removed meanwhile has none.
        let Ok((now, later)) = virsh::disks(&domain).await else { continue };
        let state = virsh::state(&domain).await.unwrap_or_default();
        let is_active = !state.starts_with("shut");
        let all = now.iter().chain(later.iter().filter(|disk| !now.contains(disk)));
        found.extend(all.filter(|disk| disk.is_remote).map(|disk| Attachment {
            domain: domain.clone(),
            volume: disk.source.clone(),
            target: disk.target.clone(),
            now: is_active && now.contains(disk),
            config: later.contains(disk),
            state: state.clone(),
            missing: !volumes.iter().any(|volume| disk.is_of(&volume.name)),
            replaced: false,
        }));
    }
    Ok(found)
}

fn list(found: &[Attachment]) {
    let when = |one: &Attachment| match (one.now, one.config) {
        _ if one.missing => "no such volume",
        _ if one.replaced => "name reused by another volume",
        (true, true) => "yes",
        (true, false) => "until it stops",
        (false, _) => "when it starts",
    };
    let row = |one: &Attachment| {
        let Attachment { domain, target, volume, state, .. } = one;
        vec![domain.clone(), state.clone(), target.clone(), volume.clone(), when(one).to_owned()]
    };
    output::table(&["guest", "state", "disk", "volume", "attached"], &[], found.iter().map(row).collect());
    for Attachment { domain, volume, .. } in found.iter().filter(|one| one.missing) {
        let detach = format!("xsan virt detach {} {}", quote::shell(domain), quote::shell(volume));
        let next = format!("check `xsan volume trash` and `xsan volume list`, or run `{detach}`");
        output::remark(&format!("guest {domain} needs volume {volume}, which was deleted or renamed: {next}"));
    }
}

async fn resize(client: &Client, which: &Which, size: NewSize, output: Output) -> Result<(), Failure> {
    let Which { domain, volume } = which;
    let (now, _) = virsh::disks(domain).await?;
    let Some(disk) = now.iter().find(|disk| disk.is_of(volume)) else {
        let text = format!("volume {volume} is not attached to guest {domain}");
        return Err(refused("not_found", text, "use `xsan volume resize` for a volume that is not attached"));
    };
    let size = super::volume::resolve_size(client, volume, size).await?;
    let path = format!("/v1/volumes/{volume}");
    let request = ChangeVolume { size: Some(size), shrink: false, name: None };
    let _: Done = client.call(Method::PATCH, &path, &request).await?;
    if virsh::is_active(domain).await? && tell_size(domain, disk, size).await.is_err() {
        // QEMU learns a size when it connects.
        let _: Done = client.call(Method::POST, &format!("{path}/reconnect"), &Done {}).await?;
        show_size(domain, disk, size).await?;
    }
    output::done(
        output,
        &Resized { size },
        &format!("volume {volume} of guest {domain} resized to {}", format_bytes(size)),
    );
    Ok(())
}

/// Tells a guest of the size that QEMU knows.
async fn tell_size(domain: &str, disk: &Disk, size: u64) -> Result<(), Failure> {
    let bytes = format!("{size}B");
    virsh::ask(&["blockresize", "--domain", domain, "--path", &disk.target, "--size", &bytes]).await.map(drop)
}

/// Has a running guest see the size of its disk.
async fn show_size(domain: &str, disk: &Disk, size: u64) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let until = env.now().after(GUEST_ANSWERS_WITHIN);
    while let Err(error) = tell_size(domain, disk, size).await {
        if env.now() > until {
            return Err(error);
        }
        // A guest that does nothing does not connect again.
        have_read(domain, &disk.source).await;
        env.sleep(LOOK_EVERY).await;
    }
    // Without `<reconnect>` a request in between has paused it.
    resume::go_on(domain).await
}

/// Has QEMU read the first sector of a volume itself. What comes of it is seen by the next attempt.
async fn have_read(domain: &str, volume: &str) {
    let monitor = ["qemu-monitor-command", "--domain", domain];
    let query = [&monitor[..], &["--cmd", r#"{"execute":"query-named-block-nodes"}"#]].concat();
    let told = virsh::ask(&query).await.unwrap_or_default();
    let told: serde_json::Value = serde_json::from_str(&told).unwrap_or_default();
    let is_it = |node: &&serde_json::Value| {
        let file = node["file"].as_str().unwrap_or_default();
        let path = file.split('?').next().unwrap_or_default();
        node["drv"] == "nbd" && path.rsplit('/').next() == Some(volume)
    };
    let nodes = told["return"].as_array().into_iter().flatten().filter(is_it);
    for node in nodes.filter_map(|node| node["node-name"].as_str()) {
        let read = format!("qemu-io {node} \"read 0 512\"");
        let _ = virsh::ask(&[&monitor[..], &["--hmp", "--cmd", &read]].concat()).await;
    }
}
