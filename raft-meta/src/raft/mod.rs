//! The replicated log of the metadata: Raft, by the `raft` library in our own driver (docs/design/metadata.md#raft).
//!
//! [`Core`] is pure: ticks, messages and requests in; messages, writes and answers out. [`RaftGroup`] is the shell around it:
//! one task that owns the core and its files, and makes of it a [`crate::Consensus`]. The library is known to
//! `library`, `message`, `core`, `drive`, `elections`, `observer` and `fan_out` alone. Reading order: [`entry`], [`machine`], [`message`], [`mod@format`], [`core`],
//! `drive`, `files`, [`group`], [`voters`], [`inspect`].

pub mod core;
mod drive;
mod elections;
pub mod entry;
mod fan_out;
pub(crate) mod files;
pub mod format;
pub mod group;
pub mod inspect;
mod known;
mod library;
pub mod machine;
pub mod message;
mod observer;
mod requests;
mod single;
mod transfer;
mod unmet;
pub mod voters;

pub use self::core::{Answer, Core, Fault, MembershipError, Status, Stored, Ticks, Write};
pub use entry::{LogEntry, Origin, Payload, ReplicaId, Role, Step};
pub use group::{Condition, GroupOptions, RaftGroup, RaftTransport};
pub(crate) use known::Statement;
pub use known::{HISTORY_FILE, KnownHistory};
pub use machine::{Configuration, Machine, Member};
pub use message::{Message, MessageError};
pub use requests::Ticket;
pub use unmet::Unmet;
