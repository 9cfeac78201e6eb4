//! Orders to rebuild the missing shards of a segment, which the owner of a volume sends to a helper on another host
//! (docs/design/placement.md#helpers).

use crate::rpc::{self, Operation, Request};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_pool::{Filled, Helper, Order};
use xsan_types::{Epoch, SegmentName, ShardIndex};
use xsan_wire::{Class, Peer};

/// The JSON form of an [`Order`]. Fields are added, never changed.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Order")]
struct OrderFields {
    segment: SegmentName,
    segment_bytes: u64,
    missing: Vec<ShardIndex>,
    epoch: Epoch,
    gives_way: bool,
}

/// The JSON form of [`Filled`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Filled")]
struct FilledFields {
    missing: Vec<ShardIndex>,
    gives_way: bool,
}

/// Asks a host to execute an order.
#[derive(Serialize, Deserialize)]
pub struct Rebuild(#[serde(with = "OrderFields")] pub Order);

/// The response to [`Rebuild`].
#[derive(Serialize, Deserialize)]
pub struct Rebuilt(#[serde(with = "FilledFields")] pub Filled);

impl Request for Rebuild {
    const OPERATION: Operation = Operation::Rebuild;
    // Orders wait for permits, and must not delay heartbeats or the metadata.
    const CLASS: Class = Class::Bulk;
    type Response = Rebuilt;
}

/// A helper on another host.
pub struct RemoteHelper(pub Arc<Peer>);

impl Helper for RemoteHelper {
    fn fill(&self, order: Order, patience: Duration) -> BoxFuture<'static, Option<Filled>> {
        let peer = Arc::clone(&self.0);
        Box::pin(async move { Some(rpc::call(&peer, &Rebuild(order), patience).await?.0) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_their_answers_travel_as_they_always_did() {
        let request = r#"{"segment":{"volume":7,"generation":2,"number":9,"pg":{"pool":1,"index":3}},"segment_bytes":4096,"missing":[1,5],"epoch":12,"gives_way":false}"#;
        let read: Rebuild = serde_json::from_str(request).expect("an order");
        assert_eq!((read.0.segment.number, read.0.segment_bytes, read.0.epoch), (9, 4096, Epoch(12)));
        assert_eq!(serde_json::to_string(&read).expect("JSON"), request);
        let answer = Rebuilt(Filled { missing: vec![ShardIndex(5)], gives_way: true });
        assert_eq!(serde_json::to_string(&answer).expect("JSON"), r#"{"missing":[5],"gives_way":true}"#);
    }
}
