//! What a host measures for consoles: the performance history and the health of its disks (docs/design/management.md#telemetry).
//!
//! | Module | Purpose |
//! |---|---|
//! | `recorder` | samples the counters of this process, and collects the history of all hosts |
//! | `history`, `disks` | what it keeps of guest I/O and of each disk. Pure |
//! | [`smart`], `os` | the decoder of `smartctl`'s output, and the code that runs it |
//! | [`shared`], [`snapshot`] | results that concurrent requests share |
#![forbid(unsafe_code)]

mod disks;
mod history;
mod os;
mod recorder;
pub mod shared;
pub mod smart;
pub mod snapshot;

pub use history::{Step, Subject};
pub use recorder::{Device, IoHistory, Listing, ObjectHistory, Source, Telemetry};
