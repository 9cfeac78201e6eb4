//! The promises of backups, each test named by what it shows.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests use the machine's files and a runtime of their own"
)]

mod chains;
mod damage;
mod faults;
mod golden;
mod keys;
mod locks;
mod marks;
mod misleading;
mod races;
mod reader;
mod real;
mod store;
mod support;
