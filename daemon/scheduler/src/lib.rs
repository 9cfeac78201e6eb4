//! Runs backup schedules (docs/design/management.md#scheduled-backups). [`xsan_control::backups`] decides; this crate carries out the result.
//!
//! | Module | Purpose |
//! |---|---|
//! | `schedules`, `check` | setting, running and removing a schedule, and the check of its repository on every host |
//! | `leader` | starts the attempts that are due, and deletes the snapshots of removed schedules |
//! | `tasks`, `meter` | the attempts that the job runner runs on this host, and their progress |
//! | `attempt`, `all_guests`, `retention`, `verifier` | the work of an attempt |
//! | `snapshots`, `guests`, `thaws` | its snapshots, and the freezing and thawing of guests |
//! | `repositories` | the repositories that jobs use |
//! | `sources`, `inspection` | open and check the sources of instant restores and imports |
//! | `runner`, `system` | the interface to repositories, and its implementation outside the simulator |
#![forbid(unsafe_code)]

mod all_guests;
mod attempt;
mod check;
mod guests;
mod inspection;
mod leader;
mod meter;
mod repositories;
mod retention;
mod runner;
mod scheduler;
mod schedules;
mod snapshots;
mod sources;
mod system;
mod tasks;
mod thaws;
mod verifier;

pub use inspection::Inspected;
pub use meter::Meter;
pub use repositories::NamedRepository;
pub use retention::Retention;
pub use runner::{Destination, Pending, Repository, Runner, Snapshots, Verified};
pub use scheduler::{Scheduler, Task};
pub use system::SystemRunner;
