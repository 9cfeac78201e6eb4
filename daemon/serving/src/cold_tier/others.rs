//! Reads of a pool's bucket by other hosts: to confirm an upload (P13), and on behalf of a host that lacks the bucket.

use raft_meta::MetaState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::cold_readers::{Unshared, domain_of, domains_needed};
use xsan_cluster::maps::answers;
use xsan_cluster::peers::Peers;
use xsan_cluster::rpc;
use xsan_env::{Buf, Mutex};
use xsan_pool::Answer;
use xsan_tier::PIECE_BYTES;
use xsan_types::{NodeId, PoolId, SegmentName};
use xsan_wire::Class;

/// A little longer than a host waits for the bucket.
const READ_WITHIN: Duration = Duration::from_secs(25);

/// Asks a host to read at most [`PIECE_BYTES`] from the bucket as it sees it. The response is empty if the object is not there.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadCold {
    pub pool: PoolId,
    pub segment: SegmentName,
    pub range: Range<u64>,
    pub is_fresh: bool,
}

xsan_cluster::request!(ReadCold -> raw Class::Guest);

/// Who can confirm an upload.
#[derive(Clone, Default)]
struct Confirmers {
    /// The online hosts in other failure domains, each with its domain.
    hosts: Vec<(NodeId, String)>,
    /// How many of those domains must.
    needed: usize,
}

/// The other hosts, as readers of one pool's bucket.
pub(super) struct Others {
    peers: Arc<dyn Peers>,
    pool: PoolId,
    /// Empty unless some host cannot read the bucket.
    holders: Vec<NodeId>,
    confirmers: Mutex<Confirmers>,
}

impl Others {
    pub fn new(peers: &Arc<dyn Peers>, view: &MetaState, pool: PoolId) -> Arc<Self> {
        let holders = Unshared::of(view, pool).map(|it| it.holders).unwrap_or_default();
        let this = Self { peers: Arc::clone(peers), pool, holders, confirmers: Mutex::default() };
        this.follow(view);
        Arc::new(this)
    }

    pub fn follow(&self, view: &MetaState) {
        // A process that runs all nodes has no other host.
        let Some((own, pool)) = self.peers.own().zip(view.pools.get(&self.pool)) else { return };
        let own = view.node(own).map(|node| domain_of(node, pool));
        let online = view.data_nodes().filter(|node| answers(node.state)).map(|node| (node.id, domain_of(node, pool)));
        let hosts = online.filter(|(_, domain)| Some(domain) != own.as_ref()).collect();
        *self.confirmers.lock() = Confirmers { hosts, needed: domains_needed(view, pool).saturating_sub(1) };
    }

    /// `None` if the host does not respond, or cannot use the bucket.
    async fn read_at(&self, node: NodeId, segment: SegmentName, range: Range<u64>, is_fresh: bool) -> Option<Vec<u8>> {
        let (peer, mut bytes) = (self.peers.connection(node)?, Vec::new());
        for start in range.clone().step_by(PIECE_BYTES as usize) {
            let range = start..range.end.min(start + PIECE_BYTES);
            bytes.extend(rpc::call(&peer, &ReadCold { pool: self.pool, segment, range, is_fresh }, READ_WITHIN).await?);
        }
        Some(bytes)
    }

    /// Has hosts of enough other failure domains read the end of a new object. The segment selects the first, to spread the load.
    pub async fn confirm(self: Arc<Self>, segment: SegmentName, offset: u64, tail: Vec<u8>) -> Result<(), String> {
        let (Confirmers { mut hosts, needed }, mut confirmed) = (self.confirmers.lock().clone(), BTreeSet::new());
        let first = segment.number.checked_rem(hosts.len() as u64).unwrap_or(0);
        hosts.rotate_left(first as usize);
        for (node, domain) in hosts {
            if confirmed.len() < needed
                && !confirmed.contains(&domain)
                && self.read_at(node, segment, offset..offset + tail.len() as u64, true).await.as_ref() == Some(&tail)
            {
                confirmed.insert(domain);
            }
        }
        match confirmed.len() {
            count if count < needed => Err(format!("{count} of the {needed} other hosts that must read {segment} did")),
            _ => Ok(()),
        }
    }

    /// Reads an object `here`, or through the hosts that may have it. It is missing only if none of them has it.
    pub async fn read(
        self: Arc<Self>,
        here: Answer<Option<Buf>>,
        segment: SegmentName,
        range: Range<u64>,
        is_fresh: bool,
    ) -> Result<Option<Buf>, String> {
        let own = self.peers.own();
        let is_holder = self.holders.is_empty() || own.is_none_or(|own| self.holders.contains(&own));
        let mut outcome = if is_holder { here.await } else { Ok(None) };
        for &node in self.holders.iter().filter(|node| Some(**node) != own) {
            if matches!(outcome, Ok(Some(_))) {
                break;
            }
            match self.read_at(node, segment, range.clone(), is_fresh).await {
                None => outcome = Err("a host that has the bucket does not respond, or cannot read it".to_owned()),
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) => outcome = Ok(Some(Buf::copied(&bytes))),
            }
        }
        outcome
    }
}
