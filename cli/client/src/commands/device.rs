//! `xsan device …`.

use super::arguments::absolute;
use super::consent::confirm;
use super::moves::redundancy_caveat;
use super::{Failure, Output, classes, consent, moves, output, warnings};
use crate::output::{Column, number, text};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use xsan_api::client::{Client, ClientError};
use xsan_api::{
    AddDevice, AddedDevice, ApiError, DeviceInfo, DiskHealth, HealthCode, LossQuery, NodeStatus, RemoveDevice,
    RemoveDeviceQuery, RemovedDevice, SetDeviceClass, command, latency_in_words,
};
use xsan_env::os;

/// After so many attempts to remove a device, the command says that it is waiting: there is no move whose progress it could show.
const SILENT_ATTEMPTS: u64 = 40;

#[derive(Debug, Subcommand)]
pub enum DeviceCommand {
    /// List the devices of all nodes.
    List,
    /// Show the latency and the SMART state of all disks.
    ///
    /// The latencies are means of the last minute. `xsan health` reports the disks that need attention.
    Health,
    /// List this host's disks, and show which are usable.
    ///
    /// The command needs no daemon, and writes nothing to the disks. For each disk that cannot become a new device, it
    /// prints the reason.
    Scan(ScanArgs),
    /// Add a disk on this host to the cluster.
    ///
    /// The cluster rebalances data onto a blank disk automatically. A disk that already belongs to this cluster keeps
    /// its data, even if it comes from another host.
    Add {
        /// Block device or file on this host.
        path: PathBuf,
        /// Accept an older copy of a missing device. Volumes that have a journal on it become suspect.
        #[arg(long)]
        accept_data_loss: bool,
        /// Class of a blank disk: nvme, ssd, hdd or any other name. Default: detected.
        #[arg(long)]
        class: Option<String>,
        /// The node that has the disk, if it is not this host. The path must then be absolute.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// Change the class of devices.
    ///
    /// Pools with a class then move their data off or onto these devices. The command shows that plan first.
    SetClass {
        /// nvme, ssd, hdd or any other name.
        class: String,
        /// Device IDs, or unique prefixes of them (see `xsan device list`).
        #[arg(required = true, value_name = "DEVICE")]
        devices: Vec<String>,
        /// Move data without asking for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Evacuate a device and remove it from the cluster.
    ///
    /// Shows progress. If the command is interrupted, the data keeps moving; run it again to finish. A missing device
    /// is given up: it is marked lost, and its data is rebuilt from the other devices. With --accept-data-loss, so is a
    /// device that has failed or whose host is down. That takes effect at once, and needs no spare disk.
    Remove {
        /// Device ID, or a unique prefix of it (see `xsan device list`).
        device: String,
        #[command(flatten)]
        consent: Consent,
        /// Give up the device although it works, without moving its data first.
        #[arg(long, conflicts_with = "copy_first")]
        force: bool,
        /// Return without waiting for the data to move. Run the command again later to finish.
        #[arg(long)]
        no_wait: bool,
    },
    /// Replace a device with a new disk on this host.
    ///
    /// Adds the new disk and removes the old device in one step, so that the data moves only once. If any pool has a class, the
    /// new disk gets the class of the old one.
    Replace {
        /// ID of the device to replace, or a unique prefix of it (see `xsan device list`).
        device: String,
        /// Blank block device or file on this host.
        path: PathBuf,
        #[command(flatten)]
        consent: Consent,
        /// Return without waiting for the data to move. Finish later with `xsan device remove`.
        #[arg(long)]
        no_wait: bool,
        /// The node that has the disk, if it is not this host. The path must then be absolute.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Consent {
    /// Mark a missing device as lost without asking for confirmation.
    #[arg(long)]
    yes: bool,
    /// Give up a device that is offline or has failed, even if that loses data. `--yes` alone does not allow this.
    #[arg(long)]
    accept_data_loss: bool,
    /// Copy what can still be read from a failed device, instead of giving it up at once.
    #[arg(long)]
    copy_first: bool,
}

#[derive(Debug, Args)]
pub struct ScanArgs {
    /// The node's directory, which identifies this host's cluster. Default: the directory of the admin socket, or
    /// /var/lib/xsan.
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

pub async fn run(client: &Client, command: DeviceCommand, output: Output) -> Result<(), Failure> {
    if !matches!(command, DeviceCommand::List | DeviceCommand::Health) {
        warnings::warn_of(client, HealthCode::JOB_PAUSED, "moves").await;
    }
    match command {
        DeviceCommand::Scan(_) => unreachable!("done without a client"),
        DeviceCommand::List => list(client, output).await?,
        DeviceCommand::Health => output::list(output, &client.overview().await?.disks, "no devices", HEALTH),
        DeviceCommand::SetClass { class, devices, yes } => {
            let request = |dry_run| SetDeviceClass { devices: devices.clone(), class: class.clone(), dry_run };
            let plan = classes::change(|dry_run| client.set_device_class(&request(dry_run)), yes).await?;
            let devices = xsan_api::text::counted(devices.len(), "device");
            output::done(output, &plan, &format!("the class of {devices} is {class}{}", classes::progress_note(&plan)));
        }
        DeviceCommand::Add { path, accept_data_loss, class, node } => {
            let added = add(client, AddDevice { node, path, replaces: None, class, accept_data_loss }).await?;
            let found = find(client, &added.device).await.ok();
            let is_witness = found.as_ref().is_some_and(|(node, _)| node.witness);
            let class = found
                .and_then(|(_, device)| device.class)
                .map_or("its class".to_owned(), |class| format!("class {class}"));
            let text = match uses_classes(client).await {
                _ if is_witness => format!("device {} added to the witness", added.device),
                true => format!(
                    "device {} added; the pools that can use {class} are rebalancing data onto it (see `xsan device list`)",
                    added.device
                ),
                false => format!("device {} added; the cluster is rebalancing data onto it", added.device),
            };
            output::done(output, &added, &text);
        }
        DeviceCommand::Remove { device, consent, force, no_wait } => {
            let (node, found) = find(client, &device).await?;
            let request = removal_request(client, &node, &found, consent, force, true).await?;
            let outcome = remove(client, &found.id, request, consent.copy_first, no_wait).await?;
            let text = match outcome {
                RemovedDevice::Removed => {
                    let rest = redundancy_caveat(&client.status().await?);
                    format!("device {device} removed; its disk can be taken out{rest}")
                }
                RemovedDevice::Leaving if find(client, &device).await?.1.given_up => {
                    format!(
                        "device {device} is given up, and its data is being rebuilt; run this command again later to finish"
                    )
                }
                RemovedDevice::Leaving => {
                    format!("device {device} is being evacuated; run this command again later to finish")
                }
            };
            output::done(output, &outcome, &text);
        }
        DeviceCommand::Replace { node, device, path, consent, no_wait } => {
            let (old_node, found) = find(client, &device).await?;
            let (request, old) = (removal_request(client, &old_node, &found, consent, false, false).await?, found.id);
            // In this request the flag would also accept an older copy, so consent for a failed disk goes with its removal.
            let replaces = (!(found.failed && request.accept_data_loss)).then(|| old.clone());
            let class = if replaces.is_none() && uses_classes(client).await { found.class } else { None };
            let added = add(client, AddDevice { node, path, replaces, class, accept_data_loss: false }).await?;
            let outcome = remove(client, &old, request, consent.copy_first, no_wait).await?;
            let text = match outcome {
                RemovedDevice::Removed => {
                    let (node, _) = find(client, &added.device).await?;
                    let rest = redundancy_caveat(&client.status().await?);
                    format!(
                        "device {} on {} has replaced device {old} on {}{rest}",
                        added.device, node.name, old_node.name
                    )
                }
                RemovedDevice::Leaving => {
                    format!(
                        "device {old} is being evacuated; run `{}` later to finish",
                        command!("device remove {}", old)
                    )
                }
            };
            output::done(output, &added, &text);
        }
    }
    Ok(())
}

async fn uses_classes(client: &Client) -> bool {
    client.status().await.is_ok_and(|status| status.pools.iter().any(|pool| pool.class.is_some()))
}

async fn add(client: &Client, request: AddDevice) -> Result<AddedDevice, Failure> {
    let path = if request.node.is_some() { request.path } else { absolute(&request.path)? };
    Ok(client.add_device(&AddDevice { path, ..request }).await?)
}

/// The request that removes a device. If that discards its contents, the operator is asked first. `query` is for the
/// list of losses.
async fn removal_request(
    client: &Client,
    node: &NodeStatus,
    device: &DeviceInfo,
    consent: Consent,
    force: bool,
    for_removal: bool,
) -> Result<RemoveDevice, Failure> {
    let (id, mut accept_data_loss) = (&device.id, consent.accept_data_loss);
    if !device.given_up && (device.missing || device.failed || node.state == "down" || force) {
        let accepted =
            consent::to_loss(client.device_data_loss(id).query(&LossQuery { for_removal }), accept_data_loss).await;
        let may_copy = device.failed && !consent.copy_first && !force;
        let lacks_consent = |error: ApiError| error.code == xsan_api::ErrorCode::WouldLoseData.name();
        accept_data_loss =
            accepted.map_err(|failure| match may_copy && failure.error().is_some_and(lacks_consent) {
                true => failure.and("if the disk can still be read, use --accept-data-loss with --copy-first"),
                false => failure,
            })?;
        if force && !accept_data_loss {
            return Err(Failure::usage(
                format!("no volume would lose data without device {id} now, but --force requires --accept-data-loss"),
                "add --accept-data-loss to give up the device, or omit --force",
            ));
        }
        if device.missing && !accept_data_loss {
            confirm(
                consent.yes,
                &format!("Device {id} is missing. Mark it as lost? The cluster will not accept it again."),
            )?;
        }
    }
    Ok(RemoveDevice { lost: device.missing || force, accept_data_loss })
}

async fn remove(
    client: &Client,
    device: &str,
    request: RemoveDevice,
    copy_first: bool,
    no_wait: bool,
) -> Result<RemovedDevice, Failure> {
    let send = || client.remove_device(device, &request).query(&RemoveDeviceQuery { copy_first });
    let mut attempts = 0;
    loop {
        let outcome: RemovedDevice = match send().await {
            // The end of a move has volumes checked again, and the daemon refuses until that is done.
            Err(ClientError::Refused(_)) if request.lost && !request.accept_data_loss => {
                consent::loss_of(client.device_data_loss(device)).await?;
                send().await?
            }
            outcome => outcome?,
        };
        if outcome == RemovedDevice::Removed || no_wait {
            return Ok(outcome);
        }
        attempts += 1;
        if attempts == SILENT_ATTEMPTS {
            output::remark(&format!("device {device} is still in use; `xsan health` shows what the cluster waits for"));
        }
        os::OsRuntime::current().sleep(moves::POLL_EVERY).await;
        moves::wait_for_evacuation(client, |_, info| info.id == device).await?;
    }
}

/// Finds a device by a prefix of its ID. Also returns its node.
async fn find(client: &Client, prefix: &str) -> Result<(NodeStatus, DeviceInfo), Failure> {
    let status = client.status().await?;
    let found: Vec<_> = status.devices().filter(|(_, device)| device.id.starts_with(prefix)).collect();
    match found[..] {
        [(node, device)] => Ok((node.clone(), device.clone())),
        [] => Err(ApiError::not_found("device", prefix).into()),
        _ => Err(Failure::usage(
            format!("more than one device ID starts with {prefix:?}"),
            "use a longer prefix; `xsan device list` shows the IDs",
        )),
    }
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    #[derive(serde::Serialize)]
    struct Listed<'a> {
        node: &'a str,
        #[serde(flatten)]
        device: &'a DeviceInfo,
    }
    let status = client.status().await?;
    let listed: Vec<_> = status.devices().map(|(node, device)| Listed { node: &node.name, device }).collect();
    output::show(output, &listed, || output::devices(&status));
    Ok(())
}

const HEALTH: &[Column<DiskHealth>] = &[
    text("node", |it| it.node.clone()),
    text("device", |it| format!("{:.8}", it.device)),
    text("kind", |it| it.kind.in_text().into()),
    number("mean read", |it| latency_in_words(it.read_latency_us.unwrap_or(0))),
    number("mean write", |it| latency_in_words(it.write_latency_us.unwrap_or(0))),
    text("SMART", |it| it.smart.state.in_text().into()),
    text("remarks", |it| {
        let slow = it.slow.iter().map(|why| format!("slow: {why}"));
        Vec::from_iter(slow.chain(it.errors_in_words()).chain(it.smart.reason.clone())).join("; ")
    }),
];
