//! A node that was created, but whose daemon has never reached the cluster. The command that created it can be repeated, with
//! other network settings.

use super::Place;
use super::identity::Identity;
use super::preflight::check_alone;
use crate::settings;
use crate::settings::Settings;
use std::path::Path;
use xsan_cluster::{ClusterError, refused};
use xsan_env::Env;
use xsan_storage::files::lock_directory;
use xsan_types::{ClusterId, ErrorKind, NodeId};

/// An empty file in the node's directory.
const MARKER: &str = "unfinished";

/// Marks the node in `dir` before its first start.
pub fn mark(dir: &Path) -> Result<(), ClusterError> {
    let path = dir.join(MARKER);
    std::fs::write(&path, "").map_err(ClusterError::io(format!("cannot write {}", path.display())))
}

/// Whether the daemon of the node in `dir` has yet to reach the cluster.
pub fn is_marked(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

/// The daemon has reached the cluster.
pub fn clear(dir: &Path) {
    // Usually there is none.
    let _ = std::fs::remove_file(dir.join(MARKER));
}

/// Checks and stores the network settings of `place`, if its directory holds an unfinished node of `cluster`, or with `None` the
/// first node of a cluster. Returns false if it does not. `asks_same` compares what cannot change with the stored settings.
///
/// # Errors
/// The daemon is running, a check fails, or the command asks for another node.
pub async fn resume(
    env: &Env,
    place: &mut Place,
    cluster: Option<ClusterId>,
    skip_network: bool,
    asks_same: impl FnOnce(&Settings) -> bool,
) -> Result<bool, ClusterError> {
    let is_it = |identity: Identity| cluster.map_or(identity.node == NodeId(1), |cluster| identity.cluster == cluster);
    if !is_marked(&place.dir) || !Identity::read(&place.dir)?.is_some_and(is_it) {
        return Ok(false);
    }
    let _lock = lock_directory(env, &place.dir).await?;
    let file = place.dir.join(settings::FILE);
    let stored = Settings::read(&file)?;
    if !asks_same(&stored) {
        return Err(refused(
            ErrorKind::Exists,
            format!("an earlier attempt created node {} with another name, location or disks", stored.name),
            format!("repeat the command with the name, host, rack, zone and devices in {}", file.display()),
        ));
    }
    let Settings { listen, address, nbd, metrics_listen, .. } = place.settings.clone();
    place.settings = Settings { listen, address, nbd, metrics_listen, ..stored };
    check_alone(env, place, skip_network).await?;
    place.settings.write(&file)?;
    Ok(true)
}
