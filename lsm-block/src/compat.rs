//! Former names of public items, for code that was written against earlier releases.

#[doc(hidden)]
pub type Turn = crate::store::Permit;
