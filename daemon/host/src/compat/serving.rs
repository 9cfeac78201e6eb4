//! The released paths of `serving`, `membership` and their methods on [`Host`]. The code is in [`xsan_serving`].
#![allow(missing_docs, reason = "hidden aliases")]

use self::membership::*;
use crate::host::Host;
use raft_meta::{MetaState, PinId, ServiceAddress};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::ClusterError;
use xsan_cluster::events::News;
use xsan_cluster::rpc::{Operation, Request};
use xsan_env::runtime::BoxFuture;
use xsan_gateway::{Export, ExportInfo, Exports, OpenError, Transport};
use xsan_serving::delegate;
use xsan_serving::protocol::{Read, SnapshotSpace};
use xsan_serving::volumes::Attached;
use xsan_types::{CheckpointRef, NodeId, VolumeId};

pub use xsan_cluster::schedule;
pub use xsan_serving::qos::{latency, throttle};
pub use xsan_serving::volumes;

pub mod addresses {
    use crate::host::Host;
    use std::sync::Arc;
    pub use xsan_serving::addresses::ServiceAddresses as Addresses;
    pub use {xsan_api::NBD_PORT, xsan_cluster::report::AddressReport};

    pub async fn keep(host: Arc<Host>) {
        xsan_serving::addresses::maintain(Arc::clone(host.serving().addresses())).await;
    }
    pub async fn assign(host: Arc<Host>) {
        xsan_serving::addresses::assign_owners(Arc::clone(host.serving().addresses())).await;
    }
}
pub mod export {
    pub use xsan_cluster::report::KeptOut;
    pub use xsan_serving::export::{blocked_writers as kept_out, *};
}
pub mod homes {
    pub use xsan_cluster::report::HomeMove;
}
pub mod limits {
    pub use xsan_serving::volumes::capacity::{WaitingWrites as Waiting, *};
}
pub mod losses {
    pub use xsan_api::{LostRange, Unreadable};
    pub use xsan_serving::data_loss::KnownLoss as LostParts;
}
pub mod pools {
    pub use xsan_serving::pools::{poll_devices as ask_devices, *};
}
pub mod shares {
    pub use xsan_serving::qos::{InFlight as UnderWay, Qos as Shares, VolumeQos as Share, *};
}
pub mod snapshots {
    pub use xsan_serving::{export::snapshot::*, snapshots::follow};
}
pub mod standby {
    pub use xsan_serving::{protocol::Read, standby::*};
}
pub mod tiers {
    pub use xsan_cluster::report::{TierReport, Trouble};
    pub use xsan_serving::cold_tier::{BucketOpener as Reach, ColdTiers as Tiers, system_opener as of_machine};
}
pub mod together {
    pub use xsan_serving::group_snapshot::{LocalParticipant as Here, Participant as Part, pin_group as pin_together};
}
pub mod orders {
    pub use xsan_serving::rebuild::execute as carry_out;
}

pub(crate) mod membership {
    use super::{Arc, BoxFuture, Duration, Host};
    pub use xsan_cluster::connectivity::links;
    pub use xsan_serving::protocol::{
        FindUnreadable, HoldVolume, Lost, Pin, Pinned, Prepare, Reconnect, Release, Reply, Resize, Serve,
    };
    use xsan_wire::{PeerInfo, Service, ServiceError};

    pub async fn beat(host: Arc<Host>) {
        Arc::clone(&host.membership).send_heartbeats(|| Arc::clone(&host).heartbeat_state()).await;
    }
    pub async fn bring_in(host: Arc<Host>) {
        Arc::clone(&host.membership).add_replicas().await;
    }

    pub struct MembershipService(pub std::sync::Weak<Host>);

    impl MembershipService {
        fn handlers(&self) -> Option<impl Service> {
            self.0.upgrade().map(|host| crate::host::services::handlers(&self.0, &host.membership, host.serving()))
        }
    }

    type Response = BoxFuture<'static, Result<Vec<u8>, ServiceError>>;

    impl Service for MembershipService {
        fn request(&self, from: &PeerInfo, operation: u16, body: &[u8], deadline: Duration) -> Response {
            let response = self.handlers().map(|handlers| handlers.request(from, operation, body, deadline));
            Box::pin(async { response.ok_or(ServiceError::Unavailable)?.await })
        }
        fn message(&self, from: &PeerInfo, operation: u16, body: &[u8]) {
            self.handlers().inspect(|handlers| handlers.message(from, operation, body));
        }
    }
}

pub async fn open_early(host: Arc<Host>) {
    crate::membership::gate::raise_version_when_supported(host.member().clone()).await;
}

pub struct HostExports(pub Arc<Host>);

impl Exports for HostExports {
    fn list(&self) -> BoxFuture<'static, Vec<(String, String)>> {
        self.0.serving().list()
    }
    fn info(&self, name: &str, transport: Transport) -> BoxFuture<'static, Option<ExportInfo>> {
        self.0.serving().info(name, transport)
    }
    fn open(&self, name: &str, transport: Transport) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        self.0.serving().open(name, transport)
    }
    fn open_read_only(
        &self,
        name: &str,
        transport: Transport,
    ) -> BoxFuture<'static, Result<Arc<dyn Export>, OpenError>> {
        self.0.serving().open_read_only(name, transport)
    }
}

type Outcome<T> = Result<T, ClusterError>;

delegate! { Host as Self, |host| host.serving();
    fn addresses() -> &addresses::Addresses = addresses;
    fn clients(volume: VolumeId) -> usize = clients;
    async fn attach(name: &str) -> Outcome<Arc<Attached>> = attach;
    async fn open_for_client(name: &str) -> Outcome<Arc<Attached>> = open_for_client;
    async fn stand_by(name: &str) -> Outcome<()> = stand_by;
    async fn prepare_here(volume: VolumeId) -> Reply = prepare_here;
    async fn release(volume: VolumeId, force: bool) -> Reply = release;
    async fn resize(name: &str, size: u64) -> Outcome<()> = resize;
    async fn resize_here(volume: VolumeId, size: u64) -> Reply = resize_here;
    async fn reconnect_clients(name: &str) -> Outcome<()> = reconnect_clients;
    async fn reconnect_here(volume: VolumeId) -> Reply = reconnect_here;
    async fn pin(name: &str) -> Outcome<PinId> = pin;
    async fn pin_here(volume: VolumeId) -> Pinned = pin_here;
    async fn pin_together(names: &[String]) -> Outcome<Vec<PinId>> = pin_group;
    async fn hold_here(step: HoldVolume) -> Pinned = hold_here;
    async fn roll_back(name: &str, to: CheckpointRef, size: u64, kept: CheckpointRef) -> Outcome<()> = roll_back;
}
delegate! { Host as Self, |host| host.serving().addresses();
    async fn check_address(name: &str, place: ServiceAddress) -> Outcome<()> = check;
    async fn leave_addresses() -> () = release_all;
    async fn serve_for_address(volume: VolumeId) -> Reply = serve;
}

type Answer<R> = Option<<R as Request>::Response>;

delegate! { Host as Self, |host| host.member();
    async fn check_all_know(version: u16) -> Outcome<()> = check_all_know;
    async fn ask_prepare(node: NodeId, request: &Prepare, timeout: Duration) -> Answer<Prepare> = call;
    async fn ask_release(node: NodeId, request: &Release, timeout: Duration) -> Answer<Release> = call;
    async fn ask_serve(node: NodeId, request: &Serve, timeout: Duration) -> Answer<Serve> = call;
    async fn ask_resize(node: NodeId, request: &Resize, timeout: Duration) -> Answer<Resize> = call;
    async fn ask_lost(node: NodeId, request: &Lost, timeout: Duration) -> Answer<Lost> = call;
    async fn ask_unreadable(node: NodeId, request: &FindUnreadable, timeout: Duration) -> Answer<FindUnreadable> = call;
    async fn ask_pin(node: NodeId, request: &Pin, timeout: Duration) -> Answer<Pin> = call;
    async fn ask_hold(node: NodeId, request: &HoldVolume, timeout: Duration) -> Answer<HoldVolume> = call;
    async fn ask_pass_on(node: NodeId, request: &crate::membership::NewAddress, timeout: Duration) -> Option<Reply> = call;
    async fn ask_reconnect(node: NodeId, request: &Reconnect, timeout: Duration) -> Answer<Reconnect> = call;
    async fn ask_read(node: NodeId, request: &Read, timeout: Duration) -> Answer<Read> = call;
}

#[doc(hidden)]
impl Host {
    #[must_use]
    pub fn instance(&self) -> u64 {
        self.membership.instance
    }
    #[allow(clippy::unused_async, reason = "the released signature")]
    pub async fn fence(&self, view: &MetaState) {
        self.serving().fence(view);
    }
    pub async fn read_here(&self, read: Read) -> Option<Vec<u8>> {
        xsan_serving::standby::read(self.volumes(), read).await
    }
    pub async fn ask_held(&self, node: NodeId, of: &Pin, timeout: Duration) -> Option<BTreeMap<u64, u64>> {
        self.member().call(node, &SnapshotSpace { volume: of.volume }, timeout).await
    }
    pub async fn scrub_all(&self) -> Vec<String> {
        crate::Cluster::scrub(self).await
    }
    pub fn send_news(&self, news: &News) {
        self.member().broadcast(Operation::News, news);
    }
    pub fn send_pressure(&self, pressure: shares::Pressure) {
        self.member().broadcast(Operation::Pressure, &pressure);
    }
    pub fn send_beat(&self, leaving: bool) {
        self.membership.send_heartbeat(self.disk_silent_for(), leaving);
    }
}
