//! Which hosts can exchange full-size messages (RFC 0041). Each host probes its own links, and treats a peer behind a
//! broken one as offline.

pub mod links;
mod monitor;
mod probe;
mod resolver;

pub use monitor::Monitor;
pub use probe::LinkProber;
pub use resolver::{Resolved, Resolver};
