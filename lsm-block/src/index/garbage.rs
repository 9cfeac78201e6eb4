//! Which segments are worth cleaning (docs/design/space.md#cleaning). A pure function of the live list.

use super::usage::Stored;
use xsan_types::{BLOCK_BYTES, PgId};

/// The largest live part of a victim in a full pool. The headroom of a pool ensures that there is such a segment.
pub(crate) const LIVE_PART_MAX: f64 = 63.0 / 64.0;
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
    /// Bytes given back, less what the copies take, before compression.
    pub gain_bytes_min: u64,
    /// The space that its copies may take.
    pub space_bytes_max: u64,
    /// A segment with fewer bytes of blocks counts as this large, so that small ones are joined.
    pub segment_bytes_min: u64,
    /// What a copy and its stand-ins take of the online devices, against a segment with all positions online.
    pub copy_weight: f64,
}

impl Default for PassLimits {
    /// Any segment with garbage.
    fn default() -> Self {
        Self {
            live_part_max: LIVE_PART_MAX,
            pinned_part_max: LIVE_PART_MAX,
            copied_bytes_max: u64::MAX,
            gain_bytes_min: 0,
            space_bytes_max: u64::MAX,
            segment_bytes_min: 0,
            copy_weight: 1.0,
        }
    }
}

fn kept_blocks(one: &Stored) -> u64 {
    one.needed.filter(|_| one.is_packed).unwrap_or(one.line.referenced())
}

/// What cleaning would keep of a segment. Each block takes its share of the footer with it.
pub(super) fn kept_bytes(one: &Stored) -> u64 {
    let maps = if one.is_packed && one.line.is_pack() { one.map_bytes.div_ceil(BLOCK_BYTES) } else { 0 };
    let positions = one.line.blocks().max(1);
    (u128::from(one.line.bytes) * u128::from(kept_blocks(one).saturating_add(maps).min(positions))
        / u128::from(positions)) as u64
}

/// How much less it would keep if the dead blocks of a compressed segment were the largest.
pub(super) fn doubtful_bytes(one: &Stored) -> u64 {
    let dead = one.line.blocks().saturating_sub(kept_blocks(one)).saturating_mul(BLOCK_BYTES);
    let doubtful = kept_bytes(one).saturating_sub(one.line.bytes.saturating_sub(dead));
    if doubtful as f64 > one.line.bytes as f64 * (1.0 - LIVE_PART_MAX) { doubtful } else { 0 }
}

/// A segment that the next checkpoint frees if it is cleaned.
#[derive(Clone, Copy)]
pub(crate) struct Cleanable {
    pub number: u64,
    pub pg: PgId,
    pub bytes: u64,
    /// The expected size of its copy.
    pub kept_bytes: u64,
    /// See [`doubtful_bytes`].
    pub doubtful_bytes: u64,
}

/// The rank of a victim, from its gain per byte of work and its age in segments: what is left of an old segment will stay.
pub(super) fn score(gain_ratio: f64, age: u64) -> f64 {
    gain_ratio * gain_ratio.sqrt() * age as f64
}

/// What cleaning one segment costs and frees.
struct Victim {
    number: u64,
    score: f64,
    /// Plain bytes to survey and copy.
    work_bytes: u64,
    plain_bytes: u64,
    /// The most that its copy can take: nobody knows how well the survivors shrink.
    space_bytes: u64,
    gain_bytes: u64,
    /// The same before compression, which is what the work compares with.
    plain_gain_bytes: u64,
}

impl Victim {
    fn of(one: &Stored, border: u64, limits: &PassLimits, online_part: f64) -> Option<Self> {
        let line = &one.line;
        let padding = limits.segment_bytes_min.saturating_sub(line.footer_offset);
        let freed = line.bytes.saturating_add(padding) as f64
            * if one.is_degraded { limits.copy_weight.max(online_part) } else { online_part };
        let kept = kept_bytes(one) as f64 * limits.copy_weight;
        let part_max = if one.is_pinned { limits.pinned_part_max } else { limits.live_part_max };
        if line.number >= border || kept > freed * part_max {
            return None;
        }
        let plain_bytes = kept_blocks(one).saturating_mul(BLOCK_BYTES);
        let work_bytes = if one.is_packed { plain_bytes.max(line.footer_offset / SURVEY_DIVISOR) } else { plain_bytes };
        let ratio = (freed - kept).max(0.0) / work_bytes.max(1) as f64;
        Some(Self {
            number: line.number,
            score: score(ratio, border - line.number),
            work_bytes,
            plain_bytes,
            space_bytes: plain_bytes.min(line.bytes),
            gain_bytes: (freed - kept) as u64,
            plain_gain_bytes: ((freed - kept) * (line.footer_offset as f64 / freed.max(1.0)).max(1.0)) as u64,
        })
    }
}

/// Numbers of the segments that a pass should clean, best first; none if it is not worth it. `border`: numbers below it count.
pub(super) fn victims(
    candidates: &[Stored],
    border: u64,
    limits: PassLimits,
    mut offline_part: impl FnMut(PgId) -> f64,
) -> Vec<u64> {
    let mut found: Vec<Victim> =
        candidates.iter().filter_map(|one| Victim::of(one, border, &limits, 1.0 - offline_part(one.line.pg))).collect();
    found.sort_unstable_by(|a, b| b.score.total_cmp(&a.score).then(a.number.cmp(&b.number)));
    let (mut work_left, mut space_left) = (limits.copied_bytes_max, limits.space_bytes_max);
    let (mut chosen, mut plain, mut gain, mut plain_gain) = (Vec::new(), 0_u64, 0_u64, 0_u64);
    for one in found {
        if one.work_bytes > work_left || one.space_bytes > space_left {
            // A smaller victim is better than none.
            if plain < limits.segment_bytes_min.max(1) {
                continue;
            }
            break;
        }
        (work_left, space_left) = (work_left - one.work_bytes, space_left - one.space_bytes);
        (plain, gain) = (plain.saturating_add(one.plain_bytes), gain.saturating_add(one.gain_bytes));
        plain_gain = plain_gain.saturating_add(one.plain_gain_bytes);
        chosen.push(one.number);
    }
    let padding = limits.segment_bytes_min.saturating_sub(plain) as f64 * limits.copy_weight.max(1.0);
    if gain > padding.ceil() as u64 && plain_gain - padding as u64 >= limits.gain_bytes_min {
        chosen
    } else {
        Vec::new()
    }
}
