//! What a daemon offers to other nodes.

use super::{Host, problems};
use crate::join::Admitter;
use crate::leader;
use crate::membership::{Membership, Scrub};
use crate::recover::fence::FenceService;
use raft_meta::NodeState;
use std::sync::{Arc, Weak};
use xsan_admin::cluster::Daemon;
use xsan_admin::disks::{AddDisk, ScanDisks};
use xsan_cluster::budget::SpaceBudget;
use xsan_cluster::connectivity::LinkProber;
use xsan_cluster::connectivity::links::MetaService;
use xsan_cluster::events::News;
use xsan_cluster::member::{PartialReport, Report};
use xsan_cluster::report::Facts;
use xsan_cluster::rpc::{Handlers, Operation};
use xsan_cluster::shutdown::Shutdown;
use xsan_env::runtime::BoxFuture;
use xsan_scheduler::AskStanding;
use xsan_scheduler::lease::RenewLease;
use xsan_serving::Serving;
use xsan_serving::departure::Departure;
use xsan_serving::protocol::Reply;
use xsan_storage::metadata_copy::CopyBarrier;
use xsan_types::NodeId;
use xsan_wire::node::NodeApi;
use xsan_wire::{ServiceId, Services};

/// The handlers of [`ServiceId::MEMBERSHIP`].
pub(crate) fn handlers(host: &Weak<Host>, membership: &Arc<Membership>, serving: &Arc<Serving>) -> Handlers {
    let (mut handlers, host) = (Handlers::default(), Arc::new(Weak::clone(host)));
    membership.register(&mut handlers);
    serving.register(&mut handlers);
    handlers.on(&host, |host, _, Report| async move { Some(host.upgrade()?.report().await) });
    handlers.on(&host, |host, _, PartialReport(volumes)| async move {
        Some(host.upgrade()?.report_on(Some(&volumes)).await)
    });
    handlers.on(&host, |host, _, CopyBarrier(position)| async move {
        Some(host.upgrade()?.copies.any_holds(position).await)
    });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.serve(request).await });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.find_guest(request).await });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.list_guests(request).await });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.scan_guests(request).await });
    handlers
        .on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.snapshot_guest(request).await });
    handlers.on(&host, |host, from, RenewLease {}| async move {
        host.upgrade().map(|it| it.daemon.scheduler.note_renewal(from))
    });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.serve_needs(request).await });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.scheduler.serve_action(request).await });
    handlers.on(&host, |host, _, AskStanding {}| async move { Some(host.upgrade()?.daemon.scheduler.standing()) });
    handlers.on(&host, |host, _, request: xsan_telemetry::IoHistory| async move {
        Some(host.upgrade()?.daemon.telemetry.serve(&request))
    });
    handlers.on(&host, |host, _, request| async move { host.upgrade()?.daemon.logs.audit.serve(request).await });
    handlers.on(&host, |host, _, request: xsan_telemetry::ObjectHistory| async move {
        Some(host.upgrade()?.daemon.telemetry.serve_object(&request))
    });
    handlers.on(&host, |host, _, request: ScanDisks| async move { Some(request.serve(&*host.upgrade()?).await) });
    handlers.on(&host, |host, _, request: AddDisk| async move { request.serve(host.upgrade()?).await });
    handlers.on(serving, |serving, _, request: Departure| async move { request.serve(&serving).await });
    handlers.on(&host, |host, _, request: Shutdown| async move {
        host.upgrade().map(|host| host.daemon.shutdown.serve(host.env().now(), request))
    });
    handlers.on(&host, |host, _, Scrub| async move {
        host.upgrade()?.scrubber.hurry();
        Some(Reply::Done)
    });
    handlers.on(&host, |host, _, request: SpaceBudget| async move {
        let host = host.upgrade()?;
        leader::space::answer(&*host, &host.member, request).await
    });
    let volumes = serving.volumes().clone();
    handlers.on_message(Operation::Reclaim, move |_, reclaim| volumes.reclaim(reclaim));
    problems::add_handlers(&mut handlers, &host);
    handlers.on_message(Operation::News, move |_, news: News| {
        host.upgrade().inspect(|host| host.daemon.logs.events.add(host.env().wall_millis(), news));
    });
    handlers
}

pub(super) fn admitter(host: &Weak<Host>, daemon: &Daemon) -> Admitter {
    let host = Weak::clone(host);
    let facts = move || -> BoxFuture<'static, Option<Facts>> {
        let host = host.upgrade();
        Box::pin(async move { Some(host?.facts().await) })
    };
    Admitter { member: daemon.serving.member().clone(), devices: Arc::clone(&daemon.devices), facts: Arc::new(facts) }
}

pub(super) fn services(
    host: &Weak<Host>,
    membership: &Arc<Membership>,
    daemon: &Daemon,
    prober: &Arc<LinkProber>,
    storage: Arc<dyn NodeApi>,
) -> Services {
    let consensus = Arc::clone(&membership.member.consensus);
    let join = FenceService { others: admitter(host, daemon) };
    // A node that this replica has not heard of yet has a certificate all the same.
    let admission =
        move |node: NodeId| consensus.view().nodes.get(&node).is_none_or(|node| node.state != NodeState::Removed);
    let links = Arc::clone(&membership.links);
    Services::default()
        .with_tunnels(move |node| links.connector(node))
        .with_node(storage)
        .with(ServiceId::META, Arc::new(MetaService(Arc::clone(&membership.links))))
        .with(ServiceId::PROBE, Arc::<LinkProber>::clone(prober))
        .with(ServiceId::MEMBERSHIP, Arc::new(handlers(host, membership, &daemon.serving)))
        .with_join(Arc::new(join))
        .with_sites(daemon.replicator.clone())
        .with_admission(Arc::new(admission))
}
