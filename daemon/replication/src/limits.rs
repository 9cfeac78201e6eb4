//! Which groups and members a site accepts. Pure.

use crate::records::{AllGuests, GROUPS_MAX, Group, Named, Peer};
use crate::{Result, invalid, refused};
use raft_meta::{MetaState, Name};
use xsan_api::command;
use xsan_types::{ErrorKind, VolumeId};

/// The default interval of a group.
pub(crate) const EVERY_SECONDS: u32 = 60;

/// Checks that a group, or a plan of all guests, can be created.
pub(crate) fn check_new(view: &MetaState, name: &str, peer: &str) -> Result<()> {
    name.parse::<Name>()?;
    if Group::get(view, name)?.is_some() || AllGuests::get(view, name)?.is_some() {
        return Err(refused(ErrorKind::Exists, format!("replication group {name} exists already"), "use another name"));
    }
    if Peer::get(view, peer)?.is_none() {
        let next_step = format!("invite it with `{}`", command!("replication invite {}", peer));
        return Err(refused(ErrorKind::NotFound, format!("this cluster has no peer {peer:?}"), &next_step));
    }
    if Group::all(view).count() >= GROUPS_MAX {
        return invalid(format!("a cluster can have {GROUPS_MAX} replication groups"), "");
    }
    Ok(())
}

/// Whether a volume may join the group `name`.
pub(crate) fn is_free(view: &MetaState, name: &str, volume: VolumeId) -> bool {
    view.replicated(volume).map_or(view.incomplete(volume).is_none(), |it| it.group == name)
}

/// Why the group of a guest lacks a volume that is not free, and the remedy.
pub(crate) fn why_taken(view: &MetaState, volume: VolumeId, name: &str) -> String {
    view.replicated(volume).map_or_else(
        || format!("volume {name} is incomplete"),
        |it| format!("volume {name} is already in group {} (give the guest a clone, or back it up)", it.group),
    )
}
