//! Names of stand-ins: copies of a shard that its position could not store, kept on other devices until it has
//! (docs/design/writes.md#stand-ins).
//!
//! Each position has a segment name of its own for them, so they can be deleted without the segment.

use xsan_types::{DeviceId, PgId, SegmentName, ShardId, ShardIndex};

/// Set in the group index of a stand-in's name. A pool has at most 2^20 groups.
const MARK: u32 = 1 << 31;
const POSITION_SHIFT: u32 = 24;
const POSITION_MASK: u32 = 0x3f;
const GROUP_MASK: u32 = (1 << POSITION_SHIFT) - 1;

/// One stand-in of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StandIn {
    /// The position whose shard it is.
    pub index: ShardIndex,
    /// The device that holds it.
    pub device: DeviceId,
}

/// The id under which devices store the stand-ins of a position. It sorts directly after the segment's own shards.
pub fn id_of(segment: SegmentName, index: ShardIndex) -> ShardId {
    let group = MARK | u32::from(index.0) << POSITION_SHIFT | segment.pg.index;
    ShardId { segment: SegmentName { pg: PgId { index: group, ..segment.pg }, ..segment }, index }
}

/// The shard that a name stands in for; `None` for the name of a segment.
pub fn original(name: SegmentName) -> Option<ShardId> {
    let group = name.pg.index;
    (group & MARK != 0).then_some(ShardId {
        segment: SegmentName { pg: PgId { index: group & GROUP_MASK, ..name.pg }, ..name },
        index: ShardIndex((group >> POSITION_SHIFT & POSITION_MASK) as u8),
    })
}
