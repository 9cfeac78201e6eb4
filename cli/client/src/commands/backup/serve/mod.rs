//! `xsan backup serve`: a backup over NBD, without a cluster (docs/use/single-files.md).

mod export;
mod overlay;

use self::export::{Disk, Served};
use self::overlay::Overlay;
use super::place::Repository;
use crate::commands::image::unless_interrupted;
use crate::commands::{Failure, Output, output};
use clap::{ArgGroup, Args};
use serde_json::json;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_backup_client::short_id;
use xsan_env::net::UnixOptions;
use xsan_env::{BufPool, Listener, os};
use xsan_gateway::{Limits, Server, Tls, uri};

/// The largest request of NBD clients, and the memory of all requests together.
const PAYLOAD_BYTES_MAX: u32 = 32 << 20;
const CONNECTIONS_MAX: usize = 64;
/// The time that requests get to finish at the end.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("address").required(true)))]
#[command(mut_arg("place", |arg| arg.long("from")))]
pub struct ServeArgs {
    /// The ID of a backup, or a volume name for the newest backup of that volume.
    backup: String,
    #[command(flatten)]
    pub(super) repository: Repository,
    /// Listen on a new unix socket, which only this user can use.
    #[arg(long, value_name = "PATH", group = "address")]
    socket: Option<PathBuf>,
    /// Listen on TCP, without authentication or encryption. The address is 127.0.0.1 unless you specify one.
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = address, group = "address")]
    listen: Option<SocketAddr>,
    /// Permit --listen. Anyone who can reach the port, including every user of this machine, can then read the backup.
    #[arg(long, conflicts_with = "socket")]
    allow_anyone: bool,
    /// Accept writes. They go to an encrypted temporary file, and are discarded when the command ends.
    #[arg(long)]
    overlay: bool,
    /// The directory for that file.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp", requires = "overlay")]
    overlay_dir: PathBuf,
}

fn address(text: &str) -> Result<SocketAddr, String> {
    let on_loopback = text.parse().map(|port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    on_loopback.or_else(|_| text.parse()).map_err(|_| "expected a port such as 10809, or IP-ADDRESS:PORT".to_owned())
}

pub(super) async fn serve(client: Option<&Client>, mut args: ServeArgs, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let no_overlay = Failure::io(format!("cannot create the overlay in {}", args.overlay_dir.display()));
    let overlay = args.overlay.then(|| Overlay::new(&env, &args.overlay_dir)).transpose().map_err(no_overlay)?;
    let (store, catalog) = args.repository.read(client).await?;
    let backup = catalog.volume_to_restore(&args.backup)?.clone();
    if backup.name == args.backup {
        catalog.check_newest(&store, backup.id).await?;
    }
    drop(catalog);
    let reader = store.repository.reader(backup.id).await.map_err(|cause| store.error(&cause))?;
    let (listener, uri) = listen(&args, &backup.name).await?;
    let limits = Limits {
        connections_max: CONNECTIONS_MAX,
        gateway_bytes_max: PAYLOAD_BYTES_MAX.into(),
        connection_bytes_max: PAYLOAD_BYTES_MAX.into(),
        ..Limits::default()
    };
    let exports = Served::new(Disk::new(env.clone(), reader, overlay));
    let server = Server::new(env, BufPool::new(0, 1 << 20), Arc::new(exports), limits);
    let accepting = server.listen(listener, Tls::off());

    let access = if args.overlay { "with an overlay that is discarded" } else { "read-only" };
    let (id, made) = (short_id(backup.id), time_of(backup.made_at));
    let text = format!("serving backup {id} of {}, created {made}, {access}, until interrupted: {uri}", backup.name);
    let (size, read_only) = (backup.bytes, !args.overlay);
    let ready = json!({ "backup": backup.id.to_string(), "volume": backup.name, "size": size, "read_only": read_only, "uri": uri });
    let serving = async {
        output::done(output, &ready, &text);
        std::future::pending::<Result<(), Failure>>().await
    };
    // A signal is the normal end.
    drop(unless_interrupted(serving).await);
    server.shutdown(GRACE).await;
    accepting.join().await;
    Ok(())
}

/// The listener, and the URI of the export.
async fn listen(args: &ServeArgs, export: &str) -> Result<(Listener, String), Failure> {
    let Some(address) = args.listen else {
        let path = crate::arguments::absolute(&args.socket.clone().unwrap_or_default())?;
        let listener = Listener::unix(&path, &UnixOptions::default()).await.map_err(Failure::io("cannot listen"))?;
        return Ok((listener, uri::unix(export, &path)));
    };
    if !args.allow_anyone {
        return Err(Failure::usage(
            format!("anyone who can reach {address} could read the backup, unencrypted"),
            "use --socket, which SSH can forward, or pass --allow-anyone",
        ));
    }
    let listener = Listener::tcp(address).await.map_err(Failure::io(format!("cannot listen on {address}")))?;
    let address = listener.tcp_address().unwrap_or(address);
    Ok((listener, uri::tcp(export, address)))
}
