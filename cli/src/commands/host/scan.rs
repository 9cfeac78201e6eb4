//! `xsan device scan`.

use crate::commands::node_dir::DIR;
use crate::commands::{Failure, Output, output};
use std::path::Path;
use xsan_api::client::Client;
use xsan_env::os;
use xsan_host::join::identity::Identity;
use xsan_storage::disks::scan::{ScannedDisk, scan};
use xsan_terminal::commands::device::ScanArgs;
use xsan_terminal::output::{Column, number, text, yes_or_no};
use xsan_types::format_bytes;

/// `client` is only used for the location of its socket.
pub(in crate::commands) async fn run(args: ScanArgs, client: Option<Client>, output: Output) -> Result<(), Failure> {
    let of_socket = client.as_ref().and_then(|client| client.socket().parent());
    let dir = args.dir.as_deref().or(of_socket).unwrap_or(Path::new(DIR));
    let identity = Identity::read(dir).unwrap_or_else(|error| {
        output::warning!("cannot tell which cluster this host belongs to: {error}");
        None
    });
    let disks = scan(&os::OsRuntime::current(), identity.map(|identity| identity.cluster)).await?;
    output::list(output, &disks, "this host has no disks", COLUMNS);
    Ok(())
}

const COLUMNS: &[Column<ScannedDisk>] = &[
    text("path", |it| it.path.display().to_string()),
    number("size", |it| format_bytes(it.size)),
    text("type", |it| it.kind.into()),
    text("model", |it| it.model.clone().unwrap_or_default()),
    text("usable", |it| yes_or_no(it.usable)),
    text("reason", |it| it.reason.clone().unwrap_or_default()),
];
