//! Orders to rebuild the missing shards of a segment, which the owner of a volume sends to a helper on another host
//! (docs/design/placement.md#helpers).

use crate::rpc::{self, Operation, Request};
use lsm_block::store::Holes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::runtime::BoxFuture;
use xsan_pool::{Helper, Order};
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
}

/// Asks a host to execute an order.
#[derive(Serialize, Deserialize)]
pub struct Rebuild(#[serde(with = "OrderFields")] pub Order);

/// The response to [`Rebuild`].
#[derive(Serialize, Deserialize)]
pub struct Rebuilt {
    /// The positions that are still missing.
    pub missing: Vec<ShardIndex>,
    /// Release 0.3.0 requires this field, and ignores its value.
    pub gives_way: bool,
}

impl Request for Rebuild {
    const OPERATION: Operation = Operation::Rebuild;
    // Orders wait for permits, and must not delay heartbeats or the metadata.
    const CLASS: Class = Class::Bulk;
    type Response = Rebuilt;
}

/// A helper on another host.
pub struct RemoteHelper(pub Arc<Peer>);

impl Helper for RemoteHelper {
    fn repair(&self, order: Order, patience: Duration) -> BoxFuture<'static, Option<Holes>> {
        let peer = Arc::clone(&self.0);
        Box::pin(async move { Some(Holes(rpc::call(&peer, &Rebuild(order), patience).await?.missing)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_and_their_answers_are_compatible_with_the_previous_release() {
        let request = r#"{"segment":{"volume":7,"generation":2,"number":9,"pg":{"pool":1,"index":3}},"segment_bytes":4096,"missing":[1,5],"epoch":12,"gives_way":false}"#;
        let read: Rebuild = serde_json::from_str(request).expect("an order");
        assert_eq!((read.0.segment.number, read.0.segment_bytes, read.0.epoch), (9, 4096, Epoch(12)));
        assert_eq!(serde_json::to_string(&read).expect("JSON"), request.replace(r#","gives_way":false"#, ""));
        let answer = Rebuilt { missing: vec![ShardIndex(5)], gives_way: true };
        assert_eq!(serde_json::to_string(&answer).expect("JSON"), r#"{"missing":[5],"gives_way":true}"#);
    }
}
