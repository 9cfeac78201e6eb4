//! Which segments are worth cleaning (RFC 0013). A pure function of the live list.

use super::usage::Stored;
use xsan_types::BLOCK_BYTES;

/// What the smallest segment takes of a pool, about.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// The survey of a pinned segment costs as much as copying this fraction of it.
const SURVEY_DIVISOR: u64 = 8;

/// What a pass of the cleaner may cost and has to bring.
#[derive(Clone, Copy, Debug)]
pub struct PassLimits {
    /// Largest part of a victim that may be alive, 0 to 1.
    pub live_part_max: f64,
    /// The same of one that snapshots may need. If it can be packed, their blocks count as alive.
    pub pinned_part_max: f64,
    /// Bytes copied, about.
    pub copied_bytes_max: u64,
    /// Bytes given back, less what the copies take.
    pub gain_bytes_min: u64,
}

/// Numbers of the segments that a pass should clean, best first; none if it is not worth it. `border`: numbers below it count.
/// `newest_pin`: snapshots may need what is older.
pub(super) fn victims(candidates: &[Stored], border: u64, newest_pin: u64, limits: PassLimits) -> Vec<u64> {
    let stored = |one: &Stored| one.line.bytes.max(SEGMENT_BYTES_MIN);
    let packed = |one: &Stored| one.needed.filter(|_| one.oldest <= newest_pin);
    let kept = |one: &Stored| match packed(one) {
        Some(needed) => one.line.share(needed, stored(one)).saturating_add(one.map_bytes),
        None => one.line.live_share(stored(one)),
    };
    let mut found: Vec<(f64, &Stored)> = candidates
        .iter()
        .filter(|one| one.line.number < border && (one.line.live > 0 || packed(one).is_some()))
        .filter_map(|one| {
            let part = kept(one) as f64 / stored(one) as f64;
            let part_max = if one.oldest <= newest_pin { limits.pinned_part_max } else { limits.live_part_max };
            (part <= part_max).then(|| (score(part, border - one.line.number), one))
        })
        .collect();
    found.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.line.number.cmp(&b.1.line.number)));
    let (mut plain, mut copied, mut freed) = (0_u64, 0_u64, 0_u64);
    let mut chosen = Vec::new();
    for (_, one) in found {
        // The limit counts plain bytes: nobody knows how well the survivors shrink.
        let blocks = packed(one).map_or(one.line.live, |needed| needed.max(one.line.blocks() / SURVEY_DIVISOR));
        plain = plain.saturating_add(blocks.saturating_mul(BLOCK_BYTES));
        if plain > limits.copied_bytes_max {
            break;
        }
        copied = copied.saturating_add(kept(one));
        freed = freed.saturating_add(stored(one));
        chosen.push(one.line.number);
    }
    let gain = freed.saturating_sub(copied.max(SEGMENT_BYTES_MIN));
    if gain >= limits.gain_bytes_min.max(1) { chosen } else { Vec::new() }
}

/// Cost and benefit of a victim: little to copy, and old, so that what is left will stay. `age` is told in segments.
fn score(live_part: f64, age: u64) -> f64 {
    let gain = ((1.0 - live_part) / live_part).max(0.0);
    gain * gain.sqrt() * age as f64
}
