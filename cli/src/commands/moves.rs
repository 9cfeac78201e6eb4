//! `xsan node drain` and `xsan device add|remove|replace`: data that moves, watched until it is there.

use super::device::DeviceCommand;
use super::{Failure, Output, consent, fetch, outlook, output, volume, warn_of};
use hyper::Method;
use std::io::{IsTerminal, Write};
use std::time::Duration;
use xsan_env::os;
use xsan_host::ClusterError;
use xsan_host::admin::api::{
    AddDevice, AddedDevice, ClusterStatus, DeviceInfo, Done, DrainNode, Outlook, RemoveDevice, RemovedDevice,
    VolumeInfo,
};
use xsan_host::admin::client::{Client, ClientError};

/// How often progress is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) async fn drain(
    client: &Client,
    name: &str,
    cancel: bool,
    no_wait: bool,
    output: Output,
) -> Result<(), Failure> {
    let path = format!("/v1/nodes/{name}/drain");
    let done: Done = client.call(Method::POST, &path, &DrainNode { cancel }).await?;
    warn_of(client, "JOB_PAUSED", "moves").await;
    if cancel {
        output::done(
            output,
            &done,
            &format!("drain of node {name} cancelled; the cluster rebalances data back while the node is up"),
        );
        return Ok(());
    }
    if !no_wait {
        let is_left = |status: &ClusterStatus| {
            let node = status.nodes.iter().find(|node| node.name == name);
            node.is_some_and(|node| node.devices.iter().any(|device| device.state == "leaving"))
        };
        watch(client, is_left).await?;
    }
    let text = match no_wait {
        true => "is draining; `xsan status` shows the progress".to_owned(),
        false => emptied(&fetch(client).await?, &outlook::without(client, name).await?, name),
    };
    output::done(output, &done, &format!("node {name} {text}"));
    Ok(())
}

/// What may be done with a node that holds no data any more.
fn emptied(status: &ClusterStatus, outlook: &Outlook, name: &str) -> String {
    match guests_left(status, name) {
        None if outlook.quorum == Some(false) => {
            "is drained, but do not stop it yet: the metadata would lose quorum".to_owned()
        }
        None => "is drained and can be shut down".to_owned(),
        Some(guests) => format!("is drained, but {guests}"),
    }
}

/// What to do about the guests that would wait without a node. The cluster moves only volumes with an address.
pub(super) fn guests_left(status: &ClusterStatus, name: &str) -> Option<String> {
    let is_used =
        |volume: &&VolumeInfo| volume.clients > 0 && volume.address.is_none() && volume.node.as_deref() == Some(name);
    let used: Vec<&str> = status.volumes.iter().filter(is_used).map(|volume| volume.name.as_str()).collect();
    let (first, all) = (used.first()?, used.join(", "));
    Some(format!(
        "still serves {all} to guests; migrate them to another host first (on that host: `xsan volume attach {first}`)"
    ))
}

pub(super) async fn device(client: &Client, command: DeviceCommand, output: Output) -> Result<(), Failure> {
    warn_of(client, "JOB_PAUSED", "moves").await;
    match command {
        DeviceCommand::List | DeviceCommand::Scan(_) => unreachable!("done before"),
        DeviceCommand::Add { path, accept_data_loss } => {
            let added = add(client, AddDevice { path, replaces: None, accept_data_loss }).await?;
            output::done(
                output,
                &added,
                &format!("device {} added; the cluster is rebalancing data onto it", added.device),
            );
        }
        DeviceCommand::Remove { device, yes, accept_data_loss, no_wait } => {
            let (_, found) = find(client, &device).await?;
            let outcome =
                remove(client, &found.id, give_up(client, &found, yes, accept_data_loss).await?, no_wait).await?;
            let text = match outcome {
                RemovedDevice::Removed => {
                    let rest = redundancy_caveat(&fetch(client).await?);
                    format!("device {device} removed; its disk can be taken out{rest}")
                }
                RemovedDevice::Leaving => {
                    format!("device {device} is being evacuated; run this command again later to finish")
                }
            };
            output::done(output, &outcome, &text);
        }
        DeviceCommand::Replace { device, path, yes, accept_data_loss, no_wait } => {
            let (old_node, found) = find(client, &device).await?;
            let (request, old) = (give_up(client, &found, yes, accept_data_loss).await?, found.id);
            // In this request the flag would also accept an older copy, so consent for a failed disk goes with its removal.
            let replaces = (!(found.failed && request.accept_data_loss)).then(|| old.clone());
            let added = add(client, AddDevice { path, replaces, accept_data_loss: false }).await?;
            let outcome = remove(client, &old, request, no_wait).await?;
            let text = match outcome {
                RemovedDevice::Removed => {
                    let (node, _) = find(client, &added.device).await?;
                    let rest = redundancy_caveat(&fetch(client).await?);
                    format!("device {} on {node} has replaced device {old} on {old_node}{rest}", added.device)
                }
                RemovedDevice::Leaving => {
                    format!("device {old} is being evacuated; run `xsan device remove {old}` later to finish")
                }
            };
            output::done(output, &added, &text);
        }
    }
    Ok(())
}

/// The shards of a missing or failed disk are rebuilt after it has left the placement, and only if enough other disks are online.
fn redundancy_caveat(status: &ClusterStatus) -> String {
    match status.volumes.iter().filter(|volume| !matches!(volume.redundancy.as_str(), "whole" | "empty")).count() {
        0 => String::new(),
        count => format!(
            "\nfull redundancy is not restored or not confirmed yet for {}: wait until `xsan health` reports no problem",
            output::counted(count, "volume")
        ),
    }
}

async fn add(client: &Client, request: AddDevice) -> Result<AddedDevice, Failure> {
    // The daemon may stand elsewhere in the file system than this command.
    let path = std::path::absolute(&request.path).map_err(ClusterError::io("cannot resolve the device path"))?;
    Ok(client.call(Method::POST, "/v1/devices", &AddDevice { path, ..request }).await?)
}

/// How a device is to be removed. A missing one is given up, if that is what is wanted.
async fn give_up(client: &Client, device: &DeviceInfo, yes: bool, accepted: bool) -> Result<RemoveDevice, Failure> {
    let (id, mut request) = (&device.id, RemoveDevice { lost: device.missing, accept_data_loss: accepted });
    if (device.missing || device.failed) && !accepted {
        match consent::loss_without(client, id).await? {
            Some(loss) => {
                consent::accept_data_loss(&loss)?;
                request.accept_data_loss = true;
            }
            None if !device.missing => {}
            None => volume::confirm(
                yes,
                &format!("Device {id} is missing. Mark it as lost? The cluster will not accept it again."),
            )?,
        }
    }
    Ok(request)
}

async fn remove(client: &Client, device: &str, request: RemoveDevice, no_wait: bool) -> Result<RemovedDevice, Failure> {
    let path = format!("/v1/devices/{device}");
    loop {
        let outcome: RemovedDevice = match client.call(Method::DELETE, &path, &request).await {
            // The end of a move has volumes checked again, and the daemon refuses until that is done.
            Err(ClientError::Refused(_)) if request.lost && !request.accept_data_loss => {
                consent::loss_without(client, device).await?;
                client.call(Method::DELETE, &path, &request).await?
            }
            outcome => outcome?,
        };
        if outcome == RemovedDevice::Removed || no_wait {
            return Ok(outcome);
        }
        os::OsRuntime::current().sleep(LOOK_EVERY).await;
        let leaves = |info: &DeviceInfo| info.id == device && info.state == "leaving";
        watch(client, |status: &ClusterStatus| status.nodes.iter().flat_map(|node| &node.devices).any(leaves)).await?;
    }
}

/// A device by its id, of which the beginning is enough, and the name of its node.
async fn find(client: &Client, begin: &str) -> Result<(String, DeviceInfo), Failure> {
    let status = fetch(client).await?;
    let devices = status.nodes.iter().flat_map(|node| node.devices.iter().map(move |device| (node, device)));
    let found: Vec<_> = devices.filter(|(_, device)| device.id.starts_with(begin)).collect();
    match found[..] {
        [(node, device)] => Ok((node.name.clone(), device.clone())),
        [] => Err(ClusterError::NoDevice(begin.to_owned()).into()),
        _ => Err(Failure::Usage(
            format!("more than one device ID starts with {begin:?}"),
            Some("use a longer prefix; `xsan device list` shows the IDs".into()),
        )),
    }
}

/// Shows what moves, on stderr, for as long as `goes_on` says so.
async fn watch(client: &Client, goes_on: impl Fn(&ClusterStatus) -> bool) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let is_terminal = std::io::stderr().is_terminal();
    let mut last = String::new();
    loop {
        let status = fetch(client).await?;
        if !goes_on(&status) {
            if is_terminal && !last.is_empty() {
                output::remark("");
            }
            return Ok(());
        }
        let lines: Vec<String> = status.moves.iter().map(output::moving).collect();
        let line =
            if lines.is_empty() { "waiting for the cluster to plan the move".to_owned() } else { lines.join("; ") };
        if is_terminal {
            let _ = write!(std::io::stderr().lock(), "\r\x1b[K{line}");
        } else if line != last {
            output::remark(&line);
        }
        last = line;
        env.sleep(LOOK_EVERY).await;
    }
}
