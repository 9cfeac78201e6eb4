//! Which hosts can exchange full-size messages (RFC 0041). Each host probes its own links, and treats a peer behind a
//! broken one as offline.

pub mod links;
mod monitor;
pub(crate) mod probe;

pub(crate) use monitor::Monitor;

pub use xsan_cluster::report::{FaultReport, LinkFault, LinkReport};
