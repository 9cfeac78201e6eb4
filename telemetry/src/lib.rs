//! Performance history and the health of disks.
#![forbid(unsafe_code)]
