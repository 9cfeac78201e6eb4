//! Explicit-state models of the protocol in docs/protocol.md, small enough to look through every state.
#![forbid(unsafe_code)]

pub mod balance;
pub mod bits;
pub mod check;
pub mod delays;
mod fingerprint;
pub mod history;
pub mod holders;
pub mod moves;
pub mod observer;
pub mod ownership;
pub mod packs;
pub mod pins;
pub mod reconnect;
pub mod recovery;
pub mod replication;
pub mod restart;
pub mod resume;
pub mod rollback;
pub mod rows;
pub mod rules;
pub mod sources;
pub mod space;
pub mod stand_ins;
pub mod tier;
pub mod unsealed;
pub mod volume;
pub mod witness;
