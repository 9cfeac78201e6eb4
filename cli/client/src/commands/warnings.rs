//! Warnings that accompany commands which succeed.

use super::{Failure, output};
use xsan_api::client::Client;
use xsan_api::{Reservable, VolumeDetails, VolumeInfo};
use xsan_types::format_bytes;

/// Prints the problems of `xsan health` that have this code and subject.
pub async fn warn_of(client: &Client, code: xsan_api::HealthCode, subject: &str) {
    let problems = client.status().await.map(|status| status.problems).unwrap_or_default();
    for problem in problems.iter().filter(|problem| problem.code == code && problem.subject == subject) {
        output::warning!("{}\n  {}", problem.message, problem.advice);
    }
}

/// Warns if more IOPS are reserved than are reservable.
pub(super) async fn warn_if_overbooked(client: &Client) {
    if let Ok(Reservable { iops, reserved_iops }) = client.reservable().await
        && reserved_iops > iops
    {
        let text = format!("{reserved_iops} IOPS are reserved, but only {iops} are reservable");
        output::warning!("{text}; lower the reservations (see `xsan policy list`)");
    }
}

/// Finds a volume, and warns if it is larger than its pool. That is allowed, but often a mistake.
pub(super) async fn find_and_warn(client: &Client, name: &str) -> Result<VolumeInfo, Failure> {
    let VolumeDetails { volume, pool_usable_bytes: usable, .. } = client.volume_details(name).await?;
    if let Some(usable) = usable.filter(|usable| volume.size > *usable) {
        let (size, usable, pool) = (format_bytes(volume.size), format_bytes(usable), &volume.pool);
        let fit = match volume.compress {
            true => "it can be filled only with compressible data",
            false => "it cannot be filled completely",
        };
        output::warning!("volume {name} ({size}) is larger than the usable capacity of pool {pool} ({usable}); {fit}");
    }
    Ok(volume)
}

/// The free space of a volume's pool, if it is known to be less than `bytes`.
pub(super) async fn free_space_below(client: &Client, volume: &VolumeInfo, bytes: u64) -> Option<u64> {
    client.status().await.ok()?.pool(&volume.pool).ok()?.space.free_bytes.filter(|free| *free < bytes)
}

/// A remark to append if a volume already has more live data than `quota`; otherwise empty.
pub(super) async fn exceeded_quota(client: &Client, name: &str, quota: u64) -> Result<String, Failure> {
    let live = client.volume(name).await?.live_bytes;
    Ok(live.filter(|live| quota < *live).map_or_else(String::new, |live| {
        format!(" (it already has {}, so writes that need more space will fail)", format_bytes(live))
    }))
}
