//! Redundancy: what is known of it, and getting it back.

pub mod absence;
pub mod care;
#[doc(hidden)]
pub use crate::compat::storage::scrub;
pub use xsan_cluster::redundancy as condition;
pub use xsan_control::what_if;
#[doc(hidden)]
pub use {crate::compat::serving::orders, xsan_serving::volumes::findings};
