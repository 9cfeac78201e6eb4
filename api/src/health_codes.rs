//! Every code that `xsan health` can report. docs/reference/health-codes.md is generated from this table, and a test fails if the
//! daemon's source has a code that is not listed here.

/// The description of a health code.
pub struct HealthCode {
    /// The value of [`Problem::code`](crate::Problem::code).
    pub code: &'static str,
    /// The severities with which it is reported.
    pub severities: &'static [&'static str],
    /// Whether requests wait or fail because of it, which makes the cluster `stalled`.
    pub stalls: bool,
    /// What has happened.
    pub meaning: &'static str,
    /// What the administrator should do.
    pub action: &'static str,
    /// The page of the manual, relative to docs/.
    pub page: &'static str,
}

/// All codes, in alphabetical order.
pub const HEALTH_CODES: &[HealthCode] = &[
    HealthCode {
        code: "ADDRESS_FAULT",
        severities: &["warning"],
        stalls: false,
        meaning: "No node can configure the service address of a volume, or the address does not work on the node \
             that has it.",
        action: "Check the daemon's privileges, the network interface for that subnet, and that the nodes are up.",
        page: "use/failover.md",
    },
    HealthCode {
        code: "BACKUP_FAILED",
        severities: &["warning"],
        stalls: false,
        meaning: "The last attempt of a backup schedule failed. The cluster retries, on another host if possible.",
        action: "Correct the cause that the message names, then run `xsan backup schedule run NAME --wait`.",
        page: "use/backup-schedules.md",
    },
    HealthCode {
        code: "BACKUP_LATE",
        severities: &["warning"],
        stalls: false,
        meaning: "A scheduled backup is overdue by more than a quarter of its interval.",
        action: "Run `xsan backup schedule show NAME`, and check the repository and the nodes that may run it.",
        page: "use/backup-schedules.md",
    },
    HealthCode {
        code: "BACKUP_VOLUME_SKIPPED",
        severities: &["warning"],
        stalls: false,
        meaning: "A volume of a backup schedule is deleted, in the trash or incomplete, and is not backed up.",
        action: "Restore the volume, or run `xsan backup schedule set NAME VOLUME...` with the wanted volumes.",
        page: "use/backup-schedules.md",
    },
    HealthCode {
        code: "CAPACITY_UNUSABLE",
        severities: &["info"],
        stalls: false,
        meaning: "A pool is nearly full and cannot use more than a fifth of its raw capacity, because its failure \
             domains differ in size.",
        action: "Add devices to the smaller failure domains.",
        page: "operate/capacity.md",
    },
    HealthCode {
        code: "DATA_DAMAGED",
        severities: &["error"],
        stalls: true,
        meaning: "A scrub or a read found a damaged shard and could not repair it.",
        action: "Bring offline hosts and disks back, then run `xsan scrub start`. If the damage remains, run \
             `xsan volume lost NAME --read`.",
        page: "operate/scrub.md",
    },
    HealthCode {
        code: "DEVICE_FAILED",
        severities: &["warning"],
        stalls: false,
        meaning: "A device rejects writes or cannot be read.",
        action: "Bring other offline hosts and disks back first. Then run `xsan device replace` or `xsan device \
             remove`.",
        page: "recover/disk.md",
    },
    HealthCode {
        code: "DEVICE_FULL",
        severities: &["warning"],
        stalls: false,
        meaning: "A device of a nearly full pool has no free space, or the file system that holds a device file is \
             full.",
        action: "Add devices, delete data, or free space on that file system.",
        page: "operate/capacity.md",
    },
    HealthCode {
        code: "DEVICE_MISSING",
        severities: &["warning"],
        stalls: false,
        meaning: "A node is running but cannot open one of its disks.",
        action: "Reconnect the disk and run `xsan device add PATH`, or replace the device.",
        page: "recover/disk.md",
    },
    HealthCode {
        code: "DEVICE_SLOW",
        severities: &["warning"],
        stalls: false,
        meaning: "A disk hangs or completes very few requests.",
        action: "Check the disk, its cable and any I/O limit. Replace the disk if it stays slow.",
        page: "recover/network.md",
    },
    HealthCode {
        code: "DEVICE_SMALL",
        severities: &["warning"],
        stalls: false,
        meaning: "A replacement disk is more than 10 % smaller than the disk that it replaced, so it will fill up \
             first.",
        action: "Replace it with a larger disk, or enlarge it and restart the daemon.",
        page: "recover/disk.md",
    },
    HealthCode {
        code: "FAILURE_DOMAIN_SHARED",
        severities: &["warning"],
        stalls: false,
        meaning: "After a disk was moved, one failure domain holds several shards of the same data. The pool \
             tolerates fewer failures than its scheme.",
        action: "Wait for the rebalance. If too few failure domains have disks, add a disk to another one.",
        page: "recover/disk.md",
    },
    HealthCode {
        code: "JOB_PAUSED",
        severities: &["notice"],
        stalls: false,
        meaning: "An administrator has paused rebalancing or scrubbing.",
        action: "Run `xsan job resume moves` or `xsan job resume scrub`.",
        page: "operate/rebuild.md",
    },
    HealthCode {
        code: "JOURNAL_SHORT",
        severities: &["warning"],
        stalls: false,
        meaning: "The newest writes of a volume have fewer journal copies than its scheme requires.",
        action: "Bring the offline hosts back.",
        page: "recover/host.md",
    },
    HealthCode {
        code: "LINK_BROKEN",
        severities: &["warning"],
        stalls: false,
        meaning: "Two running hosts cannot connect, or large messages between them are lost.",
        action: "Check the firewall, the routes, and the MTU of the hosts and switch ports.",
        page: "recover/network.md",
    },
    HealthCode {
        code: "METADATA_COPY_STALE",
        severities: &["warning"],
        stalls: false,
        meaning: "The copy of the metadata on a data disk cannot be updated. `xsan cluster recover` needs these copies \
             if all system disks are lost.",
        action: "Free space on the device, or on the file system that holds it.",
        page: "operate/capacity.md",
    },
    HealthCode {
        code: "METADATA_SILENT",
        severities: &["error"],
        stalls: true,
        meaning: "The metadata has no quorum. Volumes cannot be opened, created or moved. Open volumes keep \
             working unless a host of their journal fails.",
        action: "Start the hosts that are down. If they are permanently lost, run `xsan cluster recover`.",
        page: "recover/quorum.md",
    },
    HealthCode {
        code: "MOVE_WAITS",
        severities: &["notice", "warning"],
        stalls: false,
        meaning: "A rebalance or rebuild is waiting. This is a warning if a node is offline or the destination is \
             full.",
        action: "Bring offline nodes back, add capacity, or delete data.",
        page: "operate/rebuild.md",
    },
    HealthCode {
        code: "NEARFULL",
        severities: &["warning"],
        stalls: false,
        meaning: "A pool is at least 80 % full.",
        action: "Add devices, delete volumes or snapshots, empty the trash, or run fstrim in the guests.",
        page: "operate/capacity.md",
    },
    HealthCode {
        code: "NODE_DOWN",
        severities: &["warning"],
        stalls: false,
        meaning: "A node is marked down. The message says whether its data is available and when a rebuild starts.",
        action: "Restart the node. If it will not return, replace it, or drain and remove it.",
        page: "recover/host.md",
    },
    HealthCode {
        code: "NODE_DRAINED",
        severities: &["warning"],
        stalls: false,
        meaning: "A drained node stores no data although a pool is nearly full.",
        action: "To use the node again, run `xsan node drain NAME --cancel`.",
        page: "operate/hosts-and-disks.md",
    },
    HealthCode {
        code: "NODE_JOINING",
        severities: &["notice", "warning"],
        stalls: false,
        meaning: "A node has not finished joining. This is a warning after one minute.",
        action: "Check the node's log: it may have failed to open its devices.",
        page: "operate/hosts-and-disks.md",
    },
    HealthCode {
        code: "NODE_MAINTENANCE",
        severities: &["notice"],
        stalls: false,
        meaning: "A node is in maintenance mode, which delays the rebuild of its data.",
        action: "Finish the maintenance and start the node, or run `xsan node maintenance NAME --end`.",
        page: "operate/maintenance.md",
    },
    HealthCode {
        code: "NODE_REMOVED",
        severities: &["error"],
        stalls: true,
        meaning: "The host that you asked was removed from the cluster.",
        action: "Stop its daemon. Keep its disks while another host reports a problem.",
        page: "operate/hosts-and-disks.md",
    },
    HealthCode {
        code: "NODE_SILENT",
        severities: &["warning"],
        stalls: false,
        meaning: "A node is not responding but is not marked down. Without quorum, no node can be marked down.",
        action: "Check the node's daemon, host and network.",
        page: "recover/network.md",
    },
    HealthCode {
        code: "OVERBOOKED",
        severities: &["warning"],
        stalls: false,
        meaning: "Policies reserve more IOPS than are reservable.",
        action: "Lower the reservations, or raise the limit with `xsan policy reservable`.",
        page: "use/policies.md",
    },
    HealthCode {
        code: "POOL_STALLED",
        severities: &["error"],
        stalls: true,
        meaning: "More failure domains of a pool are offline than its scheme tolerates.",
        action: "Bring the hosts and disks back. Waiting does not lose data.",
        page: "recover/what-survives.md",
    },
    HealthCode {
        code: "POSITIONS_MISSING",
        severities: &["warning"],
        stalls: false,
        meaning: "Volumes are degraded: some shards are missing or offline. The message says whether repair is in \
             progress or what it waits for.",
        action: "If repair is waiting, remove the cause that the message names. Do not stop further hosts.",
        page: "operate/rebuild.md",
    },
    HealthCode {
        code: "POSITIONS_UNCHECKED",
        severities: &["notice"],
        stalls: false,
        meaning: "Volumes have not been checked for missing shards since a host or disk failed or returned.",
        action: "Wait for up to two minutes.",
        page: "operate/rebuild.md",
    },
    HealthCode {
        code: "QUOTA_REACHED",
        severities: &["warning"],
        stalls: false,
        meaning: "A volume uses at least 95 % of its quota.",
        action: "Run fstrim in the guest, or run `xsan volume set NAME --quota SIZE`.",
        page: "operate/capacity.md",
    },
    HealthCode {
        code: "REPLICA_DAMAGED",
        severities: &["warning"],
        stalls: false,
        meaning: "The metadata replica of a node is damaged or missing.",
        action: "Start the other hosts. The node repairs its replica as soon as they have quorum.",
        page: "recover/metadata-replica.md",
    },
    HealthCode {
        code: "RESERVATION_MISSED",
        severities: &["warning"],
        stalls: false,
        meaning: "A volume received fewer IOPS than reserved, although all other volumes were throttled.",
        action: "Run `xsan explain NAME`. If the problem persists, lower the reservations.",
        page: "use/policies.md",
    },
    HealthCode {
        code: "SINGLE_VOTER",
        severities: &["info"],
        stalls: false,
        meaning: "A pool has redundancy, but the metadata has only one voter.",
        action: "Add a third host.",
        page: "recover/what-survives.md",
    },
    HealthCode {
        code: "SNAPSHOT_LATE",
        severities: &["warning"],
        stalls: false,
        meaning: "A scheduled snapshot is overdue.",
        action: "Check the log of the node that serves the volume. The usual causes are a full pool and offline \
             hosts.",
        page: "use/snapshots.md",
    },
    HealthCode {
        code: "SYSTEM_DISK_FULL",
        severities: &["warning", "error"],
        stalls: false,
        meaning: "The file system of a node's directory is full. This is an error once its metadata replica has \
             stopped.",
        action: "Free space on that file system. Do not delete anything in the node's directory.",
        page: "recover/metadata-replica.md",
    },
    HealthCode {
        code: "SYSTEM_DISK_LOW",
        severities: &["warning"],
        stalls: false,
        meaning: "The file system of a node's directory has less than 10 % and less than 2 GiB free.",
        action: "Free space on that file system. Do not delete anything in the node's directory.",
        page: "recover/metadata-replica.md",
    },
    HealthCode {
        code: "TIER_SILENT",
        severities: &["warning"],
        stalls: false,
        meaning: "Hosts cannot use the bucket of a pool. Uploads have stopped, or reads of cold data are blocked.",
        action: "Check that the hosts can reach the bucket and write to it, and that it has free space.",
        page: "use/cold-data.md",
    },
    HealthCode {
        code: "TWO_WRITERS",
        severities: &["warning"],
        stalls: false,
        meaning: "A second client is trying to write to a volume that is not shared, and its writes are blocked. \
             Or it has written while a running guest was disconnected.",
        action: "Let the live migration finish, or stop the second guest. Power off a guest whose disk was changed. \
             For a cluster file system, run `xsan volume set-shared NAME`.",
        page: "use/failover.md",
    },
    HealthCode {
        code: "VOLUME_IMPORTING",
        severities: &["info"],
        stalls: false,
        meaning: "An import, a restore, a salvage or a benchmark is writing a volume. It is not served to guests meanwhile.",
        action: "Wait for the command to finish.",
        page: "use/volumes.md",
    },
    HealthCode {
        code: "VOLUME_INCOMPLETE",
        severities: &["warning"],
        stalls: false,
        meaning: "An import, a restore, a salvage or a benchmark stopped before it finished. The volume is not served to guests.",
        action: "Delete the volume and repeat the command. To use the partial data, run `xsan volume accept NAME`.",
        page: "use/volumes.md",
    },
    HealthCode {
        code: "VOLUME_LOST",
        severities: &["error"],
        stalls: true,
        meaning: "Too few shards of some data remain. Reads of the affected blocks fail.",
        action: "Bring back any disk that held the data. Otherwise run `xsan volume lost NAME --read`, then \
             salvage or restore the volume.",
        page: "recover/lost-data.md",
    },
    HealthCode {
        code: "VOLUME_SUSPECT",
        severities: &["error"],
        stalls: false,
        meaning: "Reads of a volume succeed, but it may be missing recent writes. After a cluster recovery, XSAN \
             may keep such a volume closed.",
        action: "Check the data in the guest or restore it; salvage a closed volume first. Then run `xsan volume \
             clear-suspect NAME`.",
        page: "recover/lost-data.md",
    },
    HealthCode {
        code: "VOLUME_UNAVAILABLE",
        severities: &["error"],
        stalls: true,
        meaning: "Some data of a volume needs hosts or disks that are offline.",
        action: "Bring them back. Do not wipe, replace or remove their disks.",
        page: "recover/what-survives.md",
    },
    HealthCode {
        code: "VOLUME_UNSERVED",
        severities: &["warning"],
        stalls: false,
        meaning: "The host that served a volume is not responding, and no other node has taken the volume over yet.",
        action: "Let the guests reconnect. If a failed host had guests, restart them on another host.",
        page: "use/failover.md",
    },
    HealthCode {
        code: "VOLUME_WAITS",
        severities: &["error"],
        stalls: true,
        meaning: "I/O to a volume is blocked or rejected, for example because hosts are offline or the pool is full.",
        action: "Remove the cause that the message names. I/O then resumes.",
        page: "recover/README.md",
    },
    HealthCode {
        code: "WRITES_UNPROTECTED",
        severities: &["error"],
        stalls: false,
        meaning: "A pool has no space for the extra copies that protect writes during an outage. Recent data has \
             less redundancy, or none.",
        action: "Bring offline hosts and disks back, or add devices.",
        page: "recover/outage-writes.md",
    },
    HealthCode {
        code: "WRITES_WAIT_FOR_REDUNDANCY",
        severities: &["error"],
        stalls: true,
        meaning: "Writes are blocked because a pool has no space for the extra copies that protect them during an \
             outage.",
        action: "Bring offline hosts and disks back, add devices, or run `xsan pool set NAME --unprotected-writes \
             allow`.",
        page: "recover/outage-writes.md",
    },
];
