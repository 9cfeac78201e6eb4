//! Decisions about guests (docs/design/guests.md).

pub mod garbage;
pub mod placement;
pub mod protection;
pub mod records;
pub mod restart_status;
pub mod restarts;
#[cfg(test)]
mod tests;
