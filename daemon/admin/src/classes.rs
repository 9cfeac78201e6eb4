//! Changes the classes of devices and pools (docs/design/placement.md#device-classes).

use super::handler::{Admin, Answer, Routes, find_device, find_pool, invalid};
use crate::cluster::Cluster;
use crate::commit;
use crate::paths::Path;
use axum::Json;
use raft_meta::{ClassCommand, Command, MetaState, Name, NodeState};
use std::time::Duration;
use xsan_api::op;
use xsan_api::{ClassPlan, NO_CLASS, SetDeviceClass, SetPoolClasses};
use xsan_cluster::Facts;
use xsan_cluster::error::ClusterError;
use xsan_cluster::maps::answers;

/// How long a command waits for nodes to join, and to detect the classes of their disks.
const DETECTED_WITHIN: Duration = Duration::from_secs(5);
/// How long hosts take to reconnect after a short network failure.
const CONNECTED_WITHIN: Duration = Duration::from_secs(3);

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::set_device_class(), set_devices).serve(op::set_pool_classes(), set_pool)
}

/// The class that a pool asks for, if any.
pub(super) fn of_pool(text: Option<&str>) -> Result<Option<Name>, ClusterError> {
    let text = text.map(str::to_ascii_lowercase).filter(|text| !NO_CLASS.contains(&text.as_str()));
    Ok(text.map(|text| text.parse()).transpose()?)
}

/// The class of a device.
pub(super) fn of_device(text: &str) -> Result<Name, ClusterError> {
    of_pool(Some(text))?
        .map_or_else(|| invalid(format!("a class cannot be called {text:?}; use nvme, ssd, hdd or another name")), Ok)
}

/// Waits briefly until the classes of all devices are recorded.
pub(super) async fn wait_until_detected(cluster: &dyn Cluster) {
    let is_pending = |view: &MetaState| {
        view.data_nodes().any(|node| match node.state {
            NodeState::Up => view.devices_of(node.id).any(|device| view.class_of(device.id).is_none()),
            state => state == NodeState::Joining,
        })
    };
    let detected = async {
        while is_pending(&cluster.view()) {
            cluster.env().sleep(DETECTED_WITHIN / 100).await;
        }
    };
    cluster.env().timeout(DETECTED_WITHIN, detected).await;
}

/// Waits briefly for nodes that are up but not connected yet, because their disks would count as offline.
async fn complete_facts(cluster: &dyn Cluster) -> Facts {
    let (env, began) = (cluster.env(), cluster.env().now());
    loop {
        let facts = cluster.facts().await;
        let is_complete = facts.nodes.iter().all(|node| node.report.is_some() || !answers(node.state));
        if is_complete || env.now().since(began) >= CONNECTED_WITHIN {
            return facts;
        }
        env.sleep(CONNECTED_WITHIN / 10).await;
    }
}

async fn change(cluster: &dyn Cluster, command: Command, is_dry_run: bool) -> Answer<ClassPlan> {
    if !is_dry_run {
        wait_until_detected(cluster).await;
    }
    let (facts, trial) = (complete_facts(cluster).await, command.clone());
    let plan = move || {
        let mut after = MetaState::clone(&facts.view);
        after.apply(&trial)?;
        xsan_control::classes::plan(&facts, &after)
    };
    let plan = super::handler::plan(cluster, plan).await?;
    if !is_dry_run {
        commit::set(cluster, command).await?;
        cluster.follow_pools().await?;
    }
    Ok(Json(plan))
}

async fn set_devices(admin: Admin, Json(request): Json<SetDeviceClass>) -> Answer<ClassPlan> {
    let devices = request.devices.iter().map(|id| find_device(&admin, id)).collect::<Result<_, _>>()?;
    change(&*admin.cluster, ClassCommand::SetDevices(devices, of_device(&request.class)?).into(), request.dry_run).await
}

async fn set_pool(admin: Admin, Path(name): Path<String>, Json(request): Json<SetPoolClasses>) -> Answer<ClassPlan> {
    let pool = find_pool(&admin.cluster.view(), &name)?.id;
    let mut classes = admin.cluster.view().classes_of(pool);
    for (class, text) in [(&mut classes.data, &request.class), (&mut classes.journal, &request.journal_class)] {
        if text.is_some() {
            *class = of_pool(text.as_deref())?;
        }
    }
    change(&*admin.cluster, ClassCommand::SetPool(pool, classes).into(), request.dry_run).await
}
