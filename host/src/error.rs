//! What the cluster tells its user.

use lsm_block::{StoreError, VolumeError};
use raft_meta::{FormatError, MetaError, NameError};
use std::io;
use std::path::PathBuf;
use xsan_pool::PoolError;
use xsan_types::{DeviceId, ErrorKind, RegisterError, format_bytes};

/// Why a command was not done. The text says what is wrong; [`ClusterError::next_step`] what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// No such volume.
    #[error("there is no volume {0:?}")]
    NoVolume(String),
    /// No such pool.
    #[error("there is no pool {0:?}")]
    NoPool(String),
    /// There is no pool at all; the command that makes one.
    #[error("there is no pool yet, and a volume needs one")]
    NoPoolYet(String),
    /// No such node.
    #[error("there is no node {0:?}")]
    NoNode(String),
    /// No such device.
    #[error("there is no device {0:?}")]
    NoDevice(String),
    /// There is a volume of that name.
    #[error("there is a volume {0:?} already")]
    VolumeExists(String),
    /// No such snapshot.
    #[error("volume {volume:?} has no snapshot {snapshot:?}")]
    NoSnapshot {
        /// Of which.
        volume: String,
        /// Which.
        snapshot: String,
    },
    /// There is a snapshot of that name.
    #[error("volume {volume:?} has a snapshot {snapshot:?} already")]
    SnapshotExists {
        /// Of which.
        volume: String,
        /// Which.
        snapshot: String,
    },
    /// A snapshot cannot be deleted yet.
    #[error("snapshot {volume}@{snapshot} is locked until {until}")]
    SnapshotLocked {
        /// Of which.
        volume: String,
        /// Which.
        snapshot: String,
        /// In UTC.
        until: String,
    },
    /// The volume has snapshots that would go with it.
    #[error("volume {name:?} has {count} snapshot(s), which would go with it")]
    HasSnapshots {
        /// Which.
        name: String,
        /// How many.
        count: usize,
    },
    /// Other volumes read the volume's data.
    #[error("volume {name:?} cannot be deleted: {} read(s) its data, or snapshots of them do", clones.join(", "))]
    HasClones {
        /// Which.
        name: String,
        /// Their names.
        clones: Vec<String>,
    },
    /// A volume would change behind the back of its clients.
    #[error("volume {name:?} is in use by {clients} client(s): what they have read would be wrong")]
    RollbackInUse {
        /// Which.
        name: String,
        /// How many.
        clients: usize,
    },
    /// There is a pool of that name.
    #[error("there is a pool {0:?} already")]
    PoolExists(String),
    /// Volumes still have data in it.
    #[error("volume {volume:?} still has data in pool {pool:?}: it moves to another one")]
    PoolIsLeft {
        /// Which.
        pool: String,
        /// The name of one.
        volume: String,
    },
    /// The pool has volumes.
    #[error("pool {pool:?} has {count} volume(s), {volume:?} among them")]
    PoolInUse {
        /// Which.
        pool: String,
        /// How many.
        count: usize,
        /// The name of one.
        volume: String,
    },
    /// The pool has no volumes but deleted ones.
    #[error("pool {pool:?} has no volumes, but deleted ones that can still be had back, {volume:?} among them")]
    PoolHasTrash {
        /// Which.
        pool: String,
        /// The name of one.
        volume: String,
    },
    /// Deleted clones read the volume's data.
    #[error("volume {name:?} cannot be deleted for good: {} read(s) its data, and can still be had back from the trash", clones.join(", "))]
    HasTrashedClones {
        /// Which.
        name: String,
        /// Their names.
        clones: Vec<String>,
    },
    /// No volume of that name can be had back.
    #[error("there is no volume {0:?} in the trash")]
    NotInTrash(String),
    /// A volume that is to be had back would have the name of another one.
    #[error("there is a volume {taken:?} already")]
    RestoreExists {
        /// Its name in the trash.
        name: String,
        /// The name that it would have.
        taken: String,
    },
    /// Some hosts may be of an older release, which would stop at the trash.
    #[error("volume {name:?} cannot go to the trash: {hosts} may run an older release, and do(es) not answer")]
    NoTrashYet {
        /// Which.
        name: String,
        /// Their names.
        hosts: String,
    },
    /// Nobody said that a volume may lose its end.
    #[error(
        "volume {name:?} has {}, {} were asked for: what lies beyond would be discarded",
        format_bytes(*old),
        format_bytes(*new)
    )]
    Shrinks {
        /// Which.
        name: String,
        /// Its size in bytes.
        old: u64,
        /// The wanted one.
        new: u64,
    },
    /// The volume has clients.
    #[error("volume {name:?} is in use by {clients} client(s)")]
    InUse {
        /// Which.
        name: String,
        /// How many.
        clients: usize,
    },
    /// Another node serves the volume, for clients of its own.
    #[error("volume {name:?} is served by {node}")]
    ServedElsewhere {
        /// Which.
        name: String,
        /// Where.
        node: String,
    },
    /// A volume's data is gone.
    #[error("volume {name} is lost: {why}")]
    Lost {
        /// Which.
        name: String,
        /// What became of it.
        why: String,
    },
    /// A command would discard data that no other device is known to hold. The text names the volumes.
    #[error("{0}")]
    WouldLoseData(String),
    /// A volume could not be handed over in time: its next owner recovers it.
    #[error("volume {0:?} could not be handed over in time")]
    HandOver(String),
    /// A node does not answer.
    #[error("{0} does not answer")]
    NoAnswer(String),
    /// A part of a volume could not be read, and need not be lost.
    #[error("it is not known what of volume {name} is lost: {why}")]
    Unread {
        /// Which.
        name: String,
        /// What its server met.
        why: String,
    },
    /// Another process is this node.
    #[error("node {node} runs already, at {address}: this directory is a copy of its files")]
    Cloned {
        /// Its name.
        node: String,
        /// Where the other one answers.
        address: String,
    },
    /// The directory is that of no member.
    #[error("{0} is no node of a cluster yet")]
    NoMember(PathBuf),
    /// The directory is that of a member.
    #[error("{0} is a node of a cluster already")]
    Member(PathBuf),
    /// A disk that should become a device holds something.
    #[error("{0} is not blank: it holds data or a file system")]
    Used(PathBuf),
    /// A disk that should become a device is one of this node.
    #[error("{path} is a device of this node already: {device}")]
    AddedAlready {
        /// The disk.
        path: PathBuf,
        /// Which.
        device: DeviceId,
    },
    /// A disk that should become a device was one of this cluster.
    #[error("{path} is not blank: it was device {device}, which was given up and is not taken back")]
    GivenUp {
        /// The disk.
        path: PathBuf,
        /// What it was.
        device: DeviceId,
    },
    /// A disk that should become a device is one that the cluster counts on.
    #[error("{path} is device {device} of node {node}, or a copy of it; nothing on it was changed")]
    Needed {
        /// The disk.
        path: PathBuf,
        /// What it says it is.
        device: DeviceId,
        /// Whose.
        node: String,
    },
    /// A disk that is a device already, of somebody else.
    #[error("{path} belongs to {owner}; nothing on it was changed")]
    Foreign {
        /// Where.
        path: PathBuf,
        /// Whose it is.
        owner: String,
    },
    /// A disk lacks writes that its device had acknowledged.
    #[error(
        "{path} is an older copy of device {device}: it was restored from an image, another disk has replaced it, or it is damaged{}",
        if volumes.is_empty() { String::new() } else { format!("; accepting it may lose writes of {}", volumes.join(", ")) }
    )]
    OlderCopy {
        /// The disk.
        path: PathBuf,
        /// What it says it is.
        device: DeviceId,
        /// Volumes that have a journal member on the device.
        volumes: Vec<String>,
    },
    /// A disk for a new cluster holds data of an existing one.
    #[error("{path} holds data of cluster {cluster}; nothing on it was changed")]
    HoldsCluster {
        /// The disk.
        path: PathBuf,
        /// The cluster.
        cluster: xsan_types::ClusterId,
    },
    /// A host could not join.
    #[error("cannot join: {0}")]
    Join(String),
    /// A place that cannot be a pool's bucket.
    #[error("{place} cannot be used from here: {why}")]
    NoBucket {
        /// Where.
        place: String,
        /// What it said.
        why: String,
    },
    /// Data of a pool is in its bucket, or may be.
    #[error("pool {pool} has another bucket, and data may be there or on its way")]
    TierInUse {
        /// Which.
        pool: String,
    },
    /// Some hosts run an older release, and would stop at what was asked for.
    #[error("this needs the new release on all hosts, and some run an older one: {0}")]
    OlderHosts(String),
    /// Some hosts may run an older release.
    #[error("this needs the new release on all hosts, and some do not answer: {0}")]
    SilentHosts(String),
    /// The process is shutting down.
    #[error("the cluster is shutting down")]
    Closing,
    /// What was to be done for a client is of no use to it any more.
    #[error("the client has left")]
    Left,
    /// Another process runs on the directory.
    #[error("another process runs the cluster in {0}")]
    Busy(PathBuf),
    /// The directory holds a cluster of another size.
    #[error("the cluster in {dir} has {found} nodes, {asked} were asked for")]
    NodeCount {
        /// Where.
        dir: PathBuf,
        /// There.
        found: usize,
        /// Asked for.
        asked: usize,
    },
    /// A request that makes no sense.
    #[error("{0}")]
    Invalid(String),
    /// A node's disk cannot be opened.
    #[error("node {node}: {reason}")]
    Node {
        /// Which.
        node: String,
        /// Why.
        reason: String,
    },
    /// A name that is not allowed.
    #[error(transparent)]
    Name(#[from] NameError),
    /// Metadata refused.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// The metadata replica is damaged, and no other host can repair it.
    #[error("the metadata replica in {} is damaged or missing ({damage}), and no other host is known to have one", path.display())]
    ReplicaDamaged {
        /// Its directory.
        path: PathBuf,
        /// What is wrong with it.
        damage: String,
    },
    /// Stored metadata cannot be opened.
    #[error("the metadata cannot be opened: {0}")]
    Format(#[from] FormatError),
    /// A volume's engine.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// A volume's register.
    #[error(transparent)]
    Register(#[from] RegisterError),
    /// The store below a volume.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A pool.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A disk cannot be opened.
    #[error("cannot open a disk: {0}")]
    Disk(#[source] io::Error),
    /// The operating system.
    #[error("{what}: {source}")]
    Io {
        /// Doing what.
        what: String,
        /// Its answer.
        source: io::Error,
    },
}

impl ClusterError {
    /// Wraps an answer of the operating system.
    pub fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// What the caller can do.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NoVolume(_) | Self::NoPool(_) | Self::NoNode(_) | Self::NoDevice(_) => ErrorKind::NotFound,
            Self::NoPoolYet(_) => ErrorKind::NotFound,
            Self::VolumeExists(_) | Self::SnapshotExists { .. } => ErrorKind::Exists,
            Self::NoSnapshot { .. } => ErrorKind::NotFound,
            Self::SnapshotLocked { .. } | Self::HasSnapshots { .. } | Self::HasClones { .. } => ErrorKind::Invalid,
            Self::RollbackInUse { .. } | Self::HasTrashedClones { .. } => ErrorKind::Invalid,
            Self::NotInTrash(_) => ErrorKind::NotFound,
            Self::RestoreExists { .. } => ErrorKind::Exists,
            Self::OlderHosts(_) | Self::SilentHosts(_) | Self::NoTrashYet { .. } => ErrorKind::Unavailable,
            Self::PoolInUse { .. } | Self::PoolIsLeft { .. } | Self::PoolHasTrash { .. } | Self::Shrinks { .. } => {
                ErrorKind::Invalid
            }
            Self::NoBucket { .. } | Self::TierInUse { .. } => ErrorKind::Invalid,
            Self::PoolExists(_) => ErrorKind::Exists,
            Self::InUse { .. } | Self::NodeCount { .. } | Self::Invalid(_) | Self::Name(_) => ErrorKind::Invalid,
            Self::ServedElsewhere { .. } | Self::NoAnswer(_) | Self::Unread { .. } | Self::HandOver(_) => {
                ErrorKind::Unavailable
            }
            Self::NoMember(_) => ErrorKind::NotFound,
            Self::Lost { .. } => ErrorKind::Corrupt,
            Self::WouldLoseData(_) => ErrorKind::Invalid,
            Self::Cloned { .. } | Self::Foreign { .. } | Self::Member(_) => ErrorKind::Exists,
            Self::Used(_) | Self::GivenUp { .. } | Self::Needed { .. } => ErrorKind::Exists,
            Self::OlderCopy { .. } | Self::HoldsCluster { .. } => ErrorKind::Exists,
            Self::Join(_) | Self::AddedAlready { .. } => ErrorKind::Invalid,
            Self::Closing | Self::Left => ErrorKind::Closed,
            Self::Busy(_) => ErrorKind::Unavailable,
            Self::Node { .. } => ErrorKind::Unavailable,
            Self::Meta(error) => error.kind(),
            Self::Format(error) => error.kind(),
            Self::ReplicaDamaged { .. } => ErrorKind::Corrupt,
            Self::Volume(error) => error.kind(),
            Self::Register(error) => error.kind(),
            Self::Store(error) => error.kind(),
            Self::Pool(error) => error.kind(),
            Self::Disk(source) | Self::Io { source, .. } => xsan_env::error::kind(source),
        }
    }

    /// What to do about it, for people.
    #[must_use]
    pub fn next_step(&self) -> Option<String> {
        Some(match self {
            Self::NoVolume(_) => "see `xsan volume list`, and `xsan volume trash` for deleted ones".into(),
            Self::NotInTrash(_) => "see `xsan volume trash`".into(),
            Self::RestoreExists { name, .. } => {
                format!("give this one another name: `xsan volume restore {name} --as NEW`")
            }
            Self::NoTrashYet { name, .. } => {
                format!("bring them back and try again, or delete it for good: `xsan volume delete {name} --now`")
            }
            Self::HasTrashedClones { clones, .. } => {
                format!("delete them for good first: `xsan volume delete {} --now`", clones.first().map_or("NAME", String::as_str))
            }
            Self::PoolHasTrash { volume, .. } => {
                format!("if none of `xsan volume trash` is needed, delete them for good: `xsan volume delete {volume} --now`")
            }
            Self::NoPool(_) => "see `xsan pool list`".into(),
            Self::NoPoolYet(command) => format!("make it first: `{command}`"),
            Self::VolumeExists(_) | Self::SnapshotExists { .. } => "choose another name".into(),
            Self::NoSnapshot { volume, .. } => format!("see `xsan snapshot list {volume}`"),
            Self::SnapshotLocked { .. } => "wait until then: nobody can delete it before".into(),
            Self::HasSnapshots { name, .. } => {
                format!("if none of them is needed: `xsan volume delete {name} --with-snapshots`")
            }
            Self::HasClones { name, clones } => format!(
                "have them copy it first: `xsan volume flatten {}`; without --now it waits in the trash until then: `xsan volume delete {name} --with-snapshots`",
                clones.first().map_or("NAME", String::as_str)
            ),
            Self::RollbackInUse { .. } => "shut its guest down first; nothing was changed".into(),
            Self::OlderHosts(_) => "install it there as well, one host after the other, and try again".into(),
            Self::SilentHosts(_) => {
                "bring them back and try again; one that will not return: `xsan node drain NAME`, then `xsan node remove NAME`".into()
            }
            Self::NoNode(_) => "see `xsan node list`".into(),
            Self::NoDevice(_) => "see `xsan device list`".into(),
            Self::NoBucket { place, .. } if !place.starts_with("s3:") => {
                "a directory must be there, the same one on every host, and the daemon must be able to write to it".into()
            }
            Self::NoBucket { .. } => {
                "the daemon needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_REGION, and AWS_ENDPOINT_URL if it is not Amazon's; on every host: docs/cold-data.md".into()
            }
            Self::TierInUse { pool } => {
                format!(
                    "give that one up first: `xsan pool set {pool} --no-tier`, and once more when `xsan tier status` says \
                     that nothing there is needed"
                )
            }
            Self::PoolExists(_) => "use it, or give the new one a name: `xsan pool create NAME …`".into(),
            Self::PoolInUse { volume, .. } => {
                format!("give them another pool (`xsan volume set {volume} --pool …`), or delete them")
            }
            Self::PoolIsLeft { .. } => "see `xsan job list` for how long it takes, or what it waits for".into(),
            Self::Shrinks { .. } => "if it is not needed, say so: `xsan volume resize … --shrink`".into(),
            Self::InUse { name, .. } => {
                format!("disconnect its clients (a guest: `xsan virt detach`), or cut them off with `xsan volume delete {name} --force`")
            }
            Self::ServedElsewhere { name, .. } => format!("connect there, or move it: `xsan volume attach {name}`"),
            Self::Lost { name, .. } => format!(
                "if a host or disk that held it was put aside and not given up, bring it back; else copy what can be read with `xsan volume salvage {name} {name}-salvaged`, or restore it from a backup"
            ),
            Self::Unread { .. } => "`xsan health` tells what is away: bring it back or give it up, and ask again".into(),
            Self::WouldLoseData(_) => {
                "nothing was given up; bring back the hosts and disks that `xsan health` names, or pass --accept-data-loss".into()
            }
            Self::NoAnswer(_) => "see `xsan status`".into(),
            Self::NoMember(_) => "make a cluster with `xsan cluster init`, or join one with `xsan node join`".into(),
            Self::Needed { node, .. } => {
                format!("do not wipe it: it can be added once {node} is down, or `xsan device list` calls the device missing")
            }
            Self::OlderCopy { path, .. } => format!(
                "keep it, and add the current disk or replace the device: docs/recover/disk.md. If its data is nowhere else: \
                 `xsan device add {} --accept-data-loss`",
                path.display()
            ),
            Self::HoldsCluster { .. } => {
                "if that cluster runs, join it: `xsan node join TOKEN --peer HOST --replace --name NAME --device PATH`; if its \
                 hosts have lost their directories: `xsan cluster recover`; to reuse the disk: docs/recover/disk.md"
                    .into()
            }
            Self::ReplicaDamaged { .. } => {
                "its files are unchanged, and the data disks hold a copy: restore it with `xsan cluster recover` (docs/recover/metadata-replica.md)".into()
            }
            Self::AddedAlready { .. } => "to go on with a `device replace`, or to free the path of a failed disk: `xsan device remove OLD`".into(),
            Self::GivenUp { .. } => {
                "keep it while `xsan health` reports a problem: it may hold data that no other disk has; then see \
                 docs/recover/disk.md, \"Reusing a disk\""
                    .into()
            }
            Self::Used(path) => {
                format!(
                    "if nothing on it is needed, wipe its start: `dd if=/dev/zero of={} bs=1M count=8 conv=notrunc`",
                    path.display()
                )
            }
            Self::Cloned { .. } => {
                "end this copy for good; to move a node to another host, stop it there first; for one more node: a directory of its own and `xsan node join`".into()
            }
            Self::Foreign { .. } => {
                "put it back into the host it came from; to move or reuse it, see docs/recover/disk.md".into()
            }
            Self::Member(_) => {
                "see `xsan status`; for another cluster it must leave this one first: docs/operate/hosts-and-disks.md, \"Removing a host\"".into()
            }
            Self::Busy(dir) => {
                format!("stop the other process, or talk to it: `xsan --admin {}`", dir.join("admin.sock").display())
            }
            Self::Disk(_) => "name a blank disk that nothing uses: `lsblk -f` shows all of them and what is on them".into(),
            Self::NodeCount { found, .. } => format!("leave `--nodes` out, or pass `--nodes {found}`"),
            Self::Meta(MetaError::DeviceInUse(_)) => {
                "empty it first: `xsan node drain NAME` or `xsan device remove DEVICE`".into()
            }
            Self::Meta(MetaError::NameTaken) => "choose another name".into(),
            Self::Meta(MetaError::NoPolicy) => "see `xsan policy list`".into(),
            Self::Meta(MetaError::PolicyInUse) => {
                "see who has it with `xsan policy show NAME`, and take it away: `xsan volume set VOLUME --no-policy`, `xsan pool set POOL --no-policy`".into()
            }
            Self::Meta(MetaError::Overbooked { .. }) => {
                "say what the cluster can keep: `xsan policy reservable --measure`, or a number instead; or reserve less: `xsan policy list`".into()
            }
            Self::Meta(MetaError::PoolOfPolicy) => {
                "give the policy another pool, or none: `xsan policy list`, `xsan policy set NAME --pool none`".into()
            }
            Self::Meta(MetaError::PoolInUse(_)) => "delete its volumes first: `xsan volume list`".into(),
            Self::Meta(MetaError::Placement(_)) => {
                "use a scheme with fewer shards, or add nodes: each shard needs its own failure domain".into()
            }
            _ => match self.kind() {
                ErrorKind::Unavailable => "see `xsan status` for what is down, and try again".into(),
                ErrorKind::NoSpace => "delete volumes or add space; see `xsan status`".into(),
                _ => return None,
            },
        })
    }
}
