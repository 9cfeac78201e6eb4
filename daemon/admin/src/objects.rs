//! Lists and shows volumes, pools, nodes and devices from this host's metadata, without asking other hosts.

use crate::handler::{Admin, Answer, Routes, find_device, find_pool, find_volume};
use crate::pages::Page;
use crate::pages::passes;
use crate::paths::Path;
use crate::tenants;
use axum::Json;
use axum::extract::Query;
use raft_meta::options::{POOL_ENCRYPT, Target};
use raft_meta::{DeviceRecord, MetaState, Name, Node, Pool, Volume};
use xsan_api::op;
use xsan_api::{Caller, DeviceSummary, Labels, NodeSummary, PoolSummary, VolumeSummary};
use xsan_api::{DeviceQuery, NodeQuery, PageQuery, VolumeQuery};
use xsan_cluster::ClusterError;
use xsan_cluster::maps::node_name;
use xsan_placement::DeviceState;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_volumes(), list_volumes)
        .serve(op::show_volume(), show_volume)
        .serve(op::list_pools(), list_pools)
        .serve(op::show_pool(), show_pool)
        .serve(op::list_nodes(), list_nodes)
        .serve(op::show_node(), show_node)
        .serve(op::list_devices(), list_devices)
        .serve(op::show_device(), show_device)
}

pub(crate) fn volume(view: &MetaState, volume: &Volume) -> VolumeSummary {
    let id = volume.id;
    VolumeSummary {
        id: id.0,
        name: volume.name.to_string(),
        size: volume.register().size,
        pool: view.pools.get(&volume.pool).map(|pool| pool.name.to_string()).unwrap_or_default(),
        policy: view.policy_of(id).map(|(name, _)| name.to_string()),
        shared: view.is_shared(id),
        encrypted: view.encrypts(id),
        quota_bytes: view.quota(id),
        space_reservation_percent: view.space_reservation(id),
        address: view.addresses.get(&id).map(|record| format!("{}/{}", record.place.address, record.place.prefix)),
        snapshots: view.snapshots_of(id).count(),
        is_clone: view.is_clone(id),
        incomplete: view.incomplete(id).is_some(),
        tenant: view.tenant_of(volume.name.as_str()).map(str::to_owned),
        labels: view.labels(id, None).into(),
    }
}

async fn list_volumes(admin: Admin, caller: Caller, Query(query): Query<VolumeQuery>) -> Answer<Vec<VolumeSummary>> {
    let (view, page) = (admin.current_view().await, Page::selected_by(&query)?);
    let is_selected = |volume: &&Volume| {
        page.contains(volume.name.as_str())
            && !xsan_cluster::points::is_state_volume(&view, volume.id)
            && passes(query.pool.as_ref(), view.pools.get(&volume.pool).map(|pool| pool.name.as_str()))
            && passes(query.policy.as_ref(), view.policy_of(volume.id).map(|(name, _)| name.as_str()))
            && query.label.as_ref().is_none_or(|selector| Labels::from(view.labels(volume.id, None)).matches(selector))
    };
    let volumes = page.volumes(&view.volume_names, &caller).filter_map(|(_, id)| view.volume(id)).filter(is_selected);
    Ok(Json(volumes.take(page.limit).map(|one| volume(&view, one)).collect()))
}

async fn show_volume(admin: Admin, Path(name): Path<String>) -> Answer<VolumeSummary> {
    let view = admin.current_view().await;
    Ok(Json(volume(&view, find_volume(&view, &name)?)))
}

pub(crate) fn pool(view: &MetaState, pool: &Pool) -> PoolSummary {
    PoolSummary {
        id: pool.id.0.into(),
        name: pool.name.to_string(),
        scheme: pool.scheme.to_string(),
        failure_domain: pool.failure_domain.to_string(),
        encrypt: view.option(Target::Pool(pool.id), POOL_ENCRYPT) == Some(1),
        policy: view.policies.of_pools.get(&pool.id).map(Name::to_string),
    }
}

async fn list_pools(admin: Admin, caller: Caller, Query(query): Query<PageQuery>) -> Answer<Vec<PoolSummary>> {
    let view = admin.current_view().await;
    let tenant = tenants::of(&view, &caller)?;
    let pools = view.pools.values().filter(|pool| view.data_pool(pool.id).is_none());
    let pools = pools.filter(|pool| tenant.as_ref().is_none_or(|tenant| tenant.pools.contains(&pool.id)));
    Ok(Json(Page::selected_by(&query)?.of(pools.map(|one| pool(&view, one)), |pool| &pool.name)))
}

async fn show_pool(admin: Admin, Path(name): Path<String>) -> Answer<PoolSummary> {
    let view = admin.current_view().await;
    Ok(Json(pool(&view, find_pool(&view, &name)?)))
}

fn node(view: &MetaState, node: &Node) -> NodeSummary {
    NodeSummary {
        id: node.id.0,
        name: node.name.to_string(),
        host: node.host.to_string(),
        rack: node.rack.as_ref().map(Name::to_string),
        zone: node.zone.as_ref().map(Name::to_string),
        witness: view.is_witness(node.id),
        state: node.state.to_string(),
    }
}

async fn list_nodes(admin: Admin, Query(query): Query<NodeQuery>) -> Answer<Vec<NodeSummary>> {
    let view = admin.current_view().await;
    let nodes = view.nodes.keys().filter_map(|id| view.node(*id)).map(|one| node(&view, one));
    let nodes = nodes
        .filter(|it| passes(query.state.as_ref(), Some(&it.state)) && passes(query.rack.as_ref(), it.rack.as_deref()));
    Ok(Json(Page::selected_by(&query)?.of(nodes, |node| &node.name)))
}

async fn show_node(admin: Admin, Path(name): Path<String>) -> Answer<NodeSummary> {
    let view = admin.current_view().await;
    Ok(Json(node(&view, view.node_named(&name).ok_or(ClusterError::NoNode(name))?)))
}

fn device(view: &MetaState, device: &DeviceRecord) -> DeviceSummary {
    DeviceSummary {
        id: device.id.to_string(),
        node: node_name(view, device.node),
        class: view.class_of(device.id).map(String::from),
        capacity: device.capacity,
        takes_data: device.state == DeviceState::In,
        given_up: view.is_given_up(device.id),
    }
}

async fn list_devices(admin: Admin, Query(query): Query<DeviceQuery>) -> Answer<Vec<DeviceSummary>> {
    let view = admin.current_view().await;
    let devices = view.devices.values().map(|one| device(&view, one));
    let devices = devices
        .filter(|it| passes(query.node.as_ref(), Some(&it.node)) && passes(query.class.as_ref(), it.class.as_deref()));
    Ok(Json(Page::selected_by(&query)?.of(devices, |device| &device.id)))
}

async fn show_device(admin: Admin, Path(id): Path<String>) -> Answer<DeviceSummary> {
    let view = admin.current_view().await;
    Ok(Json(device(&view, view.devices.get(&find_device(&admin, &id)?).ok_or(ClusterError::NoDevice(id))?)))
}
