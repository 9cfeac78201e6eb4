//! Attached volumes, their QoS and their service addresses.
#![forbid(unsafe_code)]
