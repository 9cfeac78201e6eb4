//! Watches guests, and runs schedules (docs/design/guests.md). `xsan_control` decides; this crate carries out the result.
//!
//! | Module | Purpose |
//! |---|---|
//! | `schedules`, `check` | setting, running and removing a schedule, and the check of its repository on every host |
//! | `leader` | starts the attempts that are due, and deletes the snapshots of removed schedules |
//! | `tasks`, `meter` | the attempts that the job runner runs on this host, and their progress |
//! | `guests`, `watcher`, `thaws` | reach the guests of any host, keep their records current, and thaw them |
//! | `run`, `cut`, `snapshots` | the subjects of an attempt, and their snapshots |
//! | `points`, `state` | recovery points that stay in the cluster |
//! | `attempt`, `retention`, `verifier`, `evidence` | those that are backups |
//! | `repositories`, `restore` | the repositories that jobs use, and the restore of a guest from one |
//! | `restarts`, `restart_state` | restarts the guests of failed hosts |
//! | `sources`, `inspection` | open and check the sources of instant restores and imports |
//! | `runner`, `system`, `hypervisor`, `power` | the interfaces to repositories and guests, and their implementations outside the simulator |
#![forbid(unsafe_code)]

mod attempt;
mod check;
mod cut;
mod evidence;
mod guests;
mod hypervisor;
mod inspection;
mod leader;
mod meter;
mod points;
mod power;
mod repositories;
mod restart_state;
mod restarts;
mod restore;
mod retention;
mod run;
mod runner;
mod scheduler;
mod schedules;
mod snapshots;
mod sources;
mod state;
mod system;
mod tasks;
mod thaws;
mod verifier;
mod watcher;

pub use cut::Selected;
pub use inspection::Inspected;
pub use meter::Meter;
pub use points::Author;
pub use power::LibvirtPower;
pub use repositories::NamedRepository;
pub use restarts::arrivals::Arrival;
pub use restarts::{AskStanding, lease};
pub use retention::Retention;
pub use runner::{Destination, Hypervisor, Pending, Power, Repository, Runner, Snapshots, Verified};
pub use scheduler::{Scheduler, Task};
pub use state::State;
pub use system::SystemRunner;
pub use watcher::Found;
pub use xsan_backup_client::described_by;
pub use xsan_backup_client::{StoredGuest, admit};
pub use xsan_virt::needs::DRILL_NETWORK;
pub use xsan_virt::power::Action;
