//! `xsan dev`: starts a daemon that has no disks and runs all storage nodes in its process.
//! The directory is described in docs/design/management.md#the-development-cluster.

mod files;

use crate::embedded::{EmbeddedNode, EmbeddedNodes};
use crate::host::Host;
use crate::parts::{HostOptions, Parts};
use crate::settings::Settings;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{Command, NodeState};
use std::path::PathBuf;
use std::sync::Arc;
use xsan_admin::pools::create_pool;
use xsan_cluster::ClusterError;
use xsan_env::Env;
use xsan_storage::Storage;
use xsan_storage::files::{lock_directory, share_of_space};
use xsan_storage::memory::Budget;

/// How a development cluster is made or reopened.
#[derive(Clone, Debug, Default)]
pub struct DevOptions {
    /// The directory of the cluster.
    pub dir: PathBuf,
    /// Storage nodes; `None`: as many as there are, or six.
    pub nodes: Option<usize>,
    /// Size of a new node's device in bytes; `None`: a share of the free space.
    pub device_bytes: Option<u64>,
    /// The memory budget of the process, in bytes; `None`: the default for this machine.
    pub memory_budget_bytes: Option<u64>,
    /// Memory for blocks that guests have read, in bytes.
    pub block_cache_bytes: u64,
    /// The file with the cluster key.
    pub key_file: Option<PathBuf>,
}

/// Nodes of a new cluster.
pub const NODES_DEFAULT: usize = 6;
/// Most nodes of a development cluster.
pub const NODES_MAX: usize = 64;

pub use xsan_admin::pools::default_scheme;

/// Creates or reopens the cluster in `options.dir`.
///
/// # Errors
/// Another process runs there, the directory holds another number of nodes, or a part cannot be opened.
pub async fn open(env: &Env, options: DevOptions) -> Result<Arc<Host>, ClusterError> {
    let (lock, defaults) = (lock_directory(env, &options.dir).await?, HostOptions::default());
    let budget = Budget::new(options.memory_budget_bytes)?;
    let buffers = budget.buffers(env, defaults.arena_bytes);
    let storage = Storage::start(env, defaults.backend, &buffers)?.with_budget(budget);
    let group = files::open_metadata(env, &options.dir).await?;
    let embedded = EmbeddedNodes::new(files::list_nodes(env, &group, &options).await?);
    // The daemon has no node, so the names and addresses are not used.
    let settings = Settings {
        key_file: options.key_file.clone(),
        block_cache: Some(options.block_cache_bytes.to_string()),
        ..Settings::new("dev", "localhost", ([127, 0, 0, 1], 0).into(), "")
    };
    let parts = Parts::without_node(env, &options.dir, lock, settings, storage, group).await?;
    let (host, _) = Host::assemble(env, parts, Default::default(), Some(Arc::clone(&embedded)), defaults).await?;
    for node in &embedded.nodes {
        restore(&host, node, embedded.nodes.len(), options.device_bytes).await?;
    }
    host.reach_minimum_version().await?;
    if host.view().pools.is_empty() {
        create_pool(&*host, "default", default_scheme(embedded.nodes.len()), None, None).await?;
    }
    // No other host can be older, so there is nothing to wait for.
    if let Some(command) = host.view().raise_command(FEATURE_VERSION)
        && !xsan_cluster::upgrade::is_held(&host.view())
    {
        host.propose(command).await?;
    }
    host.pools().poll().await?;
    host.start();
    host.start_disk_checks();
    Ok(host)
}

/// Starts one of `count` nodes, unless it was stopped or its device file is gone. One without a device gets a new one.
async fn restore(host: &Host, node: &EmbeddedNode, count: usize, bytes: Option<u64>) -> Result<(), ClusterError> {
    let (env, storage, view, file) = (host.env(), host.daemon.devices.storage(), host.view(), node.device_file());
    let state = view.node(node.id).map(|node| node.state);
    let has_device = view.devices_of(node.id).next().is_some();
    if !has_device {
        let bytes = bytes.map_or_else(|| share_of_space(host.dir(), count), Ok)?;
        files::create_device(env, storage, view.cluster, node, bytes).await?;
    } else if state == Some(NodeState::Down) {
        return Ok(());
    } else if file.exists() {
        files::grow_device(env, node, bytes.unwrap_or(0)).await?;
    } else {
        tracing::error!(file = %file.display(), "a device file is missing; starting the cluster without its node");
        return host.mark(node, NodeState::Down).await;
    }
    let (opened, status) = node.open(storage, &view).await.map_err(|error| match error {
        ClusterError::Node { node, reason } if has_device => {
            let advice = format!("to start the cluster without this node, move {} elsewhere", file.display());
            ClusterError::Node { node, reason: format!("{reason}; {advice}") }
        }
        error => error,
    })?;
    if !has_device {
        host.propose(Command::AddDevice { device: status.device, node: node.id, capacity: status.capacity }).await?;
    }
    host.run_embedded(node, opened);
    if state == Some(NodeState::Joining) {
        host.mark(node, NodeState::Up).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_pool_follows_the_number_of_nodes() {
        let table = [
            (1, "replica(1)"),
            (2, "replica(2)"),
            (3, "rs(2,1)"),
            (4, "rs(2,2)"),
            (5, "rs(2,2)"),
            (6, "rs(4,2)"),
            (12, "rs(4,2)"),
        ];
        for (nodes, scheme) in table {
            assert_eq!(default_scheme(nodes).to_string(), scheme, "{nodes} nodes");
        }
    }
}
