//! The volume's side of a copy: creating it, connecting to it, and cleaning up after a failure.

use super::copy::Disk;
use super::reason;
use crate::error::{Error, error};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{CreateVolume, DeleteVolume, Done, VolumeInfo, route};
use xsan_env::net::Stream;
use xsan_env::os;
use xsan_gateway::client::{ClientError, Connect};
use xsan_gateway::nbd::proto::command;
use xsan_types::ErrorKind::{Closed, Exists, Invalid, NoSpace, NotFound, Unavailable};

/// A volume is in use if it has clients in this many polls; at the first, they may be about to disconnect.
const POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limits the cleanup, which would wait for any other client that writes to the volume by now.
const UNDO_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings of a volume that is created for a copy.
#[derive(Clone, Debug)]
pub struct NewVolume {
    /// Its pool, unless the policy selects one.
    pub pool: Option<String>,
    /// Its storage policy.
    pub policy: Option<String>,
}

/// Creates a volume to copy data into. `if_taken` is the advice if the name is in use.
pub async fn create(
    client: &Client,
    name: &str,
    size: u64,
    new: NewVolume,
    if_taken: &str,
) -> Result<VolumeInfo, Error> {
    let NewVolume { pool, policy } = new;
    let request = CreateVolume { name: name.to_owned(), size, pool, policy, ..CreateVolume::default() };
    match client.post("/v1/volumes", &request).await {
        Ok(Done {}) => client.volume(name).await,
        Err(Error::Refused(refusal)) if refusal.kind == "exists" => Err(error(Exists, refusal.message, if_taken)),
        Err(other) => Err(other),
    }
}

/// Looks a volume up, after a short wait for its clients to disconnect.
pub(super) async fn settled(client: &Client, name: &str) -> Result<VolumeInfo, Error> {
    for _ in 0..POLLS {
        let volume = client.volume(name).await?;
        if volume.clients == 0 {
            return Ok(volume);
        }
        os::OsRuntime::current().sleep(POLL_INTERVAL).await;
    }
    client.volume(name).await
}

/// Opens a volume, or a snapshot of it (`vm1@name`), at the socket of the node that serves it.
pub async fn open(volume: &VolumeInfo, export: &str) -> Result<Disk, Error> {
    connect(volume, &Connect::to(export)).await
}

/// Like [`open`], with further options for the negotiation.
pub async fn connect(volume: &VolumeInfo, how: &Connect) -> Result<Disk, Error> {
    let (export, name) = (how.export.as_str(), &volume.name);
    let socket = xsan_gateway::uri::socket(&volume.uri);
    let socket = socket.ok_or_else(|| error(Invalid, "this node has no NBD socket", ""))?;
    let connected = async { Disk::connect(Stream::connect_unix(socket).await?, how).await };
    connected.await.map_err(|cause| match &cause {
        ClientError::Refused { message, .. } if message.contains("cannot be served") => error(
            Unavailable,
            format!("{export}: {message}"),
            &format!(
                "run the command on the host that serves the volume, or move it here with `xsan volume attach {name}`"
            ),
        ),
        ClientError::Refused { .. } if export != name => error(
            NotFound,
            format!("snapshot {export} does not exist"),
            &format!("list the snapshots with `xsan snapshot list {name}`"),
        ),
        _ => of_volume(export, &cause),
    })
}

/// The error for a volume that cannot be read or written.
#[must_use]
pub fn of_volume(name: &str, cause: &ClientError) -> Error {
    let next = match cause.kind() {
        NoSpace => "check the free space with `xsan pool list`, and the volume's quota with `xsan volume stat`",
        Unavailable | Closed => "check `xsan health`, then try again",
        _ => "",
    };
    error(cause.kind(), format!("volume {name}: {}", reason(cause)), next)
}

/// Cleans up after a failed copy: deletes the volume or, if it was `existing` before, empties it. Describes the outcome.
pub async fn undo(client: &Client, volume: &VolumeInfo, existing: bool) -> String {
    let name = &volume.name;
    let undoing = async { if existing { empty(volume).await } else { delete(client, name).await } };
    match (os::OsRuntime::current().timeout(UNDO_TIMEOUT, undoing).await, existing) {
        (Some(Ok(())), false) => format!("volume {name} was deleted"),
        (Some(Ok(())), true) => format!("volume {name} was emptied again"),
        _ => format!("volume {name} is incomplete; delete it with `xsan volume delete {name} --yes --force --now`"),
    }
}

async fn delete(client: &Client, name: &str) -> Result<(), Error> {
    let request = DeleteVolume { force: true, with_snapshots: false, now: true };
    client.delete(&route!("/v1/volumes/{}", name), &request).await.map(|Done {}| ())
}

async fn empty(volume: &VolumeInfo) -> Result<(), Error> {
    let mut disk = open(volume, &volume.name).await?;
    let emptied = disk.command(command::WRITE_ZEROES, 0, disk.size(), 0).await;
    emptied.map_err(|cause| of_volume(&volume.name, &cause))
}
