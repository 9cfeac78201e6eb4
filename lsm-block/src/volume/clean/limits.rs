//! What a cleaning pass may cost and must gain, by how much the pool needs space (docs/design/space.md#pressure).

use crate::index::{Index, LIVE_PART_MAX, PassLimits};
use crate::store::PoolSpace;
use crate::volume::Tuning;
use crate::volume::shared::Shared;

/// The largest live fraction of a victim while guests write and the pool has space: cleaning frees more than it copies.
const LIVE_FRACTION_BUSY: f64 = 0.25;
/// The same for a pinned victim. Its garbage does not grow while the snapshots exist, so waiting gains little.
const NEEDED_FRACTION_BUSY: f64 = 0.8;
/// An idle volume is cleaned until only this fraction of it is garbage.
const GARBAGE_FRACTION_QUIET: f64 = 0.08;
/// The largest live fraction of a victim in an idle volume.
const LIVE_FRACTION_QUIET: f64 = 0.95;
/// The same when the pool comes under pressure, and when it is full. Lower values would spare old segments, where garbage stays
/// longest.
const LIVE_FRACTION_URGENT: (f64, f64) = (0.85, LIVE_PART_MAX);
/// From this usage of the devices, what guests write is likely to be cleaned under pressure.
pub(super) const NEARLY_FULL: f64 = 0.85;
/// From this usage, a volume with a light load is cleaned like an idle one, so that a burst does not begin under pressure.
pub(super) const BURST_SPACE_FROM: f64 = 0.89;
/// A pass copies this fraction of the volume, within bounds in segments, so that its gain justifies its checkpoint.
pub(super) const PASS_DIVISOR: u64 = 16;
const PASS_SEGMENTS: (u64, u64) = (4, 32);
/// A pass uses this fraction of the space that is available for copies.
const SPACE_DIVISOR: u64 = 3;
/// The same under pressure, until space is short. On small devices, a larger pass would itself make it short.
const SPACE_DIVISOR_EARLY: u64 = 5;
/// Segments below this fraction of the full size are joined.
const SMALL_DIVISOR: u64 = 32;

pub(super) fn has_garbage(index: &Index) -> bool {
    index.garbage_bytes() as f64 > index.stored_bytes() as f64 * GARBAGE_FRACTION_QUIET
}

pub(super) fn segment_bytes_min(shared: &Shared) -> u64 {
    shared.tuning.segment_bytes / SMALL_DIVISOR
}

/// What a pass may cost and must gain. `is_thorough`: the volume is idle and has too much garbage.
pub(super) fn limits(shared: &Shared, pool_space: PoolSpace, is_thorough: bool) -> PassLimits {
    let Tuning { segment_bytes, clean_gain_bytes, .. } = shared.tuning;
    let (has_pins, stored_bytes) = (shared.index.newest_pin() > 0, shared.index.stored_bytes());
    let without_pressure = match (is_thorough, pool_space.taken > NEARLY_FULL) {
        (true, _) => LIVE_FRACTION_QUIET,
        // Pressure will come soon, and until then the emptiest segments become emptier.
        (false, true) => 0.0,
        (false, false) => LIVE_FRACTION_BUSY,
    };
    let with_pressure =
        LIVE_FRACTION_URGENT.0 + (LIVE_FRACTION_URGENT.1 - LIVE_FRACTION_URGENT.0) * pool_space.shortage;
    let (least, most) = (PASS_SEGMENTS.0 * segment_bytes, PASS_SEGMENTS.1 * segment_bytes);
    let most = (stored_bytes.saturating_mul(shared.index.compression_ratio()) / PASS_DIVISOR).clamp(least, most);
    // Copy no more than is needed now: the rest may be garbage later.
    let is_under_pressure = pool_space.pressure > 0.0;
    let fraction = if is_under_pressure { pool_space.pressure.min(1.0) } else { 1.0 };
    let copied_bytes = least + ((most - least) as f64 * fraction) as u64;
    let live_part_max = if is_under_pressure { with_pressure.max(without_pressure) } else { without_pressure };
    let space = (pool_space.copy_bytes as f64 / (1.0 + pool_space.stand_in_part)) as u64;
    let space_divisor =
        if is_under_pressure && pool_space.shortage <= 0.0 { SPACE_DIVISOR_EARLY } else { SPACE_DIVISOR };
    PassLimits {
        copy_weight: (1.0 - pool_space.offline_part) * (1.0 + pool_space.stand_in_part),
        segment_bytes_min: segment_bytes_min(shared),
        copied_bytes_max: copied_bytes,
        live_part_max,
        pinned_part_max: live_part_max.max(NEEDED_FRACTION_BUSY),
        // Copies need space before their sources are freed, and guests write meanwhile. At least one victim must fit.
        space_bytes_max: (space / space_divisor).max(segment_bytes.min(space)),
        gain_bytes_min: match (is_under_pressure, has_pins) {
            // A minimum for each volume would have no bound on its sum.
            _ if pool_space.shortage >= 1.0 => 0,

            (true, _) if pool_space.shortage > 0.0 => clean_gain_bytes / 64,
            (true, _) => (stored_bytes / PASS_DIVISOR).clamp(clean_gain_bytes / 64, clean_gain_bytes / 4),
            // Deleted snapshots leave a little garbage in many segments, and no overwrite adds to it.
            (false, true) => clean_gain_bytes / 4,
            (false, false) => clean_gain_bytes,
        },
    }
}
