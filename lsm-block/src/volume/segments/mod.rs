//! Segment handling that the write path, the read path and the background jobs share.

pub mod compression;
pub mod footers;
pub mod memory;
pub mod open;
pub mod reader;
mod tag_pages;
