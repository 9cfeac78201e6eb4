//! The web console (docs/operate/console.md).
//!
//! Pages are rendered on the server from the admin API, which is called with the user's own token. The console therefore
//! has no privileges and no state of its own.
#![forbid(unsafe_code)]

/// Formats the address of a page, and escapes every value in it.
macro_rules! route {
    ($format:literal $(, $value:expr)+) => {
        // `concat!` makes `{name}`, which would not be escaped, a compile error.
        format!(concat!($format) $(, xsan_api::client::escape(&$value))+)
    };
}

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
