//! The arguments and the implementation of each client command. `xsan-cli` assembles them into the command line.
#![allow(missing_docs, reason = "clap would show the comment of a type as help text")]

pub mod audit;
pub mod backup;
mod backup_schedule;
pub mod bench;
pub mod certificate;
mod classes;
pub mod client;
pub mod compliance;
pub mod device;
pub mod explain;
pub mod grant;
#[doc(hidden)]
pub mod history;
mod image;
pub mod jobs;
pub mod key;
mod labels;
mod lost;
pub mod mapping;
mod moves;
pub mod node;
#[doc(hidden)]
pub mod notify;
pub mod option;
mod outlook;
pub mod output;
pub mod policy;
pub mod pool;
pub mod proxmox;
#[doc(hidden)]
pub mod replication;
mod repository;
mod requested_jobs;
mod reservable;
mod retention;
mod salvage;
#[doc(hidden)]
pub mod shutdown;
pub mod snapshot;
mod sources;
pub mod status;
mod summary;
pub mod tenant;
pub mod tier;
pub mod token;
pub mod top;
mod trash;
pub mod upgrade;
pub mod virt;
pub mod volume;
pub mod warnings;

use crate::{Failure, Output, arguments, consent, refused, stale};
