//! Cluster metadata: nodes, devices, pools, placement groups and the volume registers (P2).
//!
//! Control only: nothing here is on the path of a guest I/O, and guests go on when it is down. The core is pure:
//! [`MetaState::apply`] is a deterministic function of state and [`Command`], without clock, randomness or I/O. Around
//! it stands [`Consensus`], which orders commands and makes them durable; [`RaftGroup`] implements it. Reading order: [`state`],
//! [`command`], [`apply`], [`records`], [`options`], [`register`], [`consensus`], [`mod@format`], [`mod@raft`], [`detector`].
//!
//! Bytes: docs/format/meta.md.
#![forbid(unsafe_code)]

pub mod absence;
pub mod addresses;
pub mod apply;
pub mod attachments;
pub mod backups;
mod batch;
mod changes;
mod check;
mod classes;
pub mod command;
pub mod consensus;
pub mod copy;
mod creation;
pub mod detector;
pub mod disks;
pub mod encryption;
pub mod error;
pub mod fences;
pub mod format;
pub mod hosts;
pub mod incomplete;
mod labels;
mod lineage;
mod migration;
pub mod moves;
pub mod name;
pub mod options;
pub mod ownership;
pub mod policies;
pub mod pool_changes;
mod quotas;
pub mod raft;
pub mod receipts;
pub mod records;
pub mod recover;
pub mod register;
pub mod replicated;
mod reservations;
pub mod safeguards;
mod schedules;
pub mod sharing;
pub mod snapshot_readers;
pub mod snapshots;
mod splits;
pub mod state;
pub mod tiers;
mod time_zones;
pub mod tombstones;
pub mod trash;
mod witness;
mod zones;

pub use absence::Job;
pub use addresses::{AddressCommand, AddressRecord, ServiceAddress};
pub use attachments::{ATTACHMENT_TEXT_MAX, ATTACHMENTS_MAX, Attachment, AttachmentChange, ClientId};
pub use backups::{BackupAttempt, BackupCommand, BackupFailure, BackupSchedule, BackupSettings, BackupSuccess};
pub use batch::{Batch, NEW_VOLUME};
pub use classes::{ClassCommand, ClassError, Classes};
pub use command::{Command, Outcome};
pub use consensus::{Consensus, RegisterClient};
pub use creation::{Creation, NewObject};
pub use detector::{Beat, Detector, Observed, Reason, Verdict};
pub use disks::DiskCommand;
pub use encryption::{Conversion, MissingKey};
pub use error::{FormatError, MetaError};
pub use hosts::{Authority, Candidacy, HostRecord, Hosts, Served, ShownToken, TokenRecord};
pub use incomplete::{Incomplete, IncompleteCommand};
pub use labels::Labels;
pub use moves::Rebalance;
pub use name::{Name, NameError};
pub use options::{OnFull, UnprotectedWrites};
pub use policies::{PolicyCommand, Term, Terms};
pub use pool_changes::{Leaving, PoolCommand};
pub use quotas::{Quota, ReservedSize, Usage};
pub use raft::{GroupOptions, RaftGroup, RaftTransport, ReplicaId};
pub use records::{Record, RecordKey, Table, Transaction};
pub use register::VolumeRegister;
pub use safeguards::{SafeguardCommand, Safeguards};
pub use schedules::NewSchedule;
pub use sharing::{Shared, SharedMap};
pub use snapshots::{PinId, PinRecord, Schedule, Snapshot, SnapshotCommand};
pub use state::{AckPolicy, DeviceRecord, MetaState, Node, NodeState, Pool, VOLUME_BYTES_MAX, Volume};
pub use tiers::Tier;
pub use time_zones::{Periods, ScheduleId};
pub use trash::{TrashCommand, Trashed};
pub use witness::WitnessError;
