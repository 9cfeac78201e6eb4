//! Adding, replacing and removing devices.

use super::give_up::{self, check_fit, finish_removal, give_up, is_unusable, unless_pending};
use super::handler::{Admin, Answer, Routes, detached, find_device, invalid};
use super::{classes, commit, jobs};
use crate::disks::AddDisk;
use crate::nodes::find_node;
use crate::paths::Path;
use axum::Json;
use axum::extract::Query;
use raft_meta::{ClassCommand, Command, MetaError};
use std::collections::BTreeSet;
use std::sync::Arc;
use xsan_api::op;
use xsan_api::{AddDevice, AddedDevice, Caller, RemoveDevice, RemovedDevice, StartedRemoval, command};
use xsan_api::{LossQuery, RemoveDeviceQuery};
use xsan_cluster::report::Facts;
use xsan_cluster::{ClusterError, refused};
use xsan_control::headroom;
use xsan_control::survival::{AtRisk, failed_device};
use xsan_placement::DeviceState;
use xsan_types::DeviceId;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::add_device(), add_device)
        .serve(op::remove_device(), remove_device)
        .serve(op::start_removal(), start_removal)
        .serve(op::device_data_loss(), data_loss)
}

async fn add_device(admin: Admin, Json(request): Json<AddDevice>) -> Answer<AddedDevice> {
    let node = request.node.as_deref().map(|name| find_node(&admin, name)).transpose()?.or(admin.cluster.own_node());
    let replaced = request.replaces.as_deref().map(|id| find_device(&admin, id)).transpose()?;
    if let Some(replaced) = replaced {
        if let Some(node) = node {
            headroom::check_replacement(&admin.cluster.view(), replaced, node)?;
        }
        // Before the new device changes the map, which has all volumes checked again.
        check_failed(&admin.cluster.facts().await, replaced, request.accept_data_loss)?;
    }
    let (cluster, before) = (Arc::clone(&admin.cluster), admin.cluster.view());
    let class = request.class.as_deref().map(classes::of_device).transpose()?;
    if class.is_some() {
        if node.is_some_and(|node| before.is_witness(node)) {
            return invalid(raft_meta::WitnessError::HoldsNoData.to_string());
        }
        classes::wait_until_detected(&*cluster).await;
    }
    // Pools may depend on the class of the old disk.
    let class = class.or_else(|| before.class_of(replaced.filter(|_| before.uses_classes())?));
    let add = async move {
        let disk = AddDisk { path: request.path, accepts_copy: request.accept_data_loss };
        let device = disk.run_on(&*cluster, node).await?;
        if let Some(class) = class.filter(|class| !before.is_in_class(device, Some(class))) {
            // A known device has data, so a change of its class needs a plan.
            let command = ClassCommand::SetDevices([device].into(), class.clone());
            if before.devices.contains_key(&device) || cluster.propose(command.into()).await.is_err() {
                return Err(refused(
                    xsan_types::ErrorKind::Invalid,
                    format!("the disk is in use as device {device}, but its class was not set"),
                    format!("run `{}`", command!("device set-class {} {}", class, device)),
                )
                .into());
            }
        }
        Ok(device)
    };
    if let Some(node) = node.filter(|node| admin.cluster.own_node().is_some_and(|own| own != *node)) {
        crate::disks::check_online(&admin.cluster.view(), node)?;
    }
    commit::begin(&*admin.cluster).await?;
    let device = detached(admin.clone(), add).await?;
    if replaced == Some(device) {
        let text = format!("that disk is device {device} itself; it is back online and nothing was replaced");
        return invalid(text);
    }
    if let Some(replaced) = replaced {
        headroom::check_without(&admin.cluster.facts().await, &BTreeSet::from([replaced])).map_err(|error| {
            ClusterError::Invalid(format!(
                "the new disk was added as device {device}, but device {replaced} stays in use: {error}"
            ))
        })?;
        commit::set(&*admin.cluster, Command::SetDeviceState { device: replaced, state: DeviceState::Out }).await?;
    }
    Ok(Json(AddedDevice { device: device.to_string() }))
}

async fn data_loss(admin: Admin, Path(id): Path<String>, Query(query): Query<LossQuery>) -> Answer<Vec<AtRisk>> {
    let facts = admin.cluster.facts().await;
    Ok(Json(give_up::data_loss(&facts, &BTreeSet::from([find_device(&admin, &id)?]), &query)?))
}

fn check_failed(facts: &Facts, device: DeviceId, accept_data_loss: bool) -> Result<(), ClusterError> {
    failed_device::check_removal(facts, device, accept_data_loss)
        .map_err(|error| unless_pending(facts, &[device].into(), error))
}

fn check_witness_removal(facts: &Facts, device: DeviceId, accept_data_loss: bool) -> Result<(), ClusterError> {
    let view = &facts.view;
    let mut others = view.devices.values().filter(|it| it.id != device && view.is_witness(it.node));
    if !is_unusable(facts, device) && !others.any(|it| it.state == DeviceState::In && !is_unusable(facts, it.id)) {
        return Err(ClusterError::Invalid(format!(
            "device {device} is the last disk of the witness; to replace it, run `{}` there",
            command!("device replace {} PATH", device)
        )));
    }
    // No table names its stand-ins.
    xsan_control::survival::check_consent(facts, &[device].into(), accept_data_loss)
        .map_err(|error| unless_pending(facts, &[device].into(), error))
}

async fn remove_device(
    admin: Admin,
    Path(id): Path<String>,
    Query(query): Query<RemoveDeviceQuery>,
    Json(request): Json<RemoveDevice>,
) -> Answer<RemovedDevice> {
    let device = find_device(&admin, &id)?;
    if admin.cluster.view().is_on_witness(device) {
        check_witness_removal(&admin.cluster.facts().await, device, request.accept_data_loss)?;
    }
    // A client repeats this request until the data has moved, so only changes are proposed.
    if !admin.cluster.view().is_in_use(device) {
        match commit::set(&*admin.cluster, Command::RemoveDevice { device }).await {
            Ok(_) => return Ok(Json(RemovedDevice::Removed)),
            Err(ClusterError::Meta(MetaError::DeviceInUse(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let facts = admin.cluster.facts().await;
    let (view, devices, RemoveDevice { lost, accept_data_loss }) = (&facts.view, BTreeSet::from([device]), request);
    let is_draining = view.devices.get(&device).is_some_and(|record| record.state == DeviceState::Out)
        && !view.auto_out.contains(&device);
    let is_discarded = is_unusable(&facts, device) && !(query.copy_first && facts.has_failed(device));
    if !view.is_given_up(device) {
        if lost && !is_discarded && !accept_data_loss {
            return invalid(format!(
                "device {device} is online, so it is not marked lost; repeat the command to evacuate it"
            ));
        } else if lost || is_discarded && accept_data_loss {
            give_up(&admin, &facts, &devices, accept_data_loss).await?;
        } else if !is_draining {
            check_failed(&facts, device, accept_data_loss)?;
            check_fit(&facts, &devices)?;
            commit::set(&*admin.cluster, Command::SetDeviceState { device, state: DeviceState::Out }).await?;
        }
    }
    Ok(Json(if finish_removal(&admin, device).await? { RemovedDevice::Removed } else { RemovedDevice::Leaving }))
}

async fn start_removal(
    admin: Admin,
    caller: Caller,
    Path(id): Path<String>,
    query: Query<RemoveDeviceQuery>,
    request: Json<RemoveDevice>,
) -> Answer<StartedRemoval> {
    let device = find_device(&admin, &id)?;
    if remove_device(admin.clone(), Path(id), query, request).await?.0 == RemovedDevice::Removed {
        return Ok(Json(StartedRemoval { removed: true, job: None }));
    }
    let work = jobs::Work::RemoveDevice { device };
    let started = jobs::track(&*admin.cluster, &caller, work, &device.to_string(), Vec::new()).await?;
    Ok(Json(StartedRemoval { removed: false, job: started.job }))
}
