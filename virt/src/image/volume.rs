//! The volume's side of a copy: connecting to it, and its errors.

use super::copy::Disk;
use super::reason;
use crate::error::{Error, error};
use std::time::Duration;
use xsan_api::VolumeInfo;
use xsan_api::client::Client;
use xsan_env::net::Stream;
use xsan_env::os;
use xsan_gateway::client::{ClientError, Connect};
use xsan_types::ErrorKind::{Closed, Invalid, NoSpace, NotFound, Unavailable};

/// A volume is in use if it has clients in this many polls; at the first, they may be about to disconnect.
const POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The settings of a volume that is created for a copy.
#[derive(Clone, Debug)]
pub struct NewVolume {
    /// Its pool, unless the policy selects one.
    pub pool: Option<String>,
    /// Its storage policy.
    pub policy: Option<String>,
}

/// Looks a volume up, after a short wait for its clients to disconnect.
pub(super) async fn settled(client: &Client, name: &str) -> Result<VolumeInfo, Error> {
    with_clients(client, name, 0).await
}

/// Like [`settled`], if `own` clients are expected to remain.
pub(super) async fn with_clients(client: &Client, name: &str, own: usize) -> Result<VolumeInfo, Error> {
    for _ in 0..POLLS {
        let volume = client.volume(name).await?;
        if volume.clients <= own {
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
    if export == name {
        volume.check_complete()?;
    }
    let export = if export.contains('@') { export } else { name };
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
        ClientError::Io(cause) if cause.kind() != std::io::ErrorKind::PermissionDenied => {
            error(Unavailable, format!("volume {export}: {cause}"), "check `xsan health`, then try again")
        }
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
