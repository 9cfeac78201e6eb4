//! Calls to the operating system that can block for ever, for example on an NFS mount whose server is down, and runtimes for
//! background work.
//!
//! The calls run on [`Threads`], never on the runtime's workers or its shared blocking threads. The simulator replaces the entire
//! store, so they do not go through `env`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "see the module's description")]

mod background;
mod directory;
mod files;
pub(crate) mod process;
mod threads;

pub use background::Background;
pub(crate) use directory::Directory;
pub(crate) use threads::Threads;
