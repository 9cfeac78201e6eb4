//! Replaces damaged backups of schedules (docs/design/guest-backups.md#schedules).

use crate::series;
use xsan_api::client::Client;
use xsan_backup::Backup;

/// Runs this cluster's schedules that created any of `damaged`, and returns their names. Each run reports the damage in health.
///
/// Errors are ignored, because a repository can be verified without a cluster. The next regular run reports the damage then.
pub async fn run_schedules<'a>(client: &Client, damaged: impl Iterator<Item = &'a Backup>) -> Vec<String> {
    let labels: Vec<&str> = damaged.filter_map(series).collect();
    let mut started = Vec::new();
    if labels.is_empty() {
        return started;
    }
    let schedules = client.list_backup_schedules().await.unwrap_or_default();
    for schedule in schedules.into_iter().filter(|schedule| labels.contains(&schedule.label.as_str())) {
        started.extend(client.run_backup_schedule(&schedule.name).await.is_ok().then_some(schedule.name));
    }
    started
}
