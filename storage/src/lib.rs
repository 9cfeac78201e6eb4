//! The devices of a host.
#![forbid(unsafe_code)]
