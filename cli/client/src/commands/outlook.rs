//! Describes the fault tolerance of new pools and volumes.

use super::{Failure, Output, output};
use serde_json::json;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{
    ClusterStatus, FailureDomain, HealthCode, PoolStatus, PoolSummary, SchemeOutlook, SchemesQuery, VolumeInfo,
    command, unusable_capacity,
};
use xsan_types::format_bytes;

/// Prints what a new pool of each common scheme would offer.
pub(super) async fn schemes(
    client: &Client,
    domain: Option<FailureDomain>,
    class: Option<String>,
    output: Output,
) -> Result<(), Failure> {
    let found = client.compare_schemes().query(&SchemesQuery { failure_domain: domain, class }).await?;
    let domains = |count: usize| counted(count, found.failure_domain);
    let row = |one: &SchemeOutlook| {
        let [usable, free] = [one.usable_bytes, one.free_bytes].map(|bytes| bytes.map_or("-".into(), format_bytes));
        let remark = match &one.refusal {
            Some(_) if one.scheme.width() > found.domains => format!("needs {}", domains(one.scheme.width())),
            Some(refusal) => refusal.clone(),
            None if one.tolerates == 0 => "no redundancy".to_owned(),
            None if one.can_rebuild => String::new(),
            None => format!("no spare {} to rebuild on", found.failure_domain),
        };
        let option = format!("{}{}", one.option, if one.recommended { " (recommended)" } else { "" });
        vec![option, domains(one.tolerates), format!("{:.2}x", one.overhead), usable, free, remark]
    };
    let header = ["scheme", "data survives", "space", "usable", "free", "remarks"];
    output::show(output, &found, || output::table(&header, &[2, 3, 4], found.schemes.iter().map(row).collect()));
    Ok(())
}

/// Prints what a new pool survives.
pub(super) async fn pool_created(client: &Client, made: &PoolSummary, output: Output) -> Result<(), Failure> {
    let (status, name) = (client.status().await?, &made.name);
    let pool = status.pool(name)?;
    let (domain, limit) = (pool.failure_domain, limit(&status, pool));
    let subject = if limit.is_some() { "its data " } else { "" };
    let warnings: Vec<String> = limit.into_iter().chain(unusable_capacity(pool)).collect();
    let survives = match pool.tolerates {
        0 => String::new(),
        1 => format!(", {subject}survives the loss of any {domain}"),
        count => format!(", {subject}survives the loss of any {count} {domain}s"),
    };
    let lines: String = warnings.iter().map(|warning| format!("\nwarning: {warning}")).collect();
    let class = pool.class.as_ref().map(|_| format!(" on {}", pool.classes_in_text())).unwrap_or_default();
    let zones = pool.zones_in_text().map(|zones| format!(" with {zones}")).unwrap_or_default();
    let text = format!("pool {name} created: {}{class}{zones}{survives}{lines}", pool.scheme);
    output::done(output, &json!({ "name": name, "warnings": warnings }), &text);
    Ok(())
}

/// Why guests survive less than one might expect of a pool.
fn limit(status: &ClusterStatus, pool: &PoolStatus) -> Option<String> {
    let single_voter = status.problems.iter().find(|problem| problem.code == HealthCode::SINGLE_VOTER);
    let warning = match (single_voter, pool.quorum_survives) {
        _ if pool.tolerates == 0 => "the pool has no redundancy: a disk failure loses data".to_owned(),
        (Some(problem), _) => format!("{}; {}", problem.message, problem.advice),
        (None, Some(count)) if count < pool.tolerates => format!(
            "the metadata currently keeps quorum through the loss of only {}; if more fail, the cluster stops until they \
             return or you run `xsan cluster recover`",
            counted(count, pool.failure_domain)
        ),
        _ => return None,
    };
    Some(warning)
}

/// Warns if a volume for which no pool was named has landed in a plain one, although another one encrypts.
pub(super) async fn warn_of_default_pool(client: &Client, volume: &VolumeInfo) -> Result<(), Failure> {
    let pools = client.list_pools().await?;
    if let Some(other) = pools.iter().find(|pool| pool.encrypt && !volume.encryption.is_on()) {
        let (name, pool, other) = (&volume.name, &volume.pool, &other.name);
        output::warning!(
            "volume {name} is not encrypted, because the default pool is {pool}; to change that, run `{}`",
            command!("volume set {} --pool {}", name, other)
        );
    }
    Ok(())
}
