//! The audit and event log.
#![forbid(unsafe_code)]
