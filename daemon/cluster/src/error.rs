//! Errors of admin operations and of the daemon, each with advice for the operator.

mod code;

use lsm_block::{StoreError, VolumeError};
use raft_meta::{FormatError, MetaError, NameError};
use std::io;
use std::path::PathBuf;
use xsan_api::text::counted;
use xsan_api::{ADD_FILE_SPACE, ADD_SPACE, AVOID_DATA_LOSS, ApiError, DeleteVolume, command};
use xsan_env::quote::shell;
use xsan_pool::PoolError;
use xsan_types::{DeviceId, ErrorKind, RegisterError};

/// Why a command was not done. The text says what is wrong; [`ClusterError::next_step`] what to do.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// No such volume.
    #[error("volume {0:?} does not exist")]
    NoVolume(String),
    /// No such pool.
    #[error("pool {0:?} does not exist")]
    NoPool(String),
    /// No such node.
    #[error("node {0:?} does not exist")]
    NoNode(String),
    /// No such device.
    #[error("device {0:?} does not exist")]
    NoDevice(String),
    /// There is a volume of that name.
    #[error("volume {0:?} already exists")]
    VolumeExists(String),
    /// No such snapshot.
    #[error("volume {volume:?} has no snapshot {snapshot:?}")]
    NoSnapshot {
        /// Of which.
        volume: String,
        /// Which.
        snapshot: String,
    },
    /// The volume has snapshots that would go with it.
    #[error("volume {name:?} has {}, which would be deleted with it", counted(*count, "snapshot"))]
    HasSnapshots {
        /// Which.
        name: String,
        /// How many.
        count: usize,
    },
    /// Other volumes read the volume's data.
    #[error("volume {name:?} cannot be deleted: these clones or their snapshots depend on it: {}", clones.join(", "))]
    HasClones {
        /// Which.
        name: String,
        /// Their names.
        clones: Vec<String>,
    },
    /// A volume would change behind the back of its clients.
    #[error("volume {name:?} is in use by {}, whose cached data a rollback would invalidate", counted(*clients, "client"))]
    RollbackInUse {
        /// Which.
        name: String,
        /// How many.
        clients: usize,
    },
    /// No volume of that name can be had back.
    #[error("volume {0:?} is not in the trash")]
    NotInTrash(String),
    /// The volume has clients.
    #[error("volume {name:?} is in use by {}", counted(*clients, "client"))]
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
    #[error("the handover of volume {0:?} timed out")]
    HandOver(String),
    /// A node does not answer.
    #[error("{0} is not responding")]
    NoAnswer(String),
    /// A part of a volume could not be read, and need not be lost.
    #[error("cannot determine which data of volume {name} is lost: {why}")]
    Unread {
        /// Which.
        name: String,
        /// What its server met.
        why: String,
    },
    /// A disk that should become a device holds something.
    #[error("{0} is not blank: it holds data or a file system")]
    Used(PathBuf),
    /// A disk that should become a device was one of this cluster.
    #[error("{path} is not blank: it was device {device}, which was marked lost and cannot be added again")]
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
        "{path} is an older copy of device {device}: it was restored from an image, a recovery has discarded its history, another disk has replaced it, or it is damaged{}",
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
    /// A host could not join.
    #[error("cannot join: {0}")]
    Join(String),
    /// Some hosts may run an older release.
    #[error("this operation requires the new release on all hosts, but these are not responding: {0}")]
    SilentHosts(String),
    /// The process is shutting down.
    #[error("the cluster is shutting down")]
    Closing,
    /// What was to be done for a client is of no use to it any more.
    #[error("the client has disconnected")]
    Left,
    /// The directory holds a cluster of another size.
    #[error("the cluster in {dir} has {found} nodes, but {asked} were requested")]
    NodeCount {
        /// Where.
        dir: PathBuf,
        /// There.
        found: usize,
        /// Asked for.
        asked: usize,
    },
    /// A refusal that nobody tells from others, with its own advice.
    #[error("{}", .0.message)]
    Api(ApiError),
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

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        if let ClusterError::Api(error) = error {
            return error;
        }
        let general = Self::new(error.kind(), error.to_string(), &error.next_step().unwrap_or_default());
        code::of(&error).into_iter().fold(general, Self::with_code)
    }
}

impl From<ApiError> for ClusterError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

/// A refusal that only one place raises. `kind` decides the exit code.
pub fn refused(kind: ErrorKind, message: impl Into<String>, next_step: impl AsRef<str>) -> ClusterError {
    ApiError::new(kind, message, next_step.as_ref()).into()
}

impl ClusterError {
    /// The same error with a code for programs.
    #[must_use]
    pub fn with_code(self, code: xsan_api::ErrorCode) -> Self {
        ApiError::from(self).with_code(code).into()
    }

    /// Wraps an answer of the operating system.
    pub fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// What the caller can do.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NoVolume(_) | Self::NoPool(_) | Self::NoNode(_) | Self::NoDevice(_) => ErrorKind::NotFound,
            Self::NoSnapshot { .. } | Self::NotInTrash(_) => ErrorKind::NotFound,
            Self::VolumeExists(_) | Self::Foreign { .. } | Self::Used(_) => ErrorKind::Exists,
            Self::GivenUp { .. } | Self::Needed { .. } | Self::OlderCopy { .. } => ErrorKind::Exists,
            Self::HasSnapshots { .. } | Self::HasClones { .. } | Self::RollbackInUse { .. } => ErrorKind::Invalid,
            Self::InUse { .. } | Self::NodeCount { .. } | Self::Invalid(_) | Self::Name(_) => ErrorKind::Invalid,
            Self::WouldLoseData(_) | Self::Join(_) => ErrorKind::Invalid,
            Self::ServedElsewhere { .. } | Self::NoAnswer(_) | Self::Unread { .. } => ErrorKind::Unavailable,
            Self::HandOver(_) | Self::SilentHosts(_) | Self::Node { .. } => ErrorKind::Unavailable,
            Self::Lost { .. } => ErrorKind::Corrupt,
            Self::Closing | Self::Left => ErrorKind::Closed,
            Self::Api(error) => error.error_kind(),
            Self::Meta(error) => error.kind(),
            Self::Format(error) => error.kind(),
            Self::Volume(error) => error.kind(),
            Self::Register(error) => error.kind(),
            Self::Store(error) => error.kind(),
            Self::Pool(_) => ErrorKind::Invalid,
            Self::Disk(source) | Self::Io { source, .. } => xsan_env::error::kind(source),
        }
    }

    /// The advice for a refused deletion, if it suggests another one. That keeps the flags that were `given`.
    pub fn deletion_advice(&self, given: DeleteVolume, is_in_trash: bool) -> Option<String> {
        let (name, advice, DeleteVolume { force, with_snapshots, now }) = match self {
            Self::HasSnapshots { name, .. } => {
                (name, "to delete the snapshots too, run".to_owned(), DeleteVolume { with_snapshots: true, ..given })
            }
            Self::HasClones { name, clones } => {
                let clone = clones.first().map_or("NAME", String::as_str);
                let flatten = format!("flatten the clones first (`{}`)", command!("volume flatten {}", clone));
                if is_in_trash {
                    return Some(flatten);
                }
                let advice =
                    format!("{flatten}, or move the volume to the trash, where it stays until no clone needs it:");
                (name, advice, DeleteVolume { with_snapshots: true, now: false, ..given })
            }
            Self::InUse { name, .. } => {
                let advice = "disconnect the clients (`xsan virt detach` for a guest, `xsan volume unmap` on the host of a mapped \
                              device), or force the deletion with";
                (name, advice.to_owned(), DeleteVolume { force: true, ..given })
            }
            _ => return None,
        };
        // The client has obtained the confirmation before it sent the request.
        let delete =
            command!("volume delete {} --yes", name).flag("force", force).flag("with-snapshots", with_snapshots);
        Some(format!("{advice} `{}`", delete.flag("now", now)))
    }

    /// What to do about it, for people.
    pub fn next_step(&self) -> Option<String> {
        Some(match self {
            Self::NoVolume(_) => "see `xsan volume list`, or `xsan volume trash` for deleted volumes".into(),
            Self::NotInTrash(_) => "see `xsan volume trash`".into(),
            Self::HasSnapshots { .. } | Self::HasClones { .. } | Self::InUse { .. } => {
                return self.deletion_advice(DeleteVolume::default(), false);
            }
            Self::NoPool(_) => "see `xsan pool list`".into(),
            Self::VolumeExists(_) => "choose another name".into(),
            Self::NoSnapshot { volume, .. } => format!("see `{}`", command!("snapshot list {}", volume)),
            Self::RollbackInUse { .. } => "shut down the guest first, or run `xsan volume unmap` on the host of a mapped device; nothing was changed".into(),
            Self::SilentHosts(_) => {
                "bring the hosts back and try again; for a host that will not return, run `xsan node drain \
                 NAME`, then `xsan node remove NAME`".into()
            }
            Self::NoNode(_) => "see `xsan node list`".into(),
            Self::NoDevice(_) => "see `xsan device list`".into(),
            Self::ServedElsewhere { name, .. } => format!("connect to that node, or move the volume here with `{}`", command!("volume attach {}", name)),
            Self::Lost { name, .. } => format!(
                "if a host or disk that held the data still exists and is not marked lost, bring it back; \
                 otherwise copy the readable data with `{}`, or restore \
                 the volume from a backup", command!("volume salvage {} {}-salvaged", name, name)),
            Self::Unread { .. } => "`xsan health` lists the offline hosts and disks; bring them back, or replace or remove them. If it \
                 reports POOL_UNDERSIZED, add disks. Then try again".into(),
            Self::WouldLoseData(_) => AVOID_DATA_LOSS.into(),
            Self::NoAnswer(_) => "see `xsan status`".into(),
            Self::Needed { node, .. } => {
                format!("do not wipe the disk; you can add it when {node} is down or `xsan device list` shows the device \
                     as missing")
            }
            Self::OlderCopy { path, .. } => format!(
                "if the current disk still exists, add that instead (docs/recover/disk.md); otherwise run `{}`, which rebuilds what this copy lacks", command!("device add {} --accept-data-loss", path.display())),
            Self::GivenUp { .. } => {
                "keep the disk while `xsan health` reports a problem, because it may hold the only copy of some \
                 data; then see docs/recover/disk.md, \"Reusing a disk\""
                    .into()
            }
            Self::Used(path) => {
                format!(
                    "if you do not need its contents, wipe the start of the disk: `dd if=/dev/zero of={} bs=1M \
                     count=8 conv=notrunc`",
                    shell(path)
                )
            }
            Self::Foreign { .. } => {
                "return the disk to its original host; to move or reuse it, see docs/recover/disk.md".into()
            }
            Self::Disk(_) => "specify a blank, unused disk; `lsblk -f` lists the disks and their contents".into(),
            Self::NodeCount { found, .. } => format!("omit `--nodes`, or pass `--nodes {found}`"),
            Self::Meta(MetaError::DeviceInUse(_)) => {
                "move its data first with `xsan node drain NAME` or `xsan device remove DEVICE`; to give up the disks of a \
                 host that will not return, run `xsan node remove NAME --accept-data-loss`"
                    .into()
            }
            Self::Meta(MetaError::NameTaken) => "choose another name".into(),
            Self::Meta(MetaError::TooManyOrigins) => {
                "run `xsan volume flatten VOLUME` on the snapshot's volume, and delete all snapshots that it has: they \
                 keep it a clone. When `xsan volume stat VOLUME` no longer shows it as a clone, take a new snapshot and \
                 clone that. Or copy the snapshot with `xsan volume export` and `xsan volume import`"
                    .into()
            }
            Self::Meta(MetaError::NoPolicy) => "see `xsan policy list`".into(),
            Self::Meta(MetaError::PolicyInUse) => {
                "find its users with `xsan policy show NAME`, and unassign it with `xsan volume set VOLUME \
                 --no-policy` or `xsan pool set POOL --no-policy`".into()
            }
            Self::Meta(MetaError::Overbooked { .. }) => {
                "set the cluster's reservable IOPS with `xsan policy reservable --measure` (or pass a number), \
                 or lower the reservations (see `xsan policy list`)".into()
            }
            Self::Meta(MetaError::Class(error)) if matches!(**error, raft_meta::ClassError::TooFewDomains { .. }) => {
                "nothing was changed; `xsan device list` shows the classes, and `xsan device set-class` corrects them".into()
            }
            Self::Meta(MetaError::Class(error)) if **error == raft_meta::ClassError::SameClass => {
                "pass two different classes to --class and --journal-class, or `--journal-class none`".into()
            }
            Self::Meta(MetaError::PoolOfPolicy) => {
                "find the policy with `xsan policy list`, then change its pool or run `xsan policy set NAME \
                 --pool none`".into()
            }
            Self::Meta(MetaError::PoolInUse(_)) => "delete the pool's volumes first: see `xsan volume list`".into(),
            Self::Meta(MetaError::Placement(_)) => {
                "use a scheme with fewer shards, or add nodes: each shard needs its own failure domain".into()
            }
            Self::Api(error) => return error.next_step.clone(),
            Self::Meta(MetaError::QuotaBytes { .. } | MetaError::QuotaVolumes(_)) => {
                "each snapshot counts with its full size, and a deleted volume counts until it leaves the trash; an admin \
                 can raise the limits with `xsan tenant set`".into()
            }
            // An error of this host's operating system says nothing about the cluster.
            Self::Io { .. } if self.kind() == ErrorKind::Unavailable => return None,
            Self::Io { .. } | Self::Format(_) if self.kind() == ErrorKind::NoSpace => {
                ADD_FILE_SPACE.into()
            }
            _ => match self.kind() {
                ErrorKind::Unavailable => "run `xsan status` to see what is offline, then try again".into(),
                ErrorKind::NoSpace => ADD_SPACE.into(),
                _ => return None,
            },
        })
    }
}
