//! The volume's side of a copy: connecting to it, and its errors.

use super::copy::Disk;
use super::reason;
use crate::{Error, error};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{VolumeInfo, command};
use xsan_env::net::Stream;
use xsan_env::os;
use xsan_gateway::client::{ClientError, Connect};
use xsan_gateway::gate::READ_ONLY_SUFFIX;
use xsan_gateway::nbd::proto::option_reply;
use xsan_types::ErrorKind::{Closed, Invalid, NoSpace, NotFound, Unavailable};

/// A volume is in use if it has clients in this many polls; at the first, they may be about to disconnect.
const POLLS: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The daemon lets a client wait without a limit while its volume needs hosts that are offline.
const OPEN_WITHIN: Duration = Duration::from_secs(60);

/// The settings of a volume that is created for a copy.
#[derive(Clone, Debug, Default)]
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

/// Fails if the daemon lacks the key of a volume. An NBD client would wait for the key, without being told why.
pub(super) async fn check_key(client: &Client, volume: &VolumeInfo) -> Result<(), Error> {
    if !volume.encryption.is_on() {
        return Ok(());
    }
    client.check_volume_key(&volume.name).await.map(drop)
}

/// Opens a volume, or a snapshot of it (`vm1@name`), at the socket of the node that serves it.
pub async fn open(volume: &VolumeInfo, export: &str) -> Result<Disk, Error> {
    let how = &Connect::to(export);
    let (export, name) = (export.trim_end_matches(READ_ONLY_SUFFIX), &volume.name);
    let socket = xsan_gateway::uri::socket(&volume.uri);
    let socket = socket.ok_or_else(|| error(Invalid, "this node has no NBD socket", ""))?;
    let connected = async { Disk::connect(Stream::connect_unix(socket).await?, how).await };
    if export == name {
        volume.check_complete()?;
    }
    let export = if export.contains('@') { export } else { name };
    let Some(connected) = os::OsRuntime::current().timeout(OPEN_WITHIN, connected).await else {
        let text = format!("{export} could not be opened within {} s", OPEN_WITHIN.as_secs());
        let advice = format!(
            "check `xsan health`; if its takeover is only slow, run `{}` first",
            command!("volume attach {}", name)
        );
        return Err(error(Unavailable, text, &advice));
    };
    connected.map_err(|cause| match &cause {
        ClientError::Refused { message, .. } if volume.is_replica && export == name => {
            error(Invalid, format!("{export}: {message}"), "or name one of its snapshots, as VOLUME@SNAPSHOT")
        }
        ClientError::Refused { kind: option_reply::ERR_POLICY, message, .. } => error(
            Unavailable,
            format!("{export}: {message}"),
            &format!(
                "check `xsan health`; if another host serves the volume, run the command on that host, or move it here with \
                 `{}`", command!("volume attach {}", name)),
        ),
        ClientError::Refused { .. } if export != name && cause.kind() == NotFound => error(
            NotFound,
            format!("snapshot {export} does not exist"),
            &format!("list the snapshots with `{}`", command!("snapshot list {}", name)),
        ),
        _ => of_volume(export, &cause),
    })
}

/// The error for a volume that cannot be read or written.
pub fn of_volume(name: &str, cause: &ClientError) -> Error {
    let kind = match cause {
        // The daemon has stopped. That includes a missing socket.
        ClientError::Io(cause) if cause.kind() != std::io::ErrorKind::PermissionDenied => Unavailable,
        _ => cause.kind(),
    };
    let next = match kind {
        NoSpace => "check the free space with `xsan pool list`, and the volume's quota with `xsan volume stat`",
        Unavailable | Closed => "check `xsan health`, then try again",
        _ => "",
    };
    error(kind, format!("volume {name}: {}", reason(cause)), next)
}
