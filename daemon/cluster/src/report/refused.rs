//! Clients that have asked for a volume that they may not open (docs/design/security.md#grants).

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::Duration;
use xsan_env::{Moment, Mutex};
use xsan_types::{NodeId, VolumeId};

/// How long a refusal is reported. A guest that waits asks again every few seconds.
const KEPT_FOR: Duration = Duration::from_secs(15 * 60);
/// Beyond this number, the oldest refusal is forgotten.
const KEPT_MAX: usize = 256;

/// A client that was refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RefusedClient {
    /// The volume.
    pub volume: VolumeId,
    /// Who has asked for it.
    pub peer: RefusedPeer,
}

/// The other end of a refused connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RefusedPeer {
    /// A TCP client without a grant.
    Machine {
        /// Where it came from.
        address: IpAddr,
        /// The client whose valid certificate it had.
        client: Option<String>,
        /// It asked for a snapshot.
        is_reader: bool,
    },
    /// A confined process.
    Process {
        /// The node of its host.
        node: Option<NodeId>,
        /// The ID of its user.
        user: u32,
        /// The guest whose QEMU it is.
        guest: Option<String>,
    },
}

/// The recent refusals of a host, oldest first.
#[derive(Default)]
pub struct RefusedClients(Mutex<VecDeque<(RefusedClient, Moment)>>);

impl RefusedClients {
    /// Notes a refusal.
    pub fn note(&self, client: RefusedClient, now: Moment) {
        let mut kept = self.0.lock();
        kept.retain(|(known, _)| *known != client);
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back((client, now));
    }

    /// Forgets the refusal of a client that has been admitted since.
    pub fn forget(&self, client: &RefusedClient) {
        self.0.lock().retain(|(known, _)| known != client);
    }

    /// The refusals to report, in an order that repetitions do not change.
    pub fn recent(&self, now: Moment) -> Vec<RefusedClient> {
        let mut kept = self.0.lock();
        kept.retain(|(_, at)| now.since(*at) < KEPT_FOR);
        let mut recent: Vec<_> = kept.iter().map(|(client, _)| client.clone()).collect();
        recent.sort();
        recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_bounded_and_expire_unless_they_are_repeated() {
        let (refused, peer) = (RefusedClients::default(), RefusedPeer::Process { node: None, user: 1, guest: None });
        let client = |id| RefusedClient { volume: VolumeId(id), peer: peer.clone() };
        (0..1000).for_each(|id| refused.note(client(id), Moment(0)));
        let later = Moment(0).after(KEPT_FOR / 2);
        refused.note(client(999), later);
        assert_eq!(refused.recent(later).len(), KEPT_MAX);
        assert_eq!(refused.recent(Moment(0).after(KEPT_FOR)), [client(999)]);
    }
}
