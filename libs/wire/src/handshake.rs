//! Who talks to whom, and in which version. Pure: messages and the rules by which they are judged.
//!
//! The client says hello, the server welcomes or refuses. These three messages must be understood by every release for
//! ever, so they only grow at their end, and what a reader does not know there it skips. Bytes: docs/protocol/wire.md.

use crate::codec::{Field, Malformed, Reader, VERSION, enumerations, structures};
use xsan_types::{ClusterId, NodeId};

/// What a connection is for. Each class has its own connection, so that none waits behind another's bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// Guests wait for it: appends, flushes, confirmations, reads.
    Guest,
    /// Nobody waits: sealed shards, repair, rebuild, scrub, lists.
    Bulk,
    /// Small and urgent: consensus and membership. A queue of guest data must not look like a dead node.
    Control,
}

impl Class {
    /// All of them, in order.
    pub const ALL: [Self; 3] = [Self::Guest, Self::Bulk, Self::Control];
}

/// First message of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Oldest and newest wire version the client speaks, by number: it may speak versions unknown here.
    pub versions: (u16, u16),
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Who it is.
    pub node: NodeId,
    /// Number of its process, drawn at its start: tells a restarted node from two that claim the same id.
    pub instance: u64,
    /// Whom it wants.
    pub target: NodeId,
    /// What for.
    pub class: Class,
    /// Number of the client's link, drawn once for all connections that follow each other on it: a newer connection
    /// replaces the older one, so that nothing of the older one begins after it.
    pub link: u64,
}

/// Answer of a server that agrees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Number of the version that holds from now on: the newest that both speak.
    pub version: u16,
    /// Who the server is.
    pub node: NodeId,
    /// Number of its process.
    pub instance: u64,
    /// Requests that may be unanswered at a time.
    pub requests_max: u32,
    /// Bytes that they may have together, their answers' included. A single larger request may go alone.
    pub bytes_max: u64,
}

/// Why a server does not agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No version that both speak.
    #[error(
        "the peer supports wire versions {0} to {1}, this node supports {VERSION} to {VERSION}: upgrade the older release"
    )]
    Version(u16, u16),
    /// Two clusters.
    #[error("the peer belongs to another cluster: check the address, or remove this node's data and join again")]
    Cluster,
    /// Somebody else lives at that address.
    #[error("that address belongs to node {0}, not to the expected node: the recorded address is out of date")]
    Target(u32),
    /// The certificate was given to another node.
    #[error(
        "the certificate belongs to node {0}, not to this node: check whether its directory was copied from another host"
    )]
    Certificate(u32),
    /// The server does not count this node among the members.
    #[error("the peer does not know this node as a member: it was removed, or has not joined yet")]
    NotAdmitted,
    /// As many connections as there may be.
    #[error("the peer has too many connections: retry later")]
    Busy,
    /// It is shutting down.
    #[error("the peer is shutting down: retry later")]
    Stopping,
    /// The hello made no sense.
    #[error("the peer did not understand the handshake: check that both hosts run XSAN")]
    Malformed,
    /// The client's certificate was replaced by a rotation.
    #[error(
        "the peer refuses this node's certificate because it was rotated: if the node's directory was restored from a \
         backup, join the host again with `xsan node join --replace`"
    )]
    Retired,
    /// A reason of a newer release.
    #[error("the peer refused for a reason (number {0}) that this release does not know")]
    Other(u16),
}

impl Refusal {
    /// Names the version that this build speaks.
    pub(crate) const VERSION: Self = Self::Version(VERSION, VERSION);
}

impl Field for Refusal {
    const BYTES_MIN: usize = 10;

    fn put(&self, out: &mut Vec<u8>) {
        let (number, first, second): (u16, u32, u32) = match *self {
            Self::Version(oldest, newest) => (1, oldest.into(), newest.into()),
            Self::Cluster => (2, 0, 0),
            Self::Target(node) => (3, node, 0),
            Self::Certificate(node) => (4, node, 0),
            Self::NotAdmitted => (5, 0, 0),
            Self::Busy => (6, 0, 0),
            Self::Stopping => (7, 0, 0),
            Self::Malformed => (8, 0, 0),
            Self::Retired => (9, 0, 0),
            Self::Other(number) => (number, 0, 0),
        };
        (number, (first, second)).put(out);
    }

    fn get(input: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (number, (first, second)): (u16, (u32, u32)) = input.get()?;
        let version = |number: u32| u16::try_from(number).unwrap_or(u16::MAX);
        Ok(match number {
            1 => Self::Version(version(first), version(second)),
            2 => Self::Cluster,
            3 => Self::Target(first),
            4 => Self::Certificate(first),
            5 => Self::NotAdmitted,
            6 => Self::Busy,
            7 => Self::Stopping,
            8 => Self::Malformed,
            9 => Self::Retired,
            other => Self::Other(other),
        })
    }
}

enumerations! {
    Class { Guest = 1, Bulk = 2, Control = 3 } else "unknown class of connection"
}

structures! {
    Hello { versions: (u16, u16), cluster: ClusterId, node: NodeId, instance: u64, target: NodeId, class: Class, link: u64 }
    Welcome { version: u16, node: NodeId, instance: u64, requests_max: u32, bytes_max: u64 }
}

impl Hello {
    /// Judges a hello as the node `node` of `cluster`. `certified`: the node that the client's certificate names, if
    /// there is one.
    ///
    /// # Errors
    /// [`Refusal`]: what to answer. The cluster comes first: a stranger learns nothing else.
    pub fn judge(&self, cluster: ClusterId, node: NodeId, certified: Option<NodeId>) -> Result<(), Refusal> {
        if self.cluster != cluster {
            return Err(Refusal::Cluster);
        }
        if let Some(certified) = certified.filter(|certified| *certified != self.node) {
            return Err(Refusal::Certificate(certified.0));
        }
        if self.target != node {
            return Err(Refusal::Target(node.0));
        }
        (self.versions.0..=self.versions.1).contains(&VERSION).ok_or(Refusal::VERSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);

    fn hello() -> Hello {
        Hello {
            versions: (3, 3),
            cluster: CLUSTER,
            node: NodeId(2),
            instance: 99,
            target: NodeId(5),
            class: Class::Bulk,
            link: 44,
        }
    }

    #[test]
    fn a_peer_that_lacks_this_version_is_refused() {
        let judge = |versions| Hello { versions, ..hello() }.judge(CLUSTER, NodeId(5), None);
        assert_eq!(judge((1, 3)), Ok(()));
        assert_eq!(judge((1, 9)), Ok(()));
        for outside in [(0, 0), (1, 2), (4, 9), (9, 2), (u16::MAX, u16::MAX)] {
            assert_eq!(judge(outside), Err(Refusal::Version(3, 3)), "{outside:?}");
        }
    }

    #[test]
    fn each_contradiction_is_refused_by_name() {
        assert_eq!(hello().judge(ClusterId(8), NodeId(5), None), Err(Refusal::Cluster));
        assert_eq!(hello().judge(CLUSTER, NodeId(6), None), Err(Refusal::Target(6)));
        assert_eq!(hello().judge(CLUSTER, NodeId(5), Some(NodeId(3))), Err(Refusal::Certificate(3)));
        assert_eq!(hello().judge(CLUSTER, NodeId(5), Some(NodeId(2))), Ok(()));
    }

    #[test]
    fn messages_of_a_newer_release_are_understood_as_far_as_they_are_known() {
        let mut bytes = Vec::new();
        hello().put(&mut bytes);
        bytes.extend_from_slice(b"something new");
        assert_eq!(Reader::new(&bytes).get(), Ok(hello()));
        assert!(Reader::new(&bytes[..20]).get::<Hello>().is_err());
        let mut bytes = Vec::new();
        Refusal::Other(77).put(&mut bytes);
        assert_eq!(Reader::new(&bytes).get(), Ok(Refusal::Other(77)));
    }
}
