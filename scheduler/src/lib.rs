//! Runs backup schedules (RFC 0048). [`xsan_control::backups`] decides; this crate carries out the result.
//!
//! | Module | Purpose |
//! |---|---|
//! | `operations`, `check` | setting, running and removing a schedule, and the check of its repository on every host |
//! | `leader` | assigns attempts to nodes, and deletes the snapshots of removed schedules |
//! | `worker`, `attempt` | runs the attempts of this process |
//! | `runner`, `system` | the interface to repositories, and its implementation outside the simulator |
#![forbid(unsafe_code)]

mod attempt;
mod check;
mod leader;
mod operations;
mod runner;
mod system;
mod worker;

pub use check::CheckBackup;
pub use operations::Scheduler;
pub use runner::{Damage, Destination, OnProgress, Pending, Repository, Runner, Snapshots};
pub use system::SystemRunner;
