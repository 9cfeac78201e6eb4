//! Options of volumes, pools and policies (docs/design/metadata.md#options). Every route that changes an option goes through [`set`].

use super::handler::{Admin, Answer, Routes, find_policy, find_pool, find_volume, invalid, require};
use crate::cluster::Cluster;
use crate::commit;
use crate::paths::Path;
use axum::Json;
use raft_meta::options::{
    BURST, Changes, Definition, Kind, MAX_BANDWIDTH, MAX_IOPS, MIN_IOPS, SHARED, Scope, Tag, Target,
};
use raft_meta::{Command, MetaState};
use serde_json::Value;
use xsan_api::op;
use xsan_api::{Caller, OptionInfo, Role, SetOptions};
use xsan_cluster::error::ClusterError;
use xsan_types::BLOCK_BYTES;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::list_options(), list).serve(op::set_options(), change)
}

pub(super) fn find_target(view: &MetaState, scope: Scope, name: &str) -> Result<Target, ClusterError> {
    Ok(match scope {
        Scope::Volume => Target::Volume(find_volume(view, name)?.id),
        Scope::Pool => Target::Pool(find_pool(view, name)?.id),
        Scope::Policy => Target::Policy(find_policy(view, name)?),
    })
}

async fn list(admin: Admin, Path((scope, name)): Path<(Scope, String)>) -> Answer<Vec<OptionInfo>> {
    let view = admin.current_view().await;
    let target = find_target(&view, scope, &name)?;
    let info = |option: &Definition| {
        let number = view.option(target.clone(), option.tag);
        OptionInfo {
            name: option.name.into(),
            value: option.format(number, &view),
            number,
            default: option.format(option.default, &view),
            values: option.syntax(),
            description: option.description.into(),
        }
    };
    Ok(Json(scope.options().map(info).collect()))
}

async fn change(
    admin: Admin,
    caller: Caller,
    path: Path<(Scope, String)>,
    Json(request): Json<SetOptions>,
) -> Answer<Vec<OptionInfo>> {
    let (view, scope) = (admin.cluster.view(), path.0.0);
    if scope != Scope::Volume {
        require(&caller, Role::Admin, "change a pool or a policy")?;
    }
    let target = find_target(&view, scope, &path.0.1)?;
    let mut changes = Changes::new();
    for (name, value) in request {
        let Some(tag) = scope.options().find(|option| option.name == name).map(|option| option.tag) else {
            let known: Vec<_> = scope.options().map(|option| option.name).collect();
            let others = "other settings are flags, for example of `xsan volume set`";
            return invalid(format!("unknown option {name:?}; use one of: {}; {others}", known.join(", ")));
        };
        changes.extend([match (value.as_u64(), value) {
            (number @ Some(_), _) | (number, Value::Null) => checked(tag, number)?,
            (_, Value::String(text)) => parsed(tag, &text, &view)?,
            (_, other) => parsed(tag, &other.to_string(), &view)?,
        }]);
    }
    if let Target::Policy(policy) = &target {
        crate::redundancy::check_policy(&view, policy, &changes)?;
    }
    set(&*admin.cluster, target, changes).await?;
    list(admin, path).await
}

/// The change that sets an option to a number, or resets it.
pub(super) fn checked(tag: Tag, value: Option<u64>) -> Result<(Tag, Option<u64>), ClusterError> {
    let value = value.map_or(Ok(None), |value| tag.definition().check(value));
    Ok((tag, value.map_err(ClusterError::Invalid)?))
}

/// The change that sets an option to a value as users write it.
pub(super) fn parsed(tag: Tag, text: &str, view: &MetaState) -> Result<(Tag, Option<u64>), ClusterError> {
    match tag.definition().parse(text, view) {
        Ok(value) => Ok((tag, value)),
        Err(_) if tag.definition().kind == Kind::Pool => Err(ClusterError::NoPool(text.to_owned())),
        Err(message) => invalid(message),
    }
}

/// Checks that all hosts support these options, before an object is created for them.
pub(super) async fn check_supported(cluster: &dyn Cluster, changes: &Changes) -> Result<(), ClusterError> {
    cluster.check_all_know(changes.keys().map(|tag| tag.definition().since).max().unwrap_or(0)).await?;
    crate::keys::check_changes(cluster, changes).await
}

/// Changes options of one object.
pub(super) async fn set(cluster: &dyn Cluster, target: Target, mut changes: Changes) -> Result<(), ClusterError> {
    let view = cluster.view();
    let mut unshared = None;
    match target {
        Target::Policy(_) => complete_limits(&view, &target, &mut changes)?,
        Target::Pool(pool) => crate::reserve::check_change(cluster, pool, &changes).await?,
        Target::Volume(id) if view.is_shared(id) && changes.get(&SHARED) == Some(&None) => unshared = view.volume(id),
        Target::Volume(_) => {}
    }
    let commands = view.option_commands(target, changes.clone());
    // This comes first, because checking the keys may choose the cluster key, and a refusal must change nothing.
    cluster.check_all_know(commands.iter().map(Command::version).max().unwrap_or(0)).await?;
    crate::keys::check_changes(cluster, &changes).await?;
    for command in commands {
        commit::set(cluster, command).await?;
    }
    if let Some(volume) = unshared {
        // A client keeps its right to write until its connection ends.
        Box::pin(cluster.daemon()?.serving.reconnect_clients(volume.name.as_str())).await?;
    }
    Ok(())
}

/// Checks a policy's reservation and limits against each other. It adds the unchanged ones to `changes`, so that concurrent
/// requests cannot combine into a set that was never checked.
pub(super) fn complete_limits(view: &MetaState, policy: &Target, changes: &mut Changes) -> Result<(), ClusterError> {
    let sets_burst = changes.get(&BURST).is_some_and(Option::is_some);
    let [reserved, iops, bandwidth, _] = [MIN_IOPS, MAX_IOPS, MAX_BANDWIDTH, BURST]
        .map(|tag| *changes.entry(tag).or_insert_with(|| view.option(policy.clone(), tag)));
    match (reserved, iops.into_iter().chain(bandwidth.map(|bytes| bytes / BLOCK_BYTES)).min()) {
        (Some(reserved), Some(limit)) if reserved > limit => {
            return invalid(format!("cannot reserve {reserved} IOPS: the policy's limits allow only {limit} IOPS"));
        }
        (_, None) if sets_burst => return invalid("a burst requires a limit; also set max-iops or max-bandwidth"),
        (_, None) => drop(changes.insert(BURST, None)),
        (_, Some(_)) => {}
    }
    Ok(())
}
