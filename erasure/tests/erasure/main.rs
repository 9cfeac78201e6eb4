//! The codec and the geometry of stripes.

mod codec;
mod geometry;
