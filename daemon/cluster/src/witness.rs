//! What the witness refuses (docs/design/hosts.md#the-witness).

use crate::{ClusterError, refused};
use raft_meta::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xsan_api::text::names;
use xsan_types::{ErrorKind, NodeId};

/// What each voter sends to the others at every heartbeat. Fields are added, never changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contacts {
    /// The voters whose messages it receives.
    pub hears: BTreeSet<NodeId>,
    /// How many of them also receive its messages.
    pub links: usize,
}

/// Checks that a node may open volumes and use their keys.
///
/// # Errors
/// It is the witness.
pub fn refuse(view: &MetaState, node: Option<NodeId>) -> Result<(), ClusterError> {
    let Some(witness) = view.witness().filter(|witness| Some(witness.id) == node) else { return Ok(()) };
    let hosts: Vec<&str> = view.data_nodes().map(|node| node.name.as_str()).collect();
    Err(refused(
        ErrorKind::Invalid,
        format!("node {} is a witness, which neither opens volumes nor holds their keys", witness.name),
        format!("use one of the hosts: {}", names(&hosts)),
    ))
}
