//! Orders to fill missing positions, between an owner's host and a helper's (RFC 0033).

use crate::serving::volumes::VolumeManager;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_pool::{Filled, Helper, Order};
use xsan_types::{Epoch, SegmentName, ShardIndex};
use xsan_wire::{Class, Peer, ServiceId};

/// An [`Order`] as it travels. JSON: fields are added, never changed.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Order")]
struct OrderFields {
    segment: SegmentName,
    segment_bytes: u64,
    missing: Vec<ShardIndex>,
    epoch: Epoch,
    #[serde(default)]
    gives_way: bool,
}

/// The same of [`Filled`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Filled")]
struct FilledFields {
    missing: Vec<ShardIndex>,
    gives_way: bool,
}

/// The body of the request.
#[derive(Serialize, Deserialize)]
pub(crate) struct Request(#[serde(with = "OrderFields")] pub Order);

/// The body of its answer.
#[derive(Serialize, Deserialize)]
pub(crate) struct Answer(#[serde(with = "FilledFields")] pub Filled);

/// Another host. One of an older release refuses every order.
pub(crate) struct RemoteHelper(pub Arc<Peer>);

impl Helper for RemoteHelper {
    fn fill(&self, order: Order, patience: Duration) -> BoxFuture<'static, Option<Filled>> {
        let peer = Arc::clone(&self.0);
        Box::pin(async move {
            let body = serde_json::to_vec(&Request(order)).ok()?;
            // Orders wait for turns: they are to take no room from heartbeats and the metadata.
            let answer = peer.request(Class::Bulk, ServiceId::MEMBERSHIP, crate::membership::FILL, &body, patience);
            serde_json::from_slice(&answer.await.ok()?).ok().map(|Answer(filled)| filled)
        })
    }
}

/// Carries out an order in this process. `None`: it is not done.
pub async fn carry_out(volumes: &VolumeManager, order: Order) -> Option<Filled> {
    let pool = volumes.pools().get(order.segment.pg.pool)?;
    tokio::select! {
        biased;
        // A daemon that ends waits for all requests of other nodes.
        () = volumes.closing() => None,
        filled = pool.help(order) => filled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_their_answers_travel_as_they_always_did() {
        let request = r#"{"segment":{"volume":7,"generation":2,"number":9,"pg":{"pool":1,"index":3}},"segment_bytes":4096,"missing":[1,5],"epoch":12,"gives_way":false}"#;
        let read: Request = serde_json::from_str(request).expect("an order");
        assert_eq!((read.0.segment.number, read.0.segment_bytes, read.0.epoch), (9, 4096, Epoch(12)));
        assert_eq!(serde_json::to_string(&read).expect("JSON"), request);
        let answer = Answer(Filled { missing: vec![ShardIndex(5)], gives_way: true });
        assert_eq!(serde_json::to_string(&answer).expect("JSON"), r#"{"missing":[5],"gives_way":true}"#);
    }

    #[test]
    fn an_order_that_does_not_say_whether_to_give_way_is_understood() {
        let request = r#"{"segment":{"volume":7,"generation":2,"number":9,"pg":{"pool":1,"index":3}},"segment_bytes":4096,"missing":[1],"epoch":12}"#;
        let Request(order) = serde_json::from_str(request).expect("an order");
        assert!(!order.gives_way);
    }
}
