//! Who may connect to a volume: clients, their certificates, and grants (docs/design/security.md#grants).
//!
//! | Module | Purpose |
//! |---|---|
//! | [`network`], [`records`] | what the metadata stores (docs/format/access.md) |
//! | `authority` | issues the certificates of clients and hosts |
//! | `rules` | decides about a connection. Pure |
//! | `confinement`, `offers` | keep a QEMU to the disks of its guest. Pure |
//! | `boundary` | keeps the clients of a tenant from the volumes of others. Pure |
//! | [`copies`] | keeps a copy from being more open than its original. Pure |
//! | `records::upgrade` | gives grants to the TCP clients that earlier releases served without one |
//! | [`clients`], [`grants`], [`health`] | the administrative operations and notices. Pure |
//! | `context`, `gate`, `local`, `sockets`, `enforce` | apply the rules to a gateway |
#![forbid(unsafe_code)]

mod authority;
pub mod boundary;
pub mod clients;
mod confinement;
mod context;
pub mod copies;
pub mod defaults;
mod enforce;
mod gate;
pub mod grants;
pub mod health;
mod local;
mod names;
pub mod network;
mod offers;
pub mod records;
mod rules;
mod sockets;
pub mod tenants;
#[cfg(test)]
mod tests;

pub use authority::{ensure_authority, parse_public_key};
pub use context::Refusal;
pub use enforce::enforce;
pub use offers::Offers;
