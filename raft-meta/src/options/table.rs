//! The table of all options. Commands, the admin API, `xsan option` and docs/reference/options.md follow from it.
//!
//! To add an option, append a row with an unused tag and an unreleased feature version. The tag, scope, type and default of a
//! released option never change, and it never gets new values: older hosts would misread them (docs/design/metadata.md#options).

use super::Kind::{Bytes, Choice, Count, Flag, Percent, Pool, Rate, Seconds};
use super::{Definition, Scope, Tag};
use crate::format::{
    ABSENCE_SINCE, COMPRESSION_SINCE, GIVE_UP_SINCE, LIMITS_SINCE, POLICIES_SINCE, POOL_CHANGES_SINCE, PRIORITY_SINCE,
    REBUILD_RESERVE_SINCE, RECORDS_SINCE, RESERVATIONS_SINCE, SAFEGUARDS_SINCE, SHARED_SINCE, SPACE_SINCE,
};

/// Declares a [`Tag`] constant and a row of [`TABLE`] for each option. The doc comment is the description that users see.
macro_rules! options {
    ($($(#[doc = $doc:literal])+ $id:ident = $tag:literal, $name:literal, $scope:ident, $kind:expr, $default:expr, $since:expr;)+) => {
        $($(#[doc = $doc])+ pub const $id: Tag = Tag($tag);)+

        /// All options.
        pub const TABLE: &[Definition] = &[$(Definition {
            tag: $id,
            name: $name,
            scope: Scope::$scope,
            kind: $kind,
            default: $default,
            since: $since,
            description: concat!($($doc),+).trim_ascii(),
        }),+];
    };
}

// Columns: tag, name, scope, type, default, feature version.
options! {
    /// Allow multiple clients to write at the same time. Only for cluster file systems and applications that coordinate
    /// their writes.
    SHARED = 1, "shared", Volume, Flag, Some(0), SHARED_SINCE;
    /// Limit on the volume's live data. At the quota, writes that need more space fail with ENOSPC.
    QUOTA = 2, "quota", Volume, Bytes, None, LIMITS_SINCE;
    /// What happens to writes while the pool is full: they fail with ENOSPC, or they wait for free space.
    ON_FULL = 3, "on-full", Pool, Choice(&["error", "wait"]), Some(0), LIMITS_SINCE;
    /// How long a host or disk may be offline before its data is rebuilt elsewhere. If pools share disks, the longest
    /// time applies.
    REBUILD_AFTER = 4, "rebuild-after", Pool, Seconds { max: u32::MAX }, Some(600), ABSENCE_SINCE;
    /// What happens during an outage when there is no space for extra copies of new data: writes continue with less
    /// redundancy, or they wait. Older data keeps its redundancy with either.
    UNPROTECTED_WRITES = 5, "unprotected-writes", Pool, Choice(&["allow", "wait"]), Some(0), SAFEGUARDS_SINCE;
    /// IOPS limit for each volume (reads plus writes).
    MAX_IOPS = 6, "max-iops", Policy, Count { min: 10 }, None, POLICIES_SINCE;
    /// Throughput limit for each volume (reads plus writes).
    MAX_BANDWIDTH = 7, "max-bandwidth", Policy, Rate { min: 1 << 20 }, None, POLICIES_SINCE;
    /// How long a volume can accumulate unused allowance to spend in a burst. Requires a limit.
    BURST = 8, "burst", Policy, Seconds { max: 3600 }, Some(0), POLICIES_SINCE;
    /// Pool for the volumes that have the policy assigned directly. They move there online.
    POOL = 9, "pool", Policy, Pool, None, POOL_CHANGES_SINCE;
    /// When writes are acknowledged: once all journal replicas have them, or once they are durable.
    ACK = 10, "ack", Policy, Choice(&["replicated", "persisted"]), None, POOL_CHANGES_SINCE;
    /// IOPS reserved for each volume. See `xsan policy reservable`.
    MIN_IOPS = 11, "min-iops", Policy, Count { min: 1 }, None, RESERVATIONS_SINCE;
    /// Compress new data. Incompressible data is stored uncompressed.
    COMPRESS = 12, "compress", Policy, Flag, Some(0), COMPRESSION_SINCE;
    /// Encrypt the volume. Existing data is encrypted online. It cannot be turned off.
    ENCRYPT = 13, "encrypt", Volume, Flag, Some(0), RECORDS_SINCE;
    /// Encrypt all volumes in the pool. They stay encrypted if it is turned off, or if they move to another pool.
    POOL_ENCRYPT = 14, "encrypt", Pool, Flag, Some(0), RECORDS_SINCE;
    /// Encrypt all volumes with the policy. They stay encrypted if it is turned off, or if they get another policy.
    POLICY_ENCRYPT = 15, "encrypt", Policy, Flag, Some(0), RECORDS_SINCE;
    /// After a power cut, how long volumes wait for hosts that have not started yet. A volume that opens without such
    /// a host may be marked suspect.
    BOOT_WAIT = 16, "boot-wait", Pool, Seconds { max: 86_400 }, Some(15), GIVE_UP_SINCE;
    /// What comes first when a rebuild, drain or rebalancing of the pool competes with guests for a disk. With
    /// redundancy, it is not throttled, which slows the guests of all pools on those disks.
    REBUILD_PRIORITY = 17, "rebuild-priority", Pool, Choice(&["guests", "redundancy"]), Some(0), PRIORITY_SINCE;
    /// Reserve the space that the rebuild of the largest failure domain needs. The pool then counts as full for guests
    /// earlier.
    REBUILD_RESERVE = 18, "rebuild-reserve", Pool, Flag, Some(0), REBUILD_RESERVE_SINCE;
    /// Space reserved for the volume and its snapshots, as a percentage of its size. Writes within it do not fail when
    /// the pool is full. With none, the value of its policy applies.
    SPACE_RESERVATION = 19, "space-reservation", Volume, Percent { max: 400 }, None, SPACE_SINCE;
    /// Space reserved for each volume and its snapshots, as a percentage of the volume's size.
    POLICY_SPACE_RESERVATION = 20, "space-reservation", Policy, Percent { max: 400 }, Some(0), SPACE_SINCE;
    /// Throttle the busiest tenants, in all pools, while the light guests of this pool are slower than usual. With
    /// normal, latencies of up to 3 ms are tolerated.
    TENANT_ISOLATION = 21, "tenant-isolation", Pool, Choice(&["off", "normal", "strict"]), Some(1), SPACE_SINCE;
}
