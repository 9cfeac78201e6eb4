//! Decisions about guests (docs/design/guests.md).

pub mod garbage;
pub mod protection;
pub mod records;
#[cfg(test)]
mod tests;
