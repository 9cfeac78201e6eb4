//! What commands say about the failures that the cluster survives.

use super::{Failure, Output, fetch, moves, output};
use hyper::Method;
use serde::Serialize;
use xsan_api::text::unusable_capacity;
use xsan_host::admin::api::{ClusterStatus, CreatedPool, Outlook, PoolStatus, VolumeInfo, WhatIf};
use xsan_host::admin::client::Client;

/// What stopping a node would mean.
pub(super) async fn without(client: &Client, node: &str) -> Result<Outlook, Failure> {
    Ok(client.call(Method::POST, "/v1/what-if", &WhatIf { lose: vec![node.to_owned()] }).await?)
}

/// Says whether a node in maintenance may be stopped. Scripts stop it after exit code 0, so this fails if guests would then wait.
pub(super) async fn may_stop(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Answer {
        may_stop: bool,
        #[serde(flatten)]
        outlook: Outlook,
    }
    let mut outlook = without(client, name).await?;
    let guests = moves::guests_left(&fetch(client).await?, name);
    outlook.reasons.extend(guests.iter().map(|guests| format!("node {name} {guests}")));
    let may_stop = outlook.survives == Some(true) && guests.is_none();
    let text = if may_stop {
        let notes: String = outlook.reasons.iter().map(|reason| format!("\n  - {reason}")).collect();
        format!(
            "node {name} is in maintenance mode and can be stopped; its data is not rebuilt during the maintenance{notes}"
        )
    } else {
        format!("node {name} is in maintenance mode, but do not stop it yet: {}", outlook.reasons.join("; "))
    };
    output::done(output, &Answer { may_stop, outlook }, &text);
    if may_stop { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Prints what a new pool survives.
pub(super) async fn pool_created(client: &Client, made: &CreatedPool, output: Output) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Answer<'a> {
        name: &'a str,
        warnings: &'a [String],
    }
    let (status, name) = (fetch(client).await?, &made.name);
    let pool = status.pools.iter().find(|pool| pool.name == *name);
    let pool = pool.ok_or_else(|| xsan_host::ClusterError::NoPool(name.clone()))?;
    let (domain, limit) = (pool.failure_domain, limit(&status, pool));
    let subject = if limit.is_some() { "its data " } else { "" };
    let warnings: Vec<String> = limit.into_iter().chain(unusable_capacity(pool)).collect();
    let survives = match pool.tolerates {
        0 => String::new(),
        1 => format!(", {subject}survives the loss of any {domain}"),
        count => format!(", {subject}survives the loss of any {count} {domain}s"),
    };
    let lines: String = warnings.iter().map(|warning| format!("\nwarning: {warning}")).collect();
    let text = format!("pool {name} created: {}{survives}{lines}", pool.scheme);
    output::done(output, &Answer { name, warnings: &warnings }, &text);
    Ok(())
}

/// Why guests survive less than one might expect of a pool.
fn limit(status: &ClusterStatus, pool: &PoolStatus) -> Option<String> {
    let single_voter = status.problems.iter().find(|problem| problem.code == "SINGLE_VOTER");
    let warning = match (single_voter, pool.quorum_survives) {
        _ if pool.tolerates == 0 => "the pool has no redundancy: a disk failure loses data".to_owned(),
        (Some(problem), _) => format!("{}; {}", problem.message, problem.advice),
        (None, Some(count)) if count < pool.tolerates => format!(
            "the metadata currently keeps quorum through the loss of only {}; if more fail, the cluster stops until they \
             return or you run `xsan cluster recover`",
            output::counted(count, pool.failure_domain)
        ),
        _ => return None,
    };
    Some(warning)
}

/// Warns if a volume for which no pool was named has landed in one without redundancy.
pub(super) async fn warn_of_one_copy(client: &Client, volume: &VolumeInfo) -> Result<(), Failure> {
    let status = fetch(client).await?;
    let has_one_copy = status.pools.iter().any(|pool| pool.name == volume.pool && pool.tolerates == 0);
    if has_one_copy && status.nodes.len() > 1 {
        let advice = match status.pools.iter().find(|pool| pool.tolerates > 0) {
            Some(pool) => format!("move the volume with `xsan volume set {} --pool {}`", volume.name, pool.name),
            None => "create a redundant pool with `xsan pool create --replicas 2`".to_owned(),
        };
        output::remark(&format!(
            "warning: pool {} has no redundancy, so a disk failure loses data; {advice}",
            volume.pool
        ));
    }
    Ok(())
}
