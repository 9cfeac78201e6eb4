//! Redundancy: what is known of it, and getting it back.

pub mod absence;
pub mod care;
pub use xsan_cluster::redundancy as condition;
#[doc(hidden)]
pub use {crate::compat::serving::orders, xsan_serving::volumes::findings};
pub mod scrub;
mod unmended;
pub use xsan_control::what_if;

/// The size limit of the saved findings and of the saved scrub report. A larger file is ignored, and its work is repeated.
const STATE_FILE_BYTES_MAX: u64 = 64 << 20;
