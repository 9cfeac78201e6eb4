//! Prepares this host for an incoming live migration, from a hook of libvirt (RFC 0008).
//!
//! libvirt waits for its hooks, so nothing here may call libvirt.

use crate::definition;
use crate::error::{Error, error};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{Done, route};
use xsan_env::os;
use xsan_types::ErrorKind::{Internal, Unavailable};

/// Where libvirt finds the hook.
pub const HOOK_PATH: &str = "/etc/libvirt/hooks/qemu.d/xsan";
const HOOK: &str = include_str!("../../packaging/libvirt-hook");
/// Time that the daemon has for each volume.
const TIMEOUT: Duration = Duration::from_secs(30);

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
    let mut prepared = Vec::new();
    for disk in definition::disks(domain_xml)? {
        let (Some(name), Some(dir)) = (disk.export, disk.nbd_socket.as_deref().and_then(node_directory)) else {
            continue;
        };
        let env = os::OsRuntime::current();
        let client = Client::new(env.clone(), dir.join("admin.sock"));
        let failed = |cause: &dyn std::fmt::Display| {
            let text = format!("cannot prepare volume {name} for the migration: {cause}");
            error(Unavailable, text, "run `xsan health` on the destination host")
        };
        let outcome = env.timeout(TIMEOUT, stand_by(&client, &name)).await;
        if outcome.ok_or_else(|| failed(&"the daemon does not respond"))?.map_err(|cause| failed(&cause))? {
            prepared.push(name);
        }
    }
    Ok(prepared)
}

/// Returns `false` if the export is not a volume. A snapshot needs no standby, and QEMU reports any other name itself.
async fn stand_by(client: &Client, name: &str) -> Result<bool, Error> {
    let is_volume = client.status().await?.volume(name).is_ok();
    if is_volume {
        let _: Done = client.post(&route!("/v1/volumes/{}/standby", name), &Done {}).await?;
    }
    Ok(is_volume)
}

/// The directory of the cluster node that owns this NBD socket, whether or not its daemon runs.
pub(crate) fn node_directory(socket: &Path) -> Option<&Path> {
    socket.parent().filter(|dir| socket.ends_with("nbd.sock") && dir.join("identity.json").exists())
}
