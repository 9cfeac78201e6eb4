//! Runs backup schedules (docs/design/management.md#scheduled-backups). [`xsan_control::backups`] decides; this crate carries out the result.
//!
//! | Module | Purpose |
//! |---|---|
//! | `operations`, `check` | setting, running and removing a schedule, and the check of its repository on every host |
//! | `named` | the repositories that jobs use |
//! | `leader` | creates a job for each attempt that is due, and deletes the snapshots of removed schedules |
//! | `worker`, `attempt`, `meter` | the work of such a job |
//! | `pins`, `guests` | creates the snapshots of an attempt, with the guest frozen |
//! | `all_guests` | the attempt of a schedule that has all guests |
//! | `verifier` | verifies the backups of schedules |
//! | `sources`, `inspection` | open and check the sources of instant restores and imports |
//! | `thaws` | thaws the guests of interrupted backups |
//! | `runner`, `system` | the interface to repositories, and its implementation outside the simulator |
#![forbid(unsafe_code)]

mod all_guests;
mod attempt;
mod check;
mod guests;
mod inspection;
mod leader;
mod meter;
mod named;
mod operations;
mod pins;
mod runner;
mod sources;
mod system;
mod thaws;
mod verifier;
mod worker;

pub use check::CheckBackup;
pub use guests::ListGuests;
pub use guests::{FindGuest, GuestState, SnapshotGuest};
pub use inspection::Inspected;
pub use named::NamedRepository;
pub use operations::Scheduler;
pub use runner::Verified;
pub use runner::{Damage, Destination, OnProgress, Pending, Repository, Runner, Snapshots};
pub use system::SystemRunner;
