//! Which segments are worth cleaning (RFC 0013). A pure function of the live list.

use super::segments::Line;
use std::collections::BTreeSet;
use xsan_types::BLOCK_BYTES;

/// What the smallest segment takes of a pool, about.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;

/// What a pass of the cleaner may cost and has to bring.
#[derive(Clone, Copy, Debug)]
pub struct PassLimits {
    /// Largest part of a victim that may be alive, 0 to 1.
    pub live_part_max: f64,
    /// The same of one that snapshots may need: it gives nothing back before they go.
    pub pinned_part_max: f64,
    /// Bytes copied, about.
    pub copied_bytes_max: u64,
    /// Bytes given back, less what the copies take.
    pub gain_bytes_min: u64,
}

/// Numbers of the segments that a pass should clean, best first; none if it is not worth it. `border`: numbers below it count.
/// `newest_pin`: snapshots may need what is older.
pub(super) fn victims(
    lines: &[Line],
    border: u64,
    newest_pin: u64,
    skipped: &BTreeSet<u64>,
    limits: PassLimits,
) -> Vec<u64> {
    let is_candidate = |line: &&Line| line.number < border && line.live > 0 && !skipped.contains(&line.number);
    let stored = |line: &Line| line.bytes.max(SEGMENT_BYTES_MIN);
    let mut found: Vec<(f64, &Line)> = lines
        .iter()
        .filter(is_candidate)
        .filter_map(|line| {
            let part = line.live_share(stored(line)) as f64 / stored(line) as f64;
            let part_max = if line.number <= newest_pin { limits.pinned_part_max } else { limits.live_part_max };
            (part <= part_max).then(|| (score(part, border - line.number), line))
        })
        .collect();
    found.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.number.cmp(&b.1.number)));
    let (mut plain, mut copied, mut freed) = (0_u64, 0_u64, 0_u64);
    let mut chosen = Vec::new();
    for (_, line) in found {
        // The limit counts plain bytes: nobody knows how well the survivors shrink.
        plain = plain.saturating_add(line.live.saturating_mul(BLOCK_BYTES));
        if plain > limits.copied_bytes_max {
            break;
        }
        copied += line.live_share(stored(line));
        freed = freed.saturating_add(stored(line));
        chosen.push(line.number);
    }
    let gain = freed.saturating_sub(copied.max(SEGMENT_BYTES_MIN));
    if gain >= limits.gain_bytes_min.max(1) { chosen } else { Vec::new() }
}

/// Cost and benefit of a victim: little to copy, and old, so that what is left will stay. `age` is told in segments.
fn score(live_part: f64, age: u64) -> f64 {
    let gain = ((1.0 - live_part) / live_part).max(0.0);
    gain * gain.sqrt() * age as f64
}
