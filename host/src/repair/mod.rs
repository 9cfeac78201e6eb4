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
