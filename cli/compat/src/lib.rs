//! The commands for clients, grants, tokens, certificates, keys and the audit log.
#![forbid(unsafe_code)]

pub mod token;

pub mod client;
pub mod grant;

pub mod audit;
pub mod certificate;

pub mod key;
