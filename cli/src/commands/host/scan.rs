//! `xsan device scan`.

use crate::commands::node_dir::DIR;
use crate::commands::{Failure, Output, output};
use std::path::Path;
use xsan_api::client::Client;
use xsan_env::os;
use xsan_host::join::identity::Identity;
use xsan_storage::disks::scan::{ScannedDisk, scan};
use xsan_terminal::commands::device::ScanArgs;
use xsan_types::format_bytes;

/// `client` is only used for the location of its socket.
pub(in crate::commands) async fn run(args: ScanArgs, client: Option<Client>, output: Output) -> Result<(), Failure> {
    let of_socket = client.as_ref().and_then(|client| client.socket().parent());
    let dir = args.dir.as_deref().or(of_socket).unwrap_or(Path::new(DIR));
    let identity = Identity::read(dir).unwrap_or_else(|error| {
        output::remark(&format!("warning: cannot tell which cluster this host belongs to: {error}"));
        None
    });
    let disks = scan(&os::OsRuntime::current(), identity.map(|identity| identity.cluster)).await?;
    let header = ["path", "size", "type", "model", "usable", "reason"];
    output::list(output, &disks, "this host has no disks", &header, &[1], row);
    Ok(())
}

fn row(disk: &ScannedDisk) -> Vec<String> {
    vec![
        disk.path.display().to_string(),
        format_bytes(disk.size),
        disk.kind.to_owned(),
        disk.model.clone().unwrap_or_default(),
        if disk.usable { "yes" } else { "no" }.to_owned(),
        disk.reason.clone().unwrap_or_default(),
    ]
}
