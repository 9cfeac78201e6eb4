//! The gateway with its own client over streams in memory and unix sockets: one promise per test.
#![allow(missing_docs, reason = "test code")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests make their own runtime")]

mod gate;
mod handshake;
mod hostile;
mod interop;
mod limits;
mod outages;
mod sessions;
mod slow_reads;
mod support;
mod tls;
mod transmission;
mod waiting;
mod workers;
