//! Every code that `xsan health` can report. docs/reference/health-codes.md is generated from this table.
//!
//! Of two problems with the same severity, the one whose label stands first is the worse. Codes without a label rank last.

use crate::health::ObjectKind::{Node, Pool, Volume};
use crate::health::Role::{CauseOf, ConsequenceOf, MayFollow};
use crate::health::Severity::{Error, Info, Notice, Warning};
use crate::health::{Alarm, BACKUPS, DISKS, OUTAGE, REPLICATION, SPACE, health_codes};
use std::fmt;

health_codes! {
    /// Too few shards of some segments remain. The message says whether a block that the volume uses is unreadable.
    VOLUME_LOST {
        severities: &[Error],
        action: "Bring back any disk that held the data. Otherwise run `xsan volume lost NAME --read`, then salvage or \
             restore the volume.",
        page: "recover/lost-data.md",
        label: Some("data lost"),
        stalls: true,
        alarm: Some(Alarm::DataLost),
    }
    /// Objects of a volume are missing from the cold tier, or are damaged. Reads of that data fail.
    COLD_DATA_LOST {
        severities: &[Error],
        action: "Restore the objects and run `xsan scrub start`, or rewrite the ranges that `xsan volume lost NAME` \
             lists.",
        page: "use/cold-data.md",
        label: Some("data lost"),
        stalls: true,
    }
    /// A scrub or a read found a damaged shard and could not repair it.
    DATA_DAMAGED {
        severities: &[Error],
        action: "Bring offline hosts and disks back, then run `xsan scrub start`. If the damage remains, run `xsan \
             volume lost NAME --read`.",
        page: "operate/scrub.md",
        label: Some("damaged"),
        stalls: true,
        alarm: Some(Alarm::RedundancyLost),
    }
    /// A host lacks the cluster key or has a wrong one, and cannot serve encrypted volumes, now or after its next
    /// restart. It is an error if no online host has the key.
    KEY_MISSING {
        severities: &[Warning, Error],
        action: "Restore the key file, or correct key_file or key_command in xsan.toml. Check with `xsan key \
             status`.",
        page: "use/encryption.md",
        label: Some("key missing"),
        stalls: true,
        may_block: true,
    }
    /// A pool has no free space, or only its rebuild reserve. Writes to its volumes will fail or wait; reads and trims
    /// continue.
    POOL_FULL {
        severities: &[Error],
        action: "Add devices, delete volumes or snapshots, or run fstrim in the guests.",
        page: "recover/full-pool.md",
        label: Some("pool full"),
        role: CauseOf(SPACE),
    }
    /// A volume uses at least 95 % of its quota. This is an error once writes of new data are rejected.
    QUOTA_REACHED {
        severities: &[Warning, Error],
        subject: Some(Volume),
        action: "Run fstrim in the guest, or run `xsan volume set NAME --quota SIZE`.",
        page: "operate/capacity.md",
        label: Some("quota reached"),
        stalls: true,
        may_block: true,
    }
    /// Some data of a volume needs hosts or disks that are offline.
    VOLUME_UNAVAILABLE {
        severities: &[Error],
        action: "Bring them back, and do not wipe their disks. Give up only those that are destroyed.",
        page: "recover/what-survives.md",
        label: Some("unavailable"),
        stalls: true,
        role: ConsequenceOf(OUTAGE),
        alarm: Some(Alarm::RedundancyLost),
    }
    /// More failure domains of a pool are offline than its scheme tolerates.
    POOL_STALLED {
        severities: &[Error],
        action: "Bring the hosts and disks back. Waiting does not lose data. Give up those that are destroyed.",
        page: "recover/what-survives.md",
        label: Some("stalled"),
        stalls: true,
        role: ConsequenceOf(OUTAGE),
    }
    /// Writes are blocked because a pool has no space for the extra copies that protect its data during an outage.
    WRITES_WAIT_FOR_REDUNDANCY {
        severities: &[Error],
        subject: Some(Pool),
        action: "Bring offline hosts and disks back, add devices, delete data, or give up what will not return.",
        page: "recover/outage-writes.md",
        label: Some("writes blocked"),
        stalls: true,
        role: ConsequenceOf(OUTAGE),
    }
    /// I/O to a volume is blocked or rejected, for example because hosts are offline or the pool is full.
    VOLUME_WAITS {
        severities: &[Error],
        action: "Remove the cause that the message names. I/O then resumes.",
        page: "recover/README.md",
        label: Some("I/O blocked"),
        stalls: true,
        role: MayFollow(&[OUTAGE, SPACE]),
    }
    /// The metadata has two different histories, usually because a host was restored from an image. The hosts have
    /// stopped all I/O.
    METADATA_DIVERGED {
        severities: &[Error],
        action: "Stop all daemons, and choose a history with `xsan cluster recover`.",
        page: "recover/restored-host.md",
        label: Some("halted"),
        stalls: true,
        role: CauseOf(OUTAGE),
    }
    /// A majority of the voters lacks changes that a data disk or another host has, usually because a host was restored
    /// from an image. No leader is elected.
    METADATA_ROLLED_BACK {
        severities: &[Error],
        action: "Start the hosts that are down. If all are running, run `xsan cluster recover`.",
        page: "recover/restored-host.md",
        label: Some("outdated"),
        stalls: true,
        role: CauseOf(OUTAGE),
    }
    /// The metadata has no quorum. Volumes cannot be opened, created or moved. Open volumes keep working unless a host
    /// of their journal fails.
    METADATA_SILENT {
        severities: &[Error],
        action: "Start the hosts that are down. If they are permanently lost, run `xsan cluster recover`.",
        page: "recover/quorum.md",
        label: Some("no quorum"),
        stalls: true,
        role: ConsequenceOf(OUTAGE),
    }
    /// Two running hosts cannot connect, or large messages between them are lost.
    LINK_BROKEN {
        severities: &[Warning],
        action: "Check the firewall, the routes, and the MTU of the hosts and switch ports.",
        page: "recover/network.md",
        label: Some("link broken"),
        role: CauseOf(OUTAGE),
    }
    /// A node is marked down. The message says whether its data is available and when a rebuild starts.
    NODE_DOWN {
        severities: &[Warning],
        action: "Restart the node. If it will not return, replace it, drain and remove it, or give it up.",
        page: "recover/host.md",
        label: Some("down"),
        role: CauseOf(OUTAGE),
    }
    /// A node is not responding but is not marked down. Without quorum, no node can be marked down.
    NODE_SILENT {
        severities: &[Warning],
        action: "Check the node's daemon, host and network.",
        page: "recover/network.md",
        label: Some("not responding"),
        role: CauseOf(OUTAGE),
    }
    /// A device rejects writes or cannot be read.
    DEVICE_FAILED {
        severities: &[Warning],
        action: "It returns by itself if the fault passes. Otherwise bring other offline hosts and disks back, and run \
             `xsan device replace` or `xsan device remove`.",
        page: "recover/disk.md",
        label: Some("disk failed"),
        role: CauseOf(OUTAGE),
    }
    /// A node is running, but it cannot open one of its disks, or the disk has stopped responding.
    DEVICE_MISSING {
        severities: &[Warning],
        action: "Reconnect the disk and run `xsan device add PATH`, or replace the device. A disk that responds again \
             returns by itself.",
        page: "recover/disk.md",
        label: Some("disk missing"),
        role: CauseOf(OUTAGE),
    }
    /// The host that served a volume is not responding, and no other node has taken the volume over yet.
    VOLUME_UNSERVED {
        severities: &[Warning],
        action: "Let the guests reconnect. If a failed host had guests that `xsan virt ha` does not restart, power it \
             off, run `xsan volume fence NAME` for their volumes, and start them on another host.",
        page: "use/failover.md",
        label: Some("not served"),
        role: ConsequenceOf(OUTAGE),
    }
    /// The copy of a volume's source does not proceed, or the source is not protected from pruning. While the source
    /// cannot be read, reads of blocks that were not copied wait or fail.
    VOLUME_FETCH_WAITS {
        severities: &[Warning],
        action: "Correct the cause. If the source has moved, run `xsan volume source set`; if it is lost, `xsan volume \
             source give-up NAME`.",
        page: "use/instant.md",
        label: Some("copy waiting"),
    }
    /// Volumes are degraded: some shards are missing or offline. The message says whether repair is in progress or what
    /// it waits for.
    POSITIONS_MISSING {
        severities: &[Warning],
        action: "If repair is waiting, remove the cause that the message names. Do not stop further hosts.",
        page: "operate/rebuild.md",
        label: Some("degraded"),
        role: ConsequenceOf(OUTAGE),
        alarm: Some(Alarm::RedundancyLost),
    }
    /// The newest writes of a volume have fewer journal copies than its scheme requires.
    JOURNAL_SHORT {
        severities: &[Warning],
        action: "Bring the offline hosts back.",
        page: "recover/host.md",
        label: Some("degraded"),
        role: ConsequenceOf(OUTAGE),
    }
    /// After a disk was moved, one failure domain holds several shards of the same data. The pool tolerates fewer
    /// failures than its scheme.
    FAILURE_DOMAIN_SHARED {
        severities: &[Warning],
        subject: Some(Pool),
        action: "Wait for the rebalance. If too few failure domains have disks, add a disk to another one.",
        page: "recover/disk.md",
        label: Some("degraded"),
    }
    /// The SMART data of a disk predicts its failure.
    DEVICE_FAILING {
        severities: &[Warning],
        action: "Run `xsan device replace` or `xsan device remove`.",
        page: "operate/disk-health.md",
        label: Some("disk failing"),
        role: CauseOf(DISKS),
    }
    /// A disk hangs, completes very few requests, or is much slower than other disks of its kind.
    DEVICE_SLOW {
        severities: &[Warning],
        action: "Check the disk, its cable and any I/O limit. Replace the disk if it stays slow.",
        page: "recover/network.md",
        label: Some("disk slow"),
        may_block: true,
        role: CauseOf(DISKS),
    }
    /// A pool is at least 85 % full. The space of a rebuild reserve does not count as free.
    NEARFULL {
        severities: &[Warning],
        subject: Some(Pool),
        action: "Add devices, delete volumes or snapshots, empty the trash, or run fstrim in the guests.",
        page: "operate/capacity.md",
        label: Some("nearly full"),
        role: CauseOf(SPACE),
    }
    /// A device of a nearly full pool has no free space, or the file system that holds a device file is full.
    DEVICE_FULL {
        severities: &[Warning],
        action: "Add devices, delete data, or free space on that file system.",
        page: "operate/capacity.md",
        label: Some("disk full"),
        role: MayFollow(&[SPACE]),
        alarm: Some(Alarm::DeviceFull),
    }
    /// The space reservations of a pool no longer fit, for example because disks were removed. Writes within a
    /// reservation may fail.
    SPACE_OVERBOOKED {
        severities: &[Warning],
        subject: Some(Pool),
        action: "Add devices, delete data, or lower reservations.",
        page: "operate/capacity.md",
        label: Some("overbooked"),
    }
    /// A pool could not be rebuilt after the next loss of a failure domain or disk. This is a warning if the pool has a
    /// rebuild reserve.
    REBUILD_SPACE_LOW {
        severities: &[Info, Warning],
        subject: Some(Pool),
        action: "Bring offline hosts back, add hosts or devices, or delete data.",
        page: "operate/capacity.md",
        label: Some("no space for a rebuild"),
        role: MayFollow(&[OUTAGE, SPACE]),
    }
    /// A replacement disk is more than 10 % smaller than the disk that it replaced, so it will fill up first.
    DEVICE_SMALL {
        severities: &[Warning],
        action: "Replace it with a larger disk, or enlarge it and restart the daemon.",
        page: "recover/disk.md",
        label: Some("disk too small"),
    }
    /// Hosts cannot use the bucket of a pool. Uploads have stopped, or reads of cold data are blocked.
    TIER_SILENT {
        severities: &[Warning],
        subject: Some(Pool),
        action: "Check that the hosts can reach the bucket and write to it, and that it has free space.",
        page: "use/cold-data.md",
        label: Some("cold tier failing"),
        may_block: true,
    }
    /// A volume of a backup schedule is deleted, in the trash or incomplete, and is not backed up.
    BACKUP_VOLUME_SKIPPED {
        severities: &[Warning],
        action: "Restore the volume, or run `xsan backup schedule set NAME VOLUME...` with the wanted volumes.",
        page: "use/backup-schedules.md",
        label: Some("backup skipped"),
    }
    /// Volumes, or the parents of clones, have not been checked for missing shards since a host or disk failed or
    /// returned.
    POSITIONS_UNCHECKED {
        severities: &[Notice],
        action: "Wait for up to two minutes. If the message says that they cannot be checked, remove the cause.",
        page: "operate/rebuild.md",
        label: Some("not checked"),
        role: ConsequenceOf(OUTAGE),
    }
    /// A rebalance or rebuild is waiting. This is a warning if a node is offline or the destination is full.
    MOVE_WAITS {
        severities: &[Notice, Warning],
        action: "Bring offline nodes back, add capacity, or delete data.",
        page: "operate/rebuild.md",
        label: Some("move waiting"),
        role: MayFollow(&[OUTAGE]),
    }
    /// A disk is too hot, has used its rated endurance, or has unreadable sectors.
    SMART_WARNING {
        severities: &[Info],
        action: "Check its cooling, or plan its replacement.",
        page: "operate/disk-health.md",
        label: Some("SMART warning"),
    }
    /// After an instant restore or import, some data of the volume is still only in its source. The volume can be used,
    /// but not snapshotted or backed up.
    VOLUME_FETCHING {
        severities: &[Notice],
        action: "Keep the source available and unchanged until the job has ended.",
        page: "use/instant.md",
        label: Some("being copied"),
    }
    /// An import, a restore, a salvage or a benchmark is writing a volume. It is not served to guests meanwhile.
    VOLUME_IMPORTING {
        severities: &[Info],
        action: "Wait for the command to finish.",
        page: "use/volumes.md",
        label: Some("being written"),
    }
    /// No node can configure the service address of a volume, or the address does not work on the node that has it.
    ADDRESS_FAULT {
        severities: &[Warning],
        subject: Some(Volume),
        action: "Check the daemon's privileges, the network interface for that subnet, and that the nodes are up.",
        page: "use/failover.md",
        may_block: true,
        role: MayFollow(&[OUTAGE]),
    }
    /// The last attempt of a backup schedule failed. The cluster retries, on another host if possible.
    BACKUP_FAILED {
        severities: &[Warning],
        action: "Correct the cause that the message names, then run `xsan backup schedule run NAME --wait`.",
        page: "use/backup-schedules.md",
        role: CauseOf(BACKUPS),
    }
    /// The newest recovery point of a guest's schedule or replication group lacks something that the guest uses, or
    /// cannot be read. It is an info if the next run will correct that.
    PROTECTION_GAP {
        severities: &[Warning, Info],
        action: "`xsan virt show GUEST` lists what each schedule and group lacks. Move other disks to this cluster, \
             or protect them by other means and mute the problem.",
        page: "use/guests.md",
    }
    /// A guest is down, because it could not be started after the failure of its host or site.
    GUEST_DOWN {
        severities: &[Error],
        action: "Correct the cause that the message names. After five failed attempts, run `xsan virt ha enable GUEST`, \
             or start the guest by hand.",
        page: "use/restarts.md",
    }
    /// A guest was restarted in the last ten minutes, because its host had failed.
    GUEST_RESTARTED {
        severities: &[Warning],
        action: "Check its applications, as after a power cut.",
        page: "use/restarts.md",
    }
    /// Guests whose restarts are on could not be restarted if their host failed. Or the host has no deputy, so its
    /// guests would be restarted without need if its daemon were absent for 20 s.
    HA_BLOCKED {
        severities: &[Warning],
        subject: Some(Node),
        action: "`xsan virt ha status` shows the cause for each guest. For the deputy, run `systemctl enable --now \
             xsan-guests`.",
        page: "use/restarts.md",
    }
    /// The snapshot schedule of a guest, a label or several volumes has failed, or is late.
    SNAPSHOT_SCHEDULE_FAILED {
        severities: &[Warning],
        action: "Correct the cause that the message names. The cluster tries again by itself.",
        page: "use/guests.md",
    }
    /// A schedule for all guests has found a guest without a volume of this cluster.
    BACKUP_GUEST_SKIPPED {
        severities: &[Warning],
        action: "Move the disks to this cluster, or back them up by other means. Omit a guest with `xsan backup \
             schedule set NAME --exclude GUEST`.",
        page: "use/backup-schedules.md",
    }
    /// A scheduled backup is overdue by more than a quarter of its interval.
    BACKUP_LATE {
        severities: &[Warning],
        action: "Run `xsan backup schedule show NAME`, and check the repository and the nodes that may run it.",
        page: "use/backup-schedules.md",
        role: CauseOf(BACKUPS),
    }
    /// All nodes that may run a backup schedule were removed, so it can never run.
    BACKUP_NO_NODE {
        severities: &[Warning],
        action: "Run `xsan backup schedule set NAME` with `--node NODE` or `--all-nodes`.",
        page: "use/backup-schedules.md",
        role: CauseOf(BACKUPS),
    }
    /// A backup schedule without a key file has an encrypted volume, or a guest with a TPM. It stores them in plain
    /// text if it has `--allow-plain`, and fails otherwise.
    BACKUP_UNENCRYPTED {
        severities: &[Warning],
        action: "Use a new, encrypted repository: `xsan backup schedule set NAME --to PLACE --key-file FILE`.",
        page: "use/encryption.md",
    }
    /// The verification of a schedule's backups has found damage, or could not be completed.
    BACKUP_VERIFY_FAILED {
        severities: &[Warning],
        action: "`xsan backup verify PLACE` shows the damage and how to remove it. Then run `xsan backup schedule \
             verify NAME --wait`.",
        page: "use/backup-schedules.md",
    }
    /// The verification of a schedule's backups is overdue by more than a quarter of its interval.
    BACKUP_VERIFY_LATE {
        severities: &[Warning],
        action: "See `xsan job list`. If it takes that long, choose a longer `--verify-every`, or `--verify-depth \
             quick`.",
        page: "use/backup-schedules.md",
    }
    /// A pool is nearly full and cannot use more than a fifth of its raw capacity, because its failure domains differ
    /// in size.
    CAPACITY_UNUSABLE {
        severities: &[Info],
        action: "Add devices to the smaller failure domains.",
        page: "operate/capacity.md",
        role: MayFollow(&[SPACE]),
    }
    /// The HTTPS certificate of a node, or one in its chain, is in the last sixth of its lifetime and expires within 14
    /// days.
    CERTIFICATE_EXPIRING {
        severities: &[Warning],
        subject: Some(Node),
        action: "Replace the files. No restart is needed.",
        page: "operate/remote-administration.md",
    }
    /// The HTTPS certificate of a node is unreadable, does not match its key, has expired or is not valid yet. Disks
    /// and volumes are not affected.
    CERTIFICATE_INVALID {
        severities: &[Warning],
        subject: Some(Node),
        action: "Correct or replace the files. No restart is needed.",
        page: "operate/remote-administration.md",
    }
    /// A cluster recovery has invalidated the certificates of these NBD clients, so they cannot connect.
    CLIENTS_INVALID {
        severities: &[Info],
        action: "Run `xsan client rotate NAME` for each, install the new files, and restart its guests.",
        page: "use/access.md",
    }
    /// A client that has lost a volume has tried to use it again, or a new one has the same IP address or certificate.
    /// It is refused, or gets I/O errors.
    CLIENT_FENCED {
        severities: &[Warning],
        subject: Some(Volume),
        action: "Stop the old guest or device. To admit its address or certificate again, run the `xsan volume \
             unfence` command that the problem names.",
        page: "reference/volumes.md",
        may_block: true,
    }
    /// Within the last 15 minutes, a machine without a grant has asked for a volume over the network, or a local guest
    /// for one that is not in its definition. The I/O of such a guest waits or fails.
    CLIENT_REFUSED {
        severities: &[Warning],
        subject: Some(Volume),
        action: "If the client should have the volume, run the command that the problem shows.",
        page: "use/access.md",
        may_block: true,
    }
    /// The clock of a host differs from the others by more than 10 seconds. Schedules, locks and tokens follow the
    /// majority of the clocks.
    CLOCK_SKEW {
        severities: &[Warning],
        subject: Some(Node),
        action: "Check the time on that host with `timedatectl`, and synchronize all hosts with NTP.",
        page: "operate/clocks.md",
    }
    /// The last scrub of the cold tier could not check some volumes, so a loss there may be unknown.
    COLD_SCRUB_INCOMPLETE {
        severities: &[Warning],
        action: "Correct the cause that the metadata leader's log names, and run `xsan scrub start`.",
        page: "use/cold-data.md",
    }
    /// A disk keeps failing reads or returning damaged data.
    DEVICE_ERRORS {
        severities: &[Warning],
        action: "Check the disk and its cable. Then run `xsan device replace` or `xsan device remove`.",
        page: "operate/disk-health.md",
        role: CauseOf(DISKS),
    }
    /// A device stores no new shards, because its index on the system disk cannot be written.
    DEVICE_INDEX_FAILED {
        severities: &[Warning],
        action: "Free space on the system disk, or repair it. The device then returns by itself.",
        page: "recover/metadata-replica.md",
        role: CauseOf(OUTAGE),
    }
    /// A volume must be encrypted, but older snapshots, its parent or a clone keep plain data.
    ENCRYPTION_WAITS {
        severities: &[Info],
        action: "Follow the advice, which names what to delete or to flatten.",
        page: "use/encryption.md",
    }
    /// The client of a tenant can open a volume that the tenant does not own, and no admin has confirmed that.
    GRANT_CROSSES_TENANTS {
        severities: &[Warning],
        action: "Run `xsan grant remove VOLUME --client NAME`. If the access is intended, add the grant again.",
        page: "use/tenants.md",
    }
    /// A backup has frozen a guest and was interrupted, and the node cannot thaw the guest. Its writes may be blocked.
    GUEST_FROZEN {
        severities: &[Warning],
        action: "Check libvirt and the guest agent, and run `virsh domfsthaw GUEST` on that node.",
        page: "use/backups.md",
        may_block: true,
    }
    /// After a reboot or a jump of a clock, the quorum has formed again without a host that may have newer metadata. No
    /// data from before that time is freed, even if the disks fill up.
    HISTORY_UNCONFIRMED {
        severities: &[Warning],
        action: "Bring that host back. If no host was restored from an image, you can run `xsan cluster \
             confirm-history` instead.",
        page: "recover/restored-host.md",
        role: MayFollow(&[OUTAGE]),
    }
    /// A host runs its disk I/O on threads, which need more CPU time than io_uring.
    IO_URING_UNAVAILABLE {
        severities: &[Info],
        action: "Allow io_uring on the host or in the container, and restart the daemon.",
        page: "plan/hardware.md",
    }
    /// A backup, restore, scrub or other job has failed, and was not repeated. It is info for a scrub, a tenant's job,
    /// or a deleted volume.
    JOB_FAILED {
        severities: &[Info, Warning],
        action: "Correct the cause that the message names, and repeat the job, or run `xsan job dismiss ID`.",
        page: "use/automation.md",
    }
    /// An administrator has paused rebalancing, scrubbing, or the copies of instant restores and imports.
    JOB_PAUSED {
        severities: &[Notice],
        action: "Run `xsan job resume moves`, `xsan job resume scrub` or `xsan job resume fetch`.",
        page: "operate/rebuild.md",
    }
    /// A journal is not on the journal class of its pool, so writes may be slow.
    JOURNAL_MISPLACED {
        severities: &[Info],
        subject: Some(Pool),
        action: "Free space on that class, or bring its disks back.",
        page: "use/device-classes.md",
        role: MayFollow(&[OUTAGE]),
    }
    /// All users of a host can read its key file.
    KEY_EXPOSED {
        severities: &[Info],
        action: "Run `chmod 600` on the file. If somebody may have copied it, rotate the key.",
        page: "use/encryption.md",
    }
    /// The date of a snapshot lock has passed, but only by a clock that nothing confirms, so the lock still holds.
    LOCK_PROLONGED {
        severities: &[Info],
        action: "Check the host's clock. Wait for the time that the message names, or bring the other hosts online.",
        page: "operate/clocks.md",
    }
    /// The copy of the metadata on a data disk cannot be updated. `xsan cluster recover` needs these copies if all
    /// system disks are lost.
    METADATA_COPY_STALE {
        severities: &[Warning],
        subject: Some(Node),
        action: "Free space on the device, or on the file system that holds it.",
        page: "operate/capacity.md",
        role: MayFollow(&[OUTAGE, SPACE]),
    }
    /// Hosts that run release 0.3.0 or older serve these volumes to anyone who reaches their NBD port or a service
    /// address.
    NBD_OPEN {
        severities: &[Info],
        action: "Upgrade those hosts.",
        page: "use/access.md",
    }
    /// A drained node stores no data although a pool is nearly full.
    NODE_DRAINED {
        severities: &[Warning],
        action: "To use the node again, run `xsan node drain NAME --cancel`.",
        page: "operate/hosts-and-disks.md",
        role: MayFollow(&[SPACE]),
    }
    /// A node has not finished joining. This is a warning after one minute.
    NODE_JOINING {
        severities: &[Notice, Warning],
        action: "Check the node's log: it may have failed to open its devices.",
        page: "operate/hosts-and-disks.md",
    }
    /// A node is in maintenance mode, which delays the rebuild of its data.
    NODE_MAINTENANCE {
        severities: &[Notice],
        action: "Finish the maintenance and start the node, or run `xsan node maintenance NAME --end`.",
        page: "operate/maintenance.md",
    }
    /// The host that you asked was removed from the cluster.
    NODE_REMOVED {
        severities: &[Error],
        action: "Stop its daemon. Keep its disks while another host reports a problem.",
        page: "operate/hosts-and-disks.md",
        stalls: true,
    }
    /// A mail server, a webhook or a heartbeat URL does not accept its messages. XSAN keeps retrying. Or a cluster
    /// recovery has lost the settings of the target.
    NOTIFICATION_FAILED {
        severities: &[Warning],
        action: "Check the receiver and the network, then run `xsan notify test NAME --all-hosts`. Add a lost target \
             again.",
        page: "operate/notifications.md",
    }
    /// Policies reserve more IOPS than are reservable.
    OVERBOOKED {
        severities: &[Warning],
        action: "Lower the reservations, or raise the limit with `xsan policy reservable`.",
        page: "use/policies.md",
    }
    /// A pool uses both hard disks and SSDs.
    POOL_MIXED_CLASSES {
        severities: &[Info],
        action: "Restrict it to one class.",
        page: "use/device-classes.md",
    }
    /// Disks were given up, and fewer failure domains are left than the pool's scheme has shards.
    POOL_UNDERSIZED {
        severities: &[Warning],
        action: "Add a host or a disk, or move the volumes to a pool that fits and delete this one.",
        page: "recover/give-up.md",
    }
    /// Both sites are the primary of a replication group, or the primary has an outdated role. Nothing is replicated.
    REPLICATION_CONFLICT {
        severities: &[Error],
        action: "At the site whose data is outdated, run `xsan replication handover GROUP`. It shuts the guest down, and \
             keeps that site's writes as snapshots.",
        page: "recover/site.md",
    }
    /// A replication group cannot proceed, or its newest recovery point lacks a volume, is suspect or is damaged.
    REPLICATION_FAILED {
        severities: &[Warning],
        action: "Correct the cause that the message names. Replication then continues by itself.",
        page: "use/replication.md",
        role: CauseOf(REPLICATION),
    }
    /// The newest recovery point of a group is too old, its first copy has not finished, or this site is demoted.
    REPLICATION_LATE {
        severities: &[Info, Notice, Warning],
        action: "Check the other site and the link. `xsan replication show GROUP` shows the progress.",
        page: "use/replication.md",
        role: CauseOf(REPLICATION),
    }
    /// The other site of replication groups does not respond, so they are not replicated.
    REPLICATION_PEER_SILENT {
        severities: &[Warning],
        action: "Check that site and the link. If it is lost and was the primary, promote the groups with `--force`.",
        page: "recover/site.md",
        role: CauseOf(REPLICATION),
    }
    /// The metadata replica of a node is damaged or missing.
    REPLICA_DAMAGED {
        severities: &[Warning],
        subject: Some(Node),
        action: "Start the other hosts. The node repairs its replica as soon as they have quorum.",
        page: "recover/metadata-replica.md",
    }
    /// The primaries of these replicated volumes admit guests on the network, but the replicas admit none.
    REPLICA_NOT_GRANTED {
        severities: &[Info],
        action: "Admit the hypervisors of this site with `xsan grant add` before a failover needs them.",
        page: "use/replication.md",
    }
    /// A volume received fewer IOPS than reserved, although all other volumes were throttled.
    RESERVATION_MISSED {
        severities: &[Warning],
        action: "Run `xsan explain NAME`. If the problem persists, lower the reservations.",
        page: "use/policies.md",
        may_block: true,
    }
    /// A running daemon would not start again, or would start without one of its disks, because its settings or its
    /// files have changed.
    RESTART_BLOCKED {
        severities: &[Warning],
        subject: Some(Node),
        action: "Correct what the message names before you stop the node.",
        page: "operate/daemon.md",
    }
    /// The time has jumped, or a host was off, and no second clock confirmed it. Schedules keep additional snapshots
    /// and backups, so that extra runs displace none.
    RETENTION_EXTENDED {
        severities: &[Info],
        action: "Check the time with `timedatectl`. The schedules delete the surplus by themselves.",
        page: "operate/clocks.md",
    }
    /// No other host has confirmed this host's clock since its daemon started, so schedules delete no snapshots or
    /// backups.
    RETENTION_PAUSED {
        severities: &[Info],
        action: "Bring another host online, or remove the hosts that will not return.",
        page: "operate/clocks.md",
        role: MayFollow(&[OUTAGE]),
    }
    /// In a cluster with a witness, some data exists on only one machine.
    SINGLE_COPY {
        severities: &[Warning],
        action: "Bring the other host back, and stop nothing until the data is repaired.",
        page: "install/witness.md",
        role: ConsequenceOf(OUTAGE),
    }
    /// A pool has redundancy, but the metadata has only one voter.
    SINGLE_VOTER {
        severities: &[Info],
        action: "Add hosts until there are three. A host votes only if it is up and not drained.",
        page: "recover/what-survives.md",
    }
    /// `smartctl` is missing, or gave no verdict on a physical disk.
    SMART_NOT_CHECKED {
        severities: &[Info],
        action: "Install smartmontools. `xsan device health` shows the reason for each disk.",
        page: "operate/disk-health.md",
    }
    /// A scheduled snapshot is overdue.
    SNAPSHOT_LATE {
        severities: &[Warning],
        subject: Some(Volume),
        action: "Check the log of the node that serves the volume. The usual causes are a full pool and offline \
             hosts.",
        page: "use/snapshots.md",
    }
    /// A node cannot write its metadata replica, so it does not vote, and its daemon cannot restart.
    SYSTEM_DISK_FAILED {
        severities: &[Error],
        subject: Some(Node),
        action: "Repair the system disk or its file system. The node resumes automatically.",
        page: "recover/metadata-replica.md",
    }
    /// The file system of a node's directory is full. This is an error once its metadata replica has stopped.
    SYSTEM_DISK_FULL {
        severities: &[Warning, Error],
        subject: Some(Node),
        action: "Free space on that file system. Do not delete anything in the node's directory.",
        page: "recover/metadata-replica.md",
    }
    /// The file system of a node's directory has less than 10 % and less than 2 GiB free.
    SYSTEM_DISK_LOW {
        severities: &[Warning],
        subject: Some(Node),
        action: "Free space on that file system. Do not delete anything in the node's directory.",
        page: "recover/metadata-replica.md",
    }
    /// Some hosts cannot read the bucket of a pool, although others can. If too few can, nothing is uploaded, and the
    /// cold data is recalled.
    TIER_UNSHARED {
        severities: &[Warning],
        subject: Some(Pool),
        action: "Mount the same share, or configure the same S3 server, on every host. Keep the data of the hosts that \
             can read it until it is recalled.",
        page: "use/cold-data.md",
    }
    /// A second client is trying to write to a volume that is not shared, and its writes are blocked. Or it has written
    /// while a running guest was disconnected.
    TWO_WRITERS {
        severities: &[Warning],
        subject: Some(Volume),
        action: "Let the live migration finish, or stop the second guest. Power off a guest whose disk was changed. \
             For a cluster file system, run `xsan volume set-shared NAME`.",
        page: "use/failover.md",
        may_block: true,
    }
    /// The feature version is held, so that hosts can be downgraded. Newer features are disabled.
    UPGRADE_HELD {
        severities: &[Info],
        action: "When all hosts are upgraded and you no longer need to downgrade, run `xsan cluster upgrade \
             finalize`.",
        page: "operate/upgrade.md",
    }
    /// An import, a restore, a salvage or a benchmark stopped before it finished. The volume is not served to guests.
    VOLUME_INCOMPLETE {
        severities: &[Warning],
        action: "Delete the volume and repeat the command. To use the partial data, run `xsan volume accept NAME`.",
        page: "use/volumes.md",
    }
    /// A client that may write was refused, because the volume is in use on another node. If it is a running guest, its
    /// I/O waits or fails. If a disconnected client keeps the volume, the problem lasts until that one returns or ends.
    VOLUME_LOCKED_OUT {
        severities: &[Warning],
        action: "Stop the client that should not use the volume. To move the volume to the refused client, run `xsan \
             volume attach NAME` on its node.",
        page: "use/failover.md",
        may_block: true,
    }
    /// Reads of a volume succeed, but it may be missing recent writes. After a cluster recovery, XSAN may keep such a
    /// volume closed.
    VOLUME_SUSPECT {
        severities: &[Error],
        action: "Check the data in the guest or restore it; salvage a closed volume first. Then run `xsan volume \
             clear-suspect NAME`.",
        page: "recover/lost-data.md",
        may_block: true,
    }
    /// The witness is too small for the open volumes, or shares a failure domain with a host.
    WITNESS_INSUFFICIENT {
        severities: &[Warning],
        subject: Some(Node),
        action: "Add a disk to it, or join a witness elsewhere.",
        page: "install/witness.md",
    }
    /// The witness holds the second copy of new writes, which run at its speed.
    WITNESS_IN_USE {
        severities: &[Info],
        action: "Bring the other host or the link back, or end maintenance mode.",
        page: "install/witness.md",
        role: MayFollow(&[OUTAGE]),
    }
    /// At the measured speed of the link to the witness, guests may pause for more than 10 s if a host fails.
    WITNESS_LINK_SLOW {
        severities: &[Warning],
        subject: Some(Node),
        action: "Give the witness a faster link. Run `xsan node maintenance` before planned stops.",
        page: "install/witness.md",
    }
    /// A pool has no space for the extra copies that protect writes during an outage. Recent data has less redundancy,
    /// or none.
    WRITES_UNPROTECTED {
        severities: &[Error],
        subject: Some(Pool),
        action: "Bring offline hosts and disks back, or add devices.",
        page: "recover/outage-writes.md",
        role: ConsequenceOf(OUTAGE),
    }
}

impl fmt::Display for HealthCode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_severities_of_a_newer_release_are_read() {
        let text = r#"[["NODE_DOWN","warning"],["NEW_CODE","fatal"]]"#;
        let read: [(HealthCode, crate::health::Severity); 2] = serde_json::from_str(text).expect("valid");
        let new = HealthCode::Other("NEW_CODE".into());
        assert_eq!(read, [(HealthCode::NODE_DOWN, Warning), (new, Error)]);
        assert_eq!(serde_json::to_string(&read).expect("valid"), text.replace("fatal", "error"));
    }
}
