//! Refuses a maintenance during which guests would fill a pool (docs/design/space.md#outages).

use crate::handler::Admin;
use xsan_api::{History, HistoryRange, command};
use xsan_cluster::{ClusterError, refused};
use xsan_control::what_if::outlook;
use xsan_telemetry::Subject;
use xsan_types::{ErrorKind, NodeId, format_bytes};

/// The mean over the recorded steps; `None` if there are none.
fn write_rate(history: &History) -> Option<u64> {
    let sum: u64 = history.points.iter().map(|point| point.write_bytes_per_second).sum();
    sum.checked_div(history.points.len() as u64)
}

/// Assumes that guests continue to write as in the last hour. Extending an absence is never refused, because it stops nothing.
pub(crate) async fn check_space(admin: &Admin, node: NodeId, name: &str, seconds: u32) -> Result<(), ClusterError> {
    let facts = admin.cluster.facts().await;
    let is_present = facts.nodes.iter().any(|it| it.id == node && it.report.is_some());
    if !is_present || facts.view.maintenance(node).is_some() {
        return Ok(());
    }
    for (pool, fitting_bytes) in outlook(&facts, &[node].into()).filling_pools {
        let subject = facts.view.pool_named(&pool).map(|pool| Subject::Pool(pool.id));
        let rate = write_rate(&*admin.cluster.daemon()?.telemetry.history_of(subject, HistoryRange::Hour).await);
        let expected = match rate.map(|rate| rate.saturating_mul(seconds.into())) {
            Some(bytes) if bytes <= fitting_bytes => continue,
            Some(bytes) => format!("at the rate of the last hour, they will write {}", format_bytes(bytes)),
            None => "their rate is not known yet".to_owned(),
        };
        return Err(refused(
            ErrorKind::NoSpace,
            format!(
                "without {name}, the guests of pool {pool} may have to wait after {} of overwrites, and {expected}",
                format_bytes(fitting_bytes)
            ),
            format!(
                "choose a shorter time, add space or delete data; to begin anyway, run `{}`",
                command!("node maintenance {} --for {} --allow-waiting", name, format!("{seconds}s"))
            ),
        ));
    }
    Ok(())
}
