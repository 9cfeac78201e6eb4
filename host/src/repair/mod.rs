//! Redundancy: what is known of it, and getting it back.

pub mod absence;
pub mod care;
pub mod condition;
pub mod findings;
pub mod orders;
pub mod protection;
pub mod scrub;
mod unmended;
pub mod what_if;

/// The size limit of the saved findings and of the saved scrub report. A larger file is ignored, and its work is repeated.
const STATE_FILE_BYTES_MAX: u64 = 64 << 20;
