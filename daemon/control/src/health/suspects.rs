//! Suspect volumes: they may lack flushed writes although every read succeeds.

use raft_meta::MetaState;
use xsan_api::{HealthCode, Problem, VolumeInfo, command};

/// Advice for a volume whose newer data would be discarded.
pub fn salvage_first(name: &str) -> String {
    format!(
        "copy it with `{}` and check the copy; then \
         `{}` discards the newer data and opens the older state",
        command!("volume salvage {} {}-salvaged", name, name),
        command!("volume clear-suspect {} --accept-data-loss", name)
    )
}

/// What `xsan volume lost` must add about a suspect volume: reading cannot find such blocks.
pub fn doubt(view: &MetaState, name: &str) -> Option<String> {
    Some(describe(name, view.suspicion(view.volume_named(name)?.id)?))
}

pub(crate) fn describe(name: &str, reason: &str) -> String {
    format!("volume {name} is suspect and may contain outdated blocks: {reason}")
}

/// One error for each suspect volume.
pub(super) fn problems(volumes: &[VolumeInfo]) -> impl Iterator<Item = Problem> {
    volumes.iter().filter_map(|volume| {
        let (name, reason) = (&volume.name, volume.suspect.as_ref()?);
        let advice = match volume.held {
            true => salvage_first(name),
            false => format!(
                "check the data inside the guest or restore it from a backup, then run `{}`",
                command!("volume clear-suspect {}", name)
            ),
        };
        Some(HealthCode::VOLUME_SUSPECT.problem(name, describe(name, reason), advice))
    })
}
