//! The cluster key and the volume keys that it wraps.
#![forbid(unsafe_code)]
