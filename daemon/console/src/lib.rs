//! The web console (docs/operate/console.md).
//!
//! Pages are rendered on the server from the admin API, which is called with the user's own token. The console therefore
//! has no privileges and no state of its own.
#![forbid(unsafe_code)]

mod actions;
mod context;
mod fields;
mod pages;
mod prefix;
mod server;
mod session;
mod submissions;
mod view;

pub use server::router;
