//! Which hosts can exchange full-size messages (docs/design/hosts.md#link-probes). Each host probes its own links, bypasses broken ones
//! through another host (docs/design/hosts.md#relays), and treats a peer without any route as offline.

pub mod links;
mod monitor;
mod probe;
mod resolver;
mod router;
mod routing;
pub mod throughput;

pub use monitor::Monitor;
pub use probe::LinkProber;
pub use resolver::{Resolved, Resolver};
