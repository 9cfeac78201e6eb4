//! The former names of methods that were public in a release.

use crate::addresses::ServiceAddresses;
use crate::cold_tier::ColdTiers;
use crate::pools::Pools;
use crate::qos::latency::Latency;
use crate::qos::{Pressure, Qos, VolumeQos};
use crate::volumes::findings::Findings;
use crate::volumes::{Attached, VolumeManager};
use std::collections::BTreeMap;
use std::sync::Arc;
use xsan_cluster::ClusterError;
use xsan_cluster::report::{Finding, Growth, TierReport};
use xsan_env::runtime::BoxFuture;
use xsan_types::{NodeId, PoolId, VolumeId};

/// Adds hidden methods to a type. `fn old(arguments) -> Type = new;` calls `new` on the target that the closure selects.
#[doc(hidden)]
#[macro_export]
macro_rules! delegate {
    ($type:ty as $receiver:ty, |$this:ident| $target:expr;
        $(fn $old:ident($($name:ident: $input:ty),*) $(-> $output:ty)? = $new:ident;)*
        $(async fn $old_async:ident($($name_async:ident: $input_async:ty),*) -> $output_async:ty = $new_async:ident;)*
    ) => {
        #[doc(hidden)]
        impl $type {
            $(pub fn $old(self: &$receiver, $($name: $input),*) $(-> $output)? {
                let $this = self;
                $target.$new($($name),*)
            })*
            $(pub async fn $old_async(&self, $($name_async: $input_async),*) -> $output_async {
                let $this = self;
                $target.$new_async($($name_async),*).await
            })*
        }
    };
}

delegate! { Attached as Self, |this| this;
    fn move_away() = mark_moved;
    fn is_in_care() -> bool = is_for_repair;
}
delegate! { VolumeManager as Self, |this| this;
    fn shares() -> &Arc<Qos> = qos;
    fn wanted(id: VolumeId) -> Option<Arc<Attached>> = claim;
    fn let_go(id: VolumeId) -> Option<Arc<Attached>> = evict;
    fn wait_no_longer() = stop_waiting_for_space;
    fn growths_told() -> BTreeMap<PoolId, Growth> = growth_reports;
    async fn attach_for_care(id: VolumeId) -> Result<Arc<Attached>, ClusterError> = attach_for_repair;
    async fn end_care(id: VolumeId) -> Result<bool, ClusterError> = end_repair;
}
delegate! { Pools as Self, |this| this;
    fn tiers_told() -> BTreeMap<PoolId, TierReport> = tier_reports;
    fn look() = poll_soon;
    async fn ask() -> Result<(), ClusterError> = poll;
}
delegate! { Qos as Arc<Self>, |this| this;
    fn hear(node: NodeId, pressure: Pressure) = receive;
    fn share() -> Arc<VolumeQos> = add_volume;
}
delegate!(Qos as Self, |this| this; fn tell_by(tell: impl Fn(Pressure) + Send + Sync + 'static) = publish_with;);
delegate!(VolumeQos as Self, |this| this; fn gave_way() -> u64 = throttled_micros;);
delegate!(VolumeQos as Arc<Self>, |this| this; fn turn(bytes: u64) -> Option<BoxFuture<'static, ()>> = admit;);
delegate!(Latency as Self, |this| this; fn told(qos: &VolumeQos) -> xsan_api::GuestLatency = report;);
delegate!(Findings as Self, |this| this; fn last_words(view: &raft_meta::MetaState) -> Vec<Finding> = retained;);
delegate!(ServiceAddresses as Self, |this| this; fn look() = reconcile_soon;);
delegate! { ColdTiers as Self, |this| this;
    fn told(pools: &BTreeMap<PoolId, Arc<xsan_pool::Pool>>) -> BTreeMap<PoolId, TierReport> = reports;
}
