//! Prepares this host for an incoming live migration, from a hook of libvirt (docs/design/ownership.md#migration).
//!
//! libvirt waits for its hooks, so nothing here may call libvirt.

use crate::definition;
use crate::{Error, error};
use futures::future::join_all;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{Done, kind_name};
use xsan_env::os;
use xsan_types::ErrorKind::{Internal, Invalid, NotFound, Unavailable};

/// Where libvirt finds the hook.
pub const HOOK_PATH: &str = "/etc/libvirt/hooks/qemu.d/xsan";
const HOOK: &str = include_str!("../../packaging/libvirt-hook");
/// Time that the daemon has to prepare each volume.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that it has to end a standby. Every stop of a guest waits for that.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// Installs the hook as the package does.
pub fn install_hook() -> Result<(), Error> {
    let path = Path::new(HOOK_PATH);
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, HOOK));
    let installed = written.and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o755)));
    installed.map_err(|cause| error(Internal, format!("cannot write {HOOK_PATH}: {cause}"), "run the command as root"))
}

/// Puts this host on standby for the volumes in a guest's definition, and returns their names.
///
/// Only disks at the NBD socket of a node count. For a guest without one, no daemon is contacted.
///
/// # Errors
/// The kind is `unavailable` exactly if the guest has such a disk and the daemon did not prepare it. The hook relies on that.
pub async fn prepare(domain_xml: &str) -> Result<Vec<String>, Error> {
    let (exports, mut prepared) = (Export::of_guest(domain_xml)?, Vec::new());
    for export in &exports {
        match within(PREPARE_TIMEOUT, export.stand_by()).await {
            Ok(true) => prepared.push(export.name.clone()),
            Ok(false) => {}
            Err(cause) => {
                // libvirt calls no further hook for a migration that this one has cancelled.
                join_all(exports.iter().map(Export::end_standby)).await;
                let text = format!("cannot prepare volume {} for the migration: {cause}", export.name);
                return Err(error(Unavailable, text, "run `xsan health` on the destination host"));
            }
        }
    }
    Ok(prepared)
}

/// Ends the standby that [`prepare`] has begun for a guest, if any, and returns the names of its volumes.
pub async fn end(domain_xml: &str) -> Result<Vec<String>, Error> {
    let (exports, mut ended) = (Export::of_guest(domain_xml)?, Vec::new());
    let outcomes = join_all(exports.iter().map(Export::end_standby)).await;
    for (Export { name, .. }, outcome) in exports.into_iter().zip(outcomes) {
        let failed = |cause| {
            let text = format!("cannot end the standby for volume {name}: {cause}");
            error(Unavailable, text, "see `xsan health`; do not start the guest here while it runs on another host")
        };
        if outcome.map_err(failed)? {
            ended.push(name);
        }
    }
    Ok(ended)
}

/// A disk at the NBD socket of a node, with a client of that node.
struct Export {
    name: String,
    client: Client,
}

impl Export {
    fn of_guest(domain_xml: &str) -> Result<Vec<Self>, Error> {
        let of_disk = |disk: definition::Disk| {
            let top = disk.layers.into_iter().next()?;
            let definition::Server::Nbd(socket) = &top.server else { return None };
            let socket = node_directory(socket)?.join("admin.sock");
            Some(Self { name: top.export?, client: Client::new(os::OsRuntime::current(), socket) })
        };
        Ok(definition::disks(domain_xml)?.into_iter().filter_map(of_disk).collect())
    }

    /// Returns `false` if the export is not a volume. A snapshot needs no standby, and QEMU reports any other name itself.
    async fn stand_by(&self) -> Result<bool, Error> {
        let is_volume = self.client.status().await?.volume(&self.name).is_ok();
        if is_volume {
            self.client.stand_by(&self.name).await?;
        }
        Ok(is_volume)
    }

    /// Returns `false` if the export is not a volume.
    async fn end_standby(&self) -> Result<bool, String> {
        let end = async {
            match self.client.end_standby(&self.name).await {
                Ok(Done {}) => Ok(true),

                Err(Error::Refused(refusal)) if [NotFound, Invalid].map(kind_name).contains(&&*refusal.kind) => {
                    Ok(false)
                }
                Err(error) => Err(error),
            }
        };
        within(END_TIMEOUT, end).await
    }
}

/// The result of requests to the daemon, or why there is none.
async fn within<T>(timeout: Duration, requests: impl Future<Output = Result<T, Error>> + Send) -> Result<T, String> {
    let outcome = os::OsRuntime::current().timeout(timeout, requests).await;
    outcome.ok_or("the daemon does not respond")?.map_err(|error| error.to_string())
}

/// The directory of the cluster node that owns this NBD socket, whether or not its daemon runs.
pub(crate) fn node_directory(socket: &Path) -> Option<&Path> {
    socket.parent().filter(|dir| socket.ends_with("nbd.sock") && dir.join("identity.json").exists())
}
