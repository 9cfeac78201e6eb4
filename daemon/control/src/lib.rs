//! The decisions of a cluster, as pure functions from observed state (the metadata and the reports of nodes) to conclusions and
//! commands. Nothing here performs I/O or reads a clock: `xsan-host` gathers the input and carries out the result.
#![forbid(unsafe_code)]

pub mod absence;
pub mod alarms;
pub mod backups;
pub mod classes;
pub mod events;
pub mod guests;
pub mod headroom;
pub mod health;
pub mod leadership;
pub mod problem_events;
pub mod rebalance;
pub mod repair;
pub mod schemes;
pub mod space;
pub mod status;
pub mod survival;
pub mod trash;
pub mod upgrade;
pub mod what_if;
