//! The NBD gateway: connections, negotiation, requests. It knows volumes only as [`export::Export`].
//!
//! Reading order: [`export`] (what is served), [`server`] (who serves), [`sessions`] (who is connected, P12),
//! [`gate`] (who may), `admission` (how much is under way), [`nbd`] (the protocol), [`tls`], [`vhost`] (the same volumes as virtio disks).
//! [`memory_export`] and [`client`] are the two
//! ends for tests and measurements. docs/protocol/nbd.md tells what of the specification is built.
#![forbid(unsafe_code)]

mod admission;
pub mod client;
pub mod export;
pub mod gate;
mod load;
pub mod memory_export;
pub mod nbd;
pub mod observer;
pub mod server;
pub mod sessions;
pub mod tls;
mod turns;
pub mod uri;
pub mod vhost;

pub use export::{
    Base, ChangedExtent, Export, ExportError, ExportInfo, Exports, OpenError, Opened, Outcome, ReadPiece, StatusExtent,
    Transport,
};
pub use nbd::handshake::TlsMode;
pub use server::{Limits, Server};
pub use sessions::{ClientInfo, Peer};
pub use tls::{Tls, TlsError, server_config};
