//! The HTTP side of the admin API: routes and their roles, tokens, TLS and limits (docs/design/security.md#remote-administration).
#![forbid(unsafe_code)]

pub mod guard;
pub mod listener;
pub mod openapi;
pub mod response;
pub mod routes;
pub mod site;
pub mod tls;
pub mod tokens;

pub use guard::Unauthenticated;
pub use routes::Routes;
