//! The witness: a node that votes, has no positions and serves no volumes (docs/design/hosts.md#the-witness).
//! Its record is specified in docs/format/records.md.

use crate::error::MetaError;
use crate::hosts::Candidacy;
use crate::name::Name;
use crate::records::{Record, Table};
use crate::state::{MetaState, Node, NodeState};
use serde::{Deserialize, Serialize};
use xsan_types::{DeviceId, NodeId};

/// Why a command that concerns the witness is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    /// Two witnesses could outvote both hosts.
    #[error("the cluster already has the witness {0}; if that has failed, add --replace")]
    Exists(Name),
    /// It would fail together with this node.
    #[error("a witness needs a machine of its own, but node {0} has the same host; use another machine or --host")]
    SharesHost(Name),
    /// A replacement or a repeated join lacks the flag.
    #[error("{0} is a witness: add --witness, or remove it first with `xsan node remove {0}`")]
    IsWitness(Name),
    /// The inverse.
    #[error("{0} is not a witness: omit --witness, or remove it first with `xsan node remove {0}`")]
    IsNoWitness(Name),
    /// The device would have to hold pool data.
    #[error(
        "a witness holds no pool data, so its disks have no class and it cannot take the data disks of other nodes"
    )]
    HoldsNoData,
}

impl From<WitnessError> for MetaError {
    fn from(error: WitnessError) -> Self {
        Self::Witness(Box::new(error))
    }
}

#[derive(Serialize, Deserialize)]
struct Witness(NodeId);

impl Record for Witness {
    const TABLE: Table = Table::Witness;
}

impl MetaState {
    /// The witness, unless it was removed.
    pub fn witness(&self) -> Option<&Node> {
        self.node(self.record::<Witness>(None, "").ok()??.0)
    }

    /// Whether a node is the witness.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.witness().is_some_and(|witness| witness.id == node)
    }

    /// Whether a device belongs to the witness.
    pub fn is_on_witness(&self, device: DeviceId) -> bool {
        self.witness().is_some_and(|witness| self.devices.get(&device).is_some_and(|it| it.node == witness.id))
    }

    /// The nodes that can hold pool data and serve volumes, whether or not they are online.
    pub fn data_nodes(&self) -> impl Iterator<Item = &Node> {
        let witness = self.witness().map(|node| node.id);
        self.nodes.values().filter(move |node| node.state != NodeState::Removed && Some(node.id) != witness)
    }

    /// Checks that a host may join in this role. A node never changes its role.
    ///
    /// # Errors
    /// Why it is refused.
    pub fn check_role(&self, candidacy: &Candidacy, is_witness: bool) -> Result<(), WitnessError> {
        let replaced = self.node_named(candidacy.name.as_str()).filter(|_| candidacy.replaces).map(|node| node.id);
        if let Some(known) = replaced.or_else(|| self.admitted_before(candidacy)) {
            return match (self.is_witness(known), is_witness) {
                (true, false) => Err(WitnessError::IsWitness(candidacy.name.clone())),
                (false, true) => Err(WitnessError::IsNoWitness(candidacy.name.clone())),
                _ => Ok(()),
            };
        }
        let shares_host = |node: &&Node| node.host == candidacy.host && !self.single_host;
        let neighbor = match (self.witness(), is_witness) {
            (Some(witness), true) => return Err(WitnessError::Exists(witness.name.clone())),
            (None, true) => self.data_nodes().find(shares_host),
            (witness, false) => witness.filter(shares_host),
        };
        neighbor.map_or(Ok(()), |node| Err(WitnessError::SharesHost(node.name.clone())))
    }

    pub(crate) fn admit_witness(&mut self, candidacy: &Candidacy) -> Result<NodeId, MetaError> {
        self.check_role(candidacy, true)?;
        let node = self.admit(candidacy)?;
        self.set_witness(node);
        Ok(node)
    }

    pub(crate) fn set_witness(&mut self, node: NodeId) {
        self.insert_record(None, "", &Witness(node));
    }
}
