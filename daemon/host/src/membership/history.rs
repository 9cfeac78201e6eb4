//! Asks the other hosts for their history of the metadata at a start, and halts this host if there are two (docs/design/history.md).

use super::{Membership, rejoin};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::rpc::{Operation, Request};
use xsan_node::Node;
use xsan_wire::{CallError, ServiceId};

/// How long a start waits for a host that does not respond. A later response prevents no divergence, but still reveals it.
const ASK_FOR: Duration = Duration::from_secs(2);

/// Asks a host for the history that it knows of.
#[derive(Serialize, Deserialize)]
pub(super) struct History;

impl Request for History {
    const OPERATION: Operation = Operation::History;
    type Response = Vec<u8>;

    fn encode(statement: Vec<u8>) -> Option<Vec<u8>> {
        Some(statement)
    }

    fn decode(statement: Vec<u8>) -> Option<Vec<u8>> {
        Some(statement)
    }
}

impl Membership {
    /// Runs until it is aborted.
    pub async fn guard_history(self: Arc<Self>, storage: Arc<Node>) {
        let group = &self.member.group;
        self.exchange_histories(ASK_FOR / 8).await;
        group.allow_elections();
        if group.status().wait_for(|_| group.known_history().has_diverged()).await.is_err() {
            return;
        }
        loop {
            // Open volumes need no quorum, so only this stops them.
            let close = join_all(storage.device_ids().into_iter().map(|device| storage.remove_device(device)));
            futures::future::join3(close, self.exchange_histories(ASK_FOR / 2), self.member.env.sleep(ASK_FOR)).await;
        }
    }

    /// The peers learn this host's history from the greeting that precedes the request.
    async fn exchange_histories(&self, retry_after: Duration) {
        let (env, known) = (&self.member.env, self.member.group.known_history());
        let ask = |node| {
            env.timeout(ASK_FOR, async move {
                let peer = self.links.peer(node);
                loop {
                    peer.end_backoff();
                    match peer
                        .request(History::CLASS, ServiceId::MEMBERSHIP, History::OPERATION as u16, b"null", ASK_FOR)
                        .await
                    {
                        Ok(statement) => return known.compare(node, &statement),
                        // Its daemon, or the network, may be about to start.
                        Err(CallError::Unavailable) => env.sleep(retry_after).await,
                        Err(_) => return,
                    }
                }
            })
        };
        join_all(rejoin::peers(&self.member.view(), &self.identity).into_iter().map(ask)).await;
    }
}
