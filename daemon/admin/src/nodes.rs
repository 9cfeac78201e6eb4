//! Nodes, and the tokens that let new ones join.

use super::give_up::{self, give_up};
use super::handler::{Admin, Answer, Routes, detached, done, invalid, require};
use crate::paths::Path;
use crate::{commit, jobs};
use axum::Json;
use axum::extract::Query;
use raft_meta::{Command, Consensus, Name, NodeState, TokenRecord};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::op;
use xsan_api::{
    ApiError, Caller, CreateToken, Done, DrainNode, JoinToken, Maintenance, MovingJournals, RenameNode, Role, Started,
    StopNode, TokenInfo, command,
};
use xsan_api::{LossQuery, RemoveNodeQuery};
use xsan_cluster::Facts;
use xsan_cluster::error::ClusterError;
use xsan_cluster::maps::answers;
use xsan_control::headroom;
use xsan_control::survival::{self, AtRisk, failed_device};
use xsan_env::Env;
use xsan_placement::DeviceState;
use xsan_types::{DeviceId, ErrorKind, NodeId};
use xsan_wire::join;

/// Maintenance suspends the rebuild of a node.
const OPERATOR_MAINTENANCE_DAYS_MAX: u32 = 7;

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_join_tokens(), list_tokens)
        .serve(op::create_join_token(), create_token)
        .serve(op::revoke_join_token(), revoke_token)
        .serve(op::rename_node(), rename_node)
        .serve(op::remove_node(), remove_node)
        .serve(op::node_data_loss(), data_loss)
        .serve(op::drain_node(), drain_node)
        .serve(op::set_maintenance(), set_maintenance)
        .serve(op::moving_journals(), journals)
        .serve(op::stop_node(), stop_node)
        .serve(op::start_node(), start_node)
}

async fn create_token(admin: Admin, Json(request): Json<CreateToken>) -> Answer<JoinToken> {
    commit::begin(&*admin.cluster).await?;
    // A view that lacks the first pool would give a token that has already ended.
    admin.cluster.catch_up().await;
    let member = crate::cluster::host(admin.cluster.daemon()?)?.serving.member();
    let (now_millis, good_for) = (member.time().millis, Duration::from_secs(request.seconds));
    let token = new_token(&member.env, &*member.consensus, now_millis, good_for, request.uses).await?;
    Ok(Json(JoinToken { token: token.to_string() }))
}

/// Creates a join token that is valid from `now_millis`.
pub async fn new_token(
    env: &Env,
    consensus: &dyn Consensus,
    now_millis: u64,
    good_for: Duration,
    uses_left: u32,
) -> Result<join::JoinToken, ClusterError> {
    let view = consensus.view();
    let Some(authority) = &view.hosts.authority else { return invalid("the cluster has no certificate authority") };
    let token = join::JoinToken::new(view.cluster, &authority.certificate, view.new_token_number(env.random()));
    let token = token.map_err(|error| ClusterError::Join(error.to_string()))?;
    let expires_millis = now_millis.saturating_add(u64::try_from(good_for.as_millis()).unwrap_or(u64::MAX));
    let record = TokenRecord { secret_hash: token.secret_hash(), expires_millis, uses_left };
    consensus.propose(Command::AddToken { number: token.number(), token: record, now_millis }).await?;
    Ok(token)
}

async fn list_tokens(admin: Admin) -> Answer<Vec<TokenInfo>> {
    let (view, now) = (admin.current_view().await, admin.cluster.time().millis);
    let tokens =
        view.hosts.tokens.iter().filter(|(number, _)| !view.has_token_ended(**number)).map(|(number, token)| {
            TokenInfo {
                number: number.to_string(),
                uses_left: token.uses_left,
                seconds_left: token.expires_millis.saturating_sub(now) / 1000,
            }
        });
    Ok(Json(tokens.collect()))
}

async fn revoke_token(admin: Admin, Path(text): Path<String>) -> Answer<Done> {
    let number = text.parse().ok().filter(|number| admin.cluster.view().hosts.tokens.contains_key(number));
    let message = format!("join token {text:?} is unknown or was revoked");
    let number = number.ok_or_else(|| ApiError::new(ErrorKind::NotFound, message, "see `xsan cluster token list`"))?;
    admin.apply(Command::RevokeToken { number }).await
}

pub(super) fn find_node(admin: &Admin, name: &str) -> Result<NodeId, ClusterError> {
    admin.cluster.view().node_named(name).map(|node| node.id).ok_or_else(|| ClusterError::NoNode(name.to_owned()))
}

async fn rename_node(admin: Admin, Path(name): Path<String>, Json(request): Json<RenameNode>) -> Answer<Done> {
    let node = find_node(&admin, &name)?;
    let name: Name = request.name.parse()?;
    admin.apply(Command::RenameNode { node, name }).await
}

/// The devices of a node that tables or journal sets name. Those of the witness may have stand-ins, which nothing names.
fn devices_in_use(view: &raft_meta::MetaState, node: NodeId) -> BTreeSet<DeviceId> {
    view.devices_of(node)
        .map(|device| device.id)
        .filter(|device| view.is_in_use(*device) || view.is_witness(node))
        .collect()
}

async fn data_loss(admin: Admin, Path(name): Path<String>, Query(query): Query<LossQuery>) -> Answer<Vec<AtRisk>> {
    let facts = admin.cluster.facts().await;
    Ok(Json(give_up::data_loss(&facts, &devices_in_use(&facts.view, find_node(&admin, &name)?), &query)?))
}

async fn remove_node(admin: Admin, Path(name): Path<String>, Query(query): Query<RemoveNodeQuery>) -> Answer<Done> {
    admin.cluster.catch_up().await;
    let (node, facts) = (find_node(&admin, &name)?, admin.cluster.facts().await);
    give_up::check_quorum(&facts)?;
    if admin.cluster.view().node(node).is_some_and(|node| answers(node.state)) {
        return invalid(format!("node {name} is up; stop it before you remove it"));
    }
    let devices = devices_in_use(&facts.view, node);
    if query.accept_data_loss {
        give_up(&admin, &facts, &devices, true).await?;
    } else {
        survival::check_consent(&facts, &devices, false)?;
    }
    let view = admin.cluster.view();
    if devices.iter().all(|device| view.is_given_up(*device)) {
        for device in devices {
            commit::set(&*admin.cluster, Command::RemoveLostDevice { device }).await?;
        }
    }
    admin.apply(Command::SetNodeState { node, state: NodeState::Removed }).await
}

async fn drain_node(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<DrainNode>,
) -> Answer<Started> {
    // It also cancels the removal of the node's disks, which the metadata does not distinguish from a drain.
    if request.cancel {
        require(&caller, Role::Admin, "cancel a drain")?;
    }
    let node = find_node(&admin, &name)?;
    let (view, work, state) = (admin.cluster.view(), jobs::Work::Drain { node }, DeviceState::Out);
    if request.cancel {
        commit::set(&*admin.cluster, work.reversal(&view)).await?;
        return Ok(Json(Started::default()));
    }
    let commands: Vec<_> = view.devices_of(node).map(|it| Command::SetDeviceState { device: it.id, state }).collect();
    check_drain(&admin.cluster.facts().await, node, &name)?;
    Ok(Json(jobs::track(&*admin.cluster, &caller, work, &name, commands).await?))
}

pub(super) fn check_drain(facts: &Facts, node: NodeId, name: &str) -> Result<(), ClusterError> {
    if facts.view.is_witness(node) {
        return invalid(format!(
            "node {name} is a witness, which needs no drain: stop it while both hosts are healthy, and run `{}`",
            command!("node remove {}", name)
        ));
    }
    let devices = facts.view.devices_of(node).map(|device| device.id).collect();
    headroom::check_without(facts, &devices)?;
    failed_device::check_drain(facts, &devices)
}

async fn set_maintenance(
    admin: Admin,
    caller: Caller,
    Path(name): Path<String>,
    Json(request): Json<Maintenance>,
) -> Answer<Done> {
    if request.seconds > OPERATOR_MAINTENANCE_DAYS_MAX * 86_400 {
        require(
            &caller,
            Role::Admin,
            &format!("begin maintenance for more than {OPERATOR_MAINTENANCE_DAYS_MAX} days"),
        )?;
    }
    let (node, seconds) = (find_node(&admin, &name)?, request.seconds);
    if seconds > 0 && !request.allow_waiting {
        crate::maintenance::check_space(&admin, node, &name, seconds).await?;
    }
    if seconds > 0 {
        await_restart_check(&admin, node).await;
    }
    admin.apply(Command::SetMaintenance { node, seconds }).await
}

async fn journals(admin: Admin, Path(name): Path<String>) -> Answer<MovingJournals> {
    let node = find_node(&admin, &name)?;

    Ok(Json(xsan_serving::departure::moving_journals(admin.serving()?, node).await))
}

/// Waits until the status has a restart check of `node` that began after this call, so that an old one cannot approve a restart.
/// A node reports a check that hangs as an obstacle, which ends the wait too.
async fn await_restart_check(admin: &Admin, node: NodeId) {
    let (env, began) = (admin.cluster.env(), admin.cluster.env().now());
    loop {
        // A report ages while slower nodes respond, so the time is taken before any of them is asked.
        let waited = env.now().since(began);
        let facts = admin.cluster.facts().await;
        let check = facts.nodes.iter().find(|it| it.id == node).and_then(|it| it.reported()?.start.as_ref());
        if check.is_none_or(|check| u128::from(check.age_millis) <= waited.as_millis()) {
            return;
        }
        env.sleep(Duration::from_millis(200)).await;
    }
}

async fn stop_node(admin: Admin, Path(name): Path<String>, Json(request): Json<StopNode>) -> Answer<Done> {
    detached(admin.clone(), async move { done(admin.cluster.stop_node(name, request.crash).await) }).await
}

async fn start_node(admin: Admin, Path(name): Path<String>) -> Answer<Done> {
    detached(admin.clone(), async move { done(admin.cluster.start_node(name).await) }).await
}
