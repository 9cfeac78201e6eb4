//! `xsan volume map`, `unmap` and `mappings`, and the process behind each device. The work is done by `xsan_mapper`.

use super::arguments::absolute;
use super::{Failure, Output, output};
use crate::output::{Column, number, or_dash, text, yes_or_no};
use crate::signals::Signals;
use clap::{Args, Subcommand};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{Done, NBD_PORT};
use xsan_env::os::OsRuntime;
use xsan_mapper::control::{self, Info, Request};
use xsan_mapper::mapping::{ExportName, Source};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum MappingCommand {
    /// Make a volume or snapshot a block device of this host.
    ///
    /// The device is /dev/xsan/NAME. Its I/O waits while the daemon restarts or the cluster has no quorum. Needs root,
    /// and the kernel module nbd.
    #[command(after_help = "Examples:
  xsan volume map data --persist && mkfs.ext4 /dev/xsan/data
  xsan volume map data@monday                       # read-only
  xsan volume map data --server 10.0.0.50 --tls-dir /etc/xsan/app1      # on a host outside the cluster")]
    Map(MapArgs),
    /// Remove the block device of a volume or snapshot from this host.
    ///
    /// A persistent mapping is removed too. The volume keeps its data.
    Unmap {
        /// Mapped volume or snapshot.
        #[arg(value_parser = export_name, value_name = "VOLUME[@SNAPSHOT]")]
        name: ExportName,
        /// Remove the device even if it is mounted or open. Its I/O fails, and unflushed data is lost.
        #[arg(long)]
        force: bool,
    },
    /// List the mapped devices of this host.
    ///
    /// `xsan volume stat` shows those of a volume on all hosts.
    Mappings,
}

#[derive(Debug, Args)]
pub struct MapArgs {
    /// Volume or snapshot.
    #[arg(value_parser = export_name, value_name = "VOLUME[@SNAPSHOT]")]
    name: ExportName,
    /// Refuse writes. Such a device does not keep other clients from writing.
    #[arg(long)]
    read_only: bool,
    /// Map it at every boot, for use in /etc/fstab. Needs systemd.
    #[arg(long)]
    persist: bool,
    /// Connect over the network, usually to the volume's service address. Default: the daemon of this host.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = server_address)]
    server: Option<String>,
    /// Use TLS, with the files that `xsan client create` has written to this directory.
    #[arg(long, value_name = "DIR", requires = "server")]
    tls_dir: Option<PathBuf>,
}

fn export_name(text: &str) -> Result<ExportName, String> {
    let name = text.strip_prefix("/dev/xsan/").unwrap_or(text);
    name.parse()
        .map_err(|error: xsan_api::ApiError| format!("{}; expected the name of a volume or snapshot", error.message))
}

/// Adds the default port.
fn server_address(text: &str) -> Result<String, String> {
    match (text.trim_matches(['[', ']']).parse::<IpAddr>(), text.rsplit_once(':')) {
        (Ok(address), _) => Ok(SocketAddr::new(address, NBD_PORT).to_string()),
        _ if text.is_empty() || text.contains('/') => {
            Err("expected a host name or an address, without a prefix".into())
        }
        (_, Some((_, port))) => {
            port.parse::<u16>().map(|_| text.to_owned()).map_err(|_| format!("{port:?} is not a port"))
        }
        (_, None) => Ok(format!("{text}:{NBD_PORT}")),
    }
}

/// The directory of the daemon's sockets.
pub(super) fn node_directory(client: &Client) -> Result<PathBuf, Failure> {
    Ok(absolute(client.socket())?.parent().map(Into::into).unwrap_or_default())
}

impl MappingCommand {
    /// Whether it uses the daemon of this host.
    pub fn is_local(&self) -> bool {
        matches!(self, Self::Map(MapArgs { server: None, .. }))
    }
}

pub async fn run(client: Result<Client, Failure>, command: MappingCommand, output: Output) -> Result<(), Failure> {
    let env = &OsRuntime::current();
    match command {
        MappingCommand::Map(MapArgs { name, read_only, persist, server, tls_dir }) => {
            let source = match server {
                Some(address) => Source::Network { address, tls_dir: tls_dir.as_deref().map(absolute).transpose()? },
                None => Source::Node { dir: node_directory(&client?)? },
            };
            let info = control::map(
                env,
                &name,
                Request { source, read_only, persist, automatic: false, patience: Duration::ZERO },
            )
            .await?;
            if let Some(reason) = &info.reason {
                output::warning!("its I/O waits: {reason}");
            }
            let access = if info.read_only { ", read-only" } else { "" };
            let boot = if info.persistent { ", also after a reboot" } else { "" };
            output::done(output, &info, &format!("{name} is mapped{access}{boot}: {}", info.path.display()));
        }
        MappingCommand::Unmap { name, force } => {
            control::unmap(env, &name, force).await?;
            output::done(output, &Done {}, &format!("{name} is unmapped"));
        }
        MappingCommand::Mappings => {
            let found = ExportName::mapped().into_iter().filter_map(|name| {
                control::info(&name).inspect_err(|error| output::warning!("{}", error.message)).ok()?
            });
            let all: Vec<Info> = found.collect();
            output::list(output, &all, "no volume is mapped on this host", COLUMNS);
            for Info { name, reason, .. } in all.iter().filter(|_| output == Output::Text) {
                reason.iter().for_each(|reason| output::put(&format!("{name}: {reason}")));
            }
        }
    }
    Ok(())
}

const COLUMNS: &[Column<Info>] = &[
    text("path", |it| it.path.display().to_string()),
    text("device", |it| or_dash(it.device.as_ref().map(|device| device.display()))),
    number("size", |it| or_dash(it.size.map(format_bytes))),
    text("access", |it| if it.read_only { "read-only" } else { "read-write" }.into()),
    text("persistent", |it| yes_or_no(it.persistent)),
    text("state", |it| output::word(&it.state)),
];

/// Waits for the device of a volume that was resized, and warns if it does not follow.
pub(super) async fn follow_resize(volume: &str, size: u64) {
    let Ok(name) = volume.parse() else { return };
    if control::wait_for_size(&OsRuntime::current(), &name, size).await == Some(false) {
        output::warning!("its device on this host does not have the new size yet; see `xsan volume mappings`");
    }
}

/// `xsan mapper`.
pub async fn serve(name: ExportName, resize: Option<u64>, read_marker: bool) -> Result<(), Failure> {
    if read_marker {
        return Ok(xsan_mapper::process::read_marker(&name)?);
    }
    if let Some(bytes) = resize {
        return Ok(xsan_mapper::process::resize(&name, bytes)?);
    }
    let mut signals = Signals::new()?;
    Ok(xsan_mapper::process::run(&OsRuntime::current(), name, signals.wait()).await?)
}
