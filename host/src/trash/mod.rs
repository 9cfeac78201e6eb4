//! Deleted volumes. The operations are in [`crate::admin::trash`].

pub mod emptying;

#[doc(hidden)]
pub use crate::admin::trash::{Deleted, Deletion, delete, restore};
