//! `xsan volume import` and `xsan volume export`: volumes from images, and images of volumes.
//!
//! [`copy`] moves the data, whatever the format: a raw image is a file, any other one is served by QEMU like a volume ([`qemu`]).

mod copy;
mod export;
mod format;
mod hangup;
mod import;
mod opened;
mod progress;
mod qemu;
mod source;
mod target;

pub(super) use self::copy::{Disk, Piece};
pub(super) use self::export::{ExportArgs, export};
pub(super) use self::import::{ImportArgs, NewVolume, import, make, too_little_room, undo, warn_of_full_pool};
pub(super) use self::progress::Progress;
pub(super) use self::target::Target;

use super::serve::Signals;
use super::{Failure, refused, volume};
use std::future::Future;
use std::io;
use std::path::Path;
use std::time::Duration;
use xsan_env::net::Stream;
use xsan_env::os;
use xsan_gateway::client::{Client, ClientError, Connect};
use xsan_host::admin::api::VolumeInfo;
use xsan_host::admin::client::Client as AdminClient;
use xsan_host::admin::server::kind_name;
use xsan_types::ErrorKind;

/// What to do about an image that somebody changes.
const IN_USE: &str = "shut down the guest that uses it, and try again";

/// A volume that has clients for so long is in use; before, they may be about to leave.
const LOOKS: u32 = 10;
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A volume, and whether somebody uses it.
async fn look_at(client: &AdminClient, name: &str) -> Result<(VolumeInfo, bool), Failure> {
    let mut volume = volume::find(client, name).await?;
    for _ in 0..LOOKS {
        if volume.clients == 0 {
            break;
        }
        os::OsRuntime::current().sleep(LOOK_EVERY).await;
        volume = volume::find(client, name).await?;
    }
    let is_used = volume.clients > 0;
    Ok((volume, is_used))
}

/// Opens a volume, or a snapshot of it (`vm1@name`), at the socket of the node that serves it.
pub(super) async fn open(volume: &VolumeInfo, export: &str) -> Result<Disk, Failure> {
    connect(volume, &Connect::to(export)).await
}

/// The same, with what else is asked of the server.
pub(super) async fn connect(volume: &VolumeInfo, how: &Connect) -> Result<Disk, Failure> {
    let export = how.export.as_str();
    let socket = xsan_gateway::uri::socket(&volume.uri)
        .ok_or_else(|| Failure::Usage("this node has no NBD socket".into(), None))?;
    let connected = async { Client::connect(Stream::connect_unix(socket).await?, how).await };
    connected.await.map_err(|error| match &error {
        ClientError::Refused { message, .. } if message.contains("cannot be served") => {
            let next = format!(
                "run the command on the host that serves the volume, or move it here with `xsan volume attach {}`",
                volume.name
            );
            refused("unavailable", format!("{export}: {message}"), &next)
        }
        ClientError::Refused { .. } if export != volume.name => refused(
            "not_found",
            format!("snapshot {export} does not exist"),
            &format!("list the snapshots with `xsan snapshot list {}`", volume.name),
        ),
        _ => of_volume(export, &error),
    })
}

/// Why a volume cannot be read or written.
pub(super) fn of_volume(name: &str, error: &ClientError) -> Failure {
    let next = match error.kind() {
        ErrorKind::NoSpace => {
            "check the free space with `xsan pool list`, and the volume's quota with `xsan volume stat`"
        }
        ErrorKind::Unavailable | ErrorKind::Closed => "check `xsan health`, then try again",
        _ => "",
    };
    refused(kind_name(error.kind()), format!("volume {name}: {}", reason(error)), next)
}

/// Why an image cannot be read or written.
fn of_image(path: &Path, error: &ClientError) -> Failure {
    let next = if error.kind() == ErrorKind::NoSpace {
        "free some space on that file system, or choose another destination"
    } else {
        ""
    };
    refused(kind_name(error.kind()), format!("image {}: {}", path.display(), reason(error)), next)
}

fn reason(error: &ClientError) -> String {
    match error {
        ClientError::Io(error) => error.to_string(),
        ClientError::Failed { errno, message } if message.is_empty() => {
            io::Error::from_raw_os_error(i32::try_from(*errno).unwrap_or_default()).to_string()
        }
        ClientError::Failed { message, .. } => message.clone(),
        error => error.to_string(),
    }
}

/// Does something unless somebody ends this process before. What was begun is dropped then, and can be cleared away.
pub(super) async fn unless_interrupted<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut signals = Signals::new()?;
    tokio::select! {
        biased;
        () = signals.wait() => Err(refused("closed", "interrupted".into(), "")),
        () = hangup::wait() => Err(refused("closed", "interrupted: the terminal was closed".into(), "")),
        done = work => done,
    }
}
