//! Applies or refuses changes of the settings that the cluster's metadata also stores. `address` is announced by
//! [`crate::membership`].

use super::{FILE, Settings};
use raft_meta::{Command, MetaError, MetaState, Name};
use std::path::Path;
use xsan_cluster::Member;
use xsan_cluster::{ClusterError, refused};
use xsan_env::input;
use xsan_storage::map::wait_for_newest;
use xsan_types::{ErrorKind, NodeId};

/// Holds `name` as it was at the last start. It tells an edited `xsan.toml` from one that `xsan node rename` has outdated.
const NAME_FILE: &str = "applied-name";

pub(crate) fn refusal(message: String, next_step: String) -> ClusterError {
    refused(ErrorKind::Invalid, message, next_step)
}

/// Refuses settings that contradict what `view` knows of `node`.
pub(crate) fn check(view: &MetaState, node: NodeId, settings: &Settings, dir: &Path) -> Result<(), ClusterError> {
    let Some(node) = view.node(node) else { return Ok(()) };
    let file = dir.join(FILE);
    let location = [
        ("host", Some(&node.host), Some(&settings.host)),
        ("rack", node.rack.as_ref(), settings.rack.as_ref()),
        ("zone", node.zone.as_ref(), settings.zone.as_ref()),
    ];
    for (key, stored, wanted) in location {
        if stored.map(Name::as_str) == wanted.map(String::as_str) {
            continue;
        }
        let undo = stored.map_or_else(|| format!("remove `{key}`"), |stored| format!("restore `{key} = \"{stored}\"`"));
        return Err(refusal(
            format!(
                "{}: `{key}` cannot be changed after a node has joined, because data placement depends on it",
                file.display()
            ),
            format!(
                "{undo} and start the daemon. To change it, drain and remove node {}, then join again with --{key}: \
                 docs/operate/hosts-and-disks.md",
                node.name
            ),
        ));
    }
    match settings.family_mismatch() {
        // A single host works regardless.
        Some(mismatch) if view.hosts.nodes.len() > 1 => Err(refusal(
            format!("{}: {mismatch}", file.display()),
            format!("set `listen = \"[::]:{}\"` and start the daemon", settings.listen.port()),
        )),
        _ => Ok(()),
    }
}

/// Logs settings that are valid, but cannot take effect on this host at present.
pub(crate) fn warn(settings: &Settings) {
    if let Some(mismatch) = settings.family_mismatch() {
        tracing::warn!("other hosts cannot reach this one: {mismatch}");
    }
    if let (Some(interface), Ok(found)) = (&settings.service_interface, xsan_env::addresses::interfaces())
        && found.iter().all(|found| found.name != *interface)
    {
        tracing::warn!(interface, "service_interface does not exist: service addresses cannot use it until it does");
    }
}

pub(crate) fn record_name(dir: &Path, name: &str) -> Result<(), ClusterError> {
    xsan_storage::files::replace(&dir.join(NAME_FILE), name.as_bytes(), super::FILE_MODE)
}

/// Waits for current metadata, checks the settings against it, and renames the node if `name` was edited.
///
/// # Errors
/// A changed setting is refused. The daemon must stop.
pub async fn apply(member: &Member, node: NodeId, settings: &Settings, dir: &Path) -> Result<(), ClusterError> {
    let wanted = &settings.name;
    let recorded = input::read_to_string(dir.join(NAME_FILE), input::SMALL_FILE_BYTES_MAX).ok();
    loop {
        wait_for_newest(&member.env, &member.group).await;
        let view = member.view();
        check(&view, node, settings, dir)?;
        let Some(current) = view.node(node).map(|node| &node.name).filter(|name| name.as_str() != wanted) else {
            break;
        };
        if recorded.as_ref().is_none_or(|recorded| recorded == wanted) {
            tracing::warn!(%current, setting = wanted, "the cluster has another name for this node: update `name` in {FILE}");
            break;
        }
        match member.propose(Command::RenameNode { node, name: wanted.parse()? }).await {
            Ok(_) => {
                tracing::info!(from = %current, to = wanted, "renamed this node, because `name` in {FILE} changed")
            }
            Err(ClusterError::Meta(MetaError::NameTaken)) => {
                return Err(refusal(
                    format!(
                        "{}: `name` cannot be changed to {wanted}: another node has that name",
                        dir.join(FILE).display()
                    ),
                    format!("restore `name = \"{current}\"` or choose an unused name, and start the daemon"),
                ));
            }
            Err(error) if error.kind() == ErrorKind::Unavailable => {}
            Err(error) => return Err(error),
        }
    }
    if recorded.as_ref() != Some(wanted)
        && let Err(error) = record_name(dir, wanted)
    {
        tracing::warn!(%error, "cannot record the node's name");
    }
    Ok(())
}
