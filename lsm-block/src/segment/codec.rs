//! The reader of little-endian fields, under the path that earlier releases exported.

pub use xsan_types::bytes::Reader;
