//! Volumes that an import, a restore or a salvage has not finished writing, and the temporary volumes of benchmarks.

use super::{Seen, of_volumes};
use std::collections::BTreeMap;
use xsan_api::text::counted;
use xsan_api::{BENCHMARK, BENCHMARK_SETUP, HealthCode, Problem, VolumeInfo};

/// Whether it is a temporary volume of `xsan bench`, which no guest uses.
pub(super) fn is_benchmarks(volume: &VolumeInfo) -> bool {
    volume.incomplete.as_ref().is_some_and(|mark| [BENCHMARK, BENCHMARK_SETUP].contains(&mark.operation.as_str()))
}

/// A note for each running operation, and a warning for each abandoned one. Benchmark volumes in the same state share one.
pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    let volumes = seen.volumes;
    let code = |is_running| if is_running { HealthCode::VOLUME_IMPORTING } else { HealthCode::VOLUME_INCOMPLETE };
    let mut benchmarks: BTreeMap<(&str, bool), Vec<&VolumeInfo>> = BTreeMap::new();
    let is_running = |volume: &VolumeInfo| volume.incomplete.as_ref().is_some_and(|mark| mark.running == Some(true));
    let has_benchmark = volumes.iter().any(|volume| is_benchmarks(volume) && is_running(volume));
    for volume in volumes {
        let (name, Some(mark)) = (&volume.name, &volume.incomplete) else { continue };
        let mut share = |is_running| benchmarks.entry((volume.pool.as_str(), is_running)).or_default().push(volume);
        match (mark.operation.as_str(), mark.running) {
            (BENCHMARK, Some(is_running)) => share(is_running),
            // A benchmark connects to each volume after creating it.
            (BENCHMARK_SETUP, _) if has_benchmark => share(true),
            _ => found.push(code(is_running(volume)).problem(name, mark.describe(name), mark.advice(name))),
        }
    }
    for ((pool, is_running), group) in benchmarks {
        let volumes = counted(group.len(), "temporary volume");
        let (message, advice) = match is_running {
            true => (format!("a benchmark is using {volumes} in pool {pool}"), "wait for the benchmark to finish"),
            false => {
                (format!("an interrupted benchmark has left {volumes} in pool {pool}"), "run `xsan bench --clean`")
            }
        };
        found.push(of_volumes(code(is_running), &group, message, advice));
    }
}
