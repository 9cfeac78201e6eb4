//! One target a file. A new one is listed in [`ALL`] and in the README's table.
#![allow(clippy::ptr_arg, reason = "a repair may make its input longer, and all of them have one type")]

pub mod access;
pub mod admin_api;
pub mod admin_site;
pub mod batch;
pub mod compressed;
pub mod device;
pub mod encrypted;
pub mod footer;
pub mod identity;
pub mod index;
pub mod join;
pub mod keys;
pub mod logs;
pub mod map;
pub mod meta_commands;
pub mod meta_snapshot;
pub mod metadata_copy;
pub mod nbd_client;
pub mod nbd_server;
pub mod raft_log;
pub mod raft_messages;
pub mod raft_replicas;
pub mod raft_snapshot;
pub mod record;
pub mod recovery;
pub mod settings;
pub mod shard_header;
pub mod sites;
pub mod smart;
pub mod superblock;
pub mod wire_client;
pub mod wire_frames;
pub mod wire_server;
pub mod words;

use crate::Target;

/// All targets: what strangers can reach first, then peers, then disks, then people.
pub const ALL: &[Target] = &[
    nbd_server::TARGET,
    nbd_client::TARGET,
    admin_site::TARGET,
    join::TARGET,
    sites::FRAMES,
    wire_frames::TARGET,
    wire_server::TARGET,
    wire_client::TARGET,
    raft_messages::TARGET,
    raft_replicas::TARGET,
    raft_log::TARGET,
    raft_snapshot::TARGET,
    meta_commands::TARGET,
    meta_snapshot::TARGET,
    metadata_copy::TARGET,
    superblock::TARGET,
    device::TARGET,
    batch::TARGET,
    shard_header::TARGET,
    record::TARGET,
    footer::TARGET,
    compressed::TARGET,
    map::TARGET,
    encrypted::TARGET,
    recovery::TARGET,
    index::TARGET,
    smart::TARGET,
    logs::TARGET,
    settings::TARGET,
    identity::TARGET,
    access::TARGET,
    keys::FILE,
    keys::RECORDS,
    sites::RECORDS,
    sites::INVITATION,
    admin_api::TARGET,
    words::TARGET,
];
