//! `xsan bench`: named workloads on temporary volumes (docs/operate/benchmark.md).
//!
//! This crate is a client of the daemon: it uses the admin API and NBD. It writes notes and progress to standard error, and returns
//! the results.
#![forbid(unsafe_code)]

mod latency;
mod load;
pub mod progress;
mod report;
mod run;
mod space;
mod volumes;
mod workload;

pub use latency::Percentiles;
pub use report::{Measurement, Report, WorkloadResult};
pub use run::{Bench, Options};
pub use volumes::{Cleaned, delete_measurement, remove_leftovers};
pub use workload::Workload;

use xsan_api::client::error;

/// Failures are reported in the same form as the daemon's refusals (docs/errors.md).
pub type Error = xsan_api::client::ClientError;
