//! The options of `cluster init` and `node join`, and the settings that follow from them.

use super::address::{own_address, with_port};
use crate::commands::arguments::{absolute, size};
use crate::commands::node_dir::DIR;
use crate::commands::{Failure, output};
use clap::Args;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use xsan_cluster::error::ClusterError;
use xsan_env::Env;
use xsan_env::addresses::assigned;
use xsan_env::os_disk::Backend;
use xsan_host::join::preflight::Intent;
use xsan_host::join::{Place, identity, unfinished};
use xsan_host::settings::{self, NODE_PORT, Settings};
use xsan_storage::disks::stable_name;
use xsan_types::ClusterId;

#[derive(Debug, Args)]
pub(in crate::commands) struct NewNode {
    /// A blank block device or file for data; repeat it for several. `node join` also accepts data disks of the cluster.
    /// `xsan device scan` lists this host's disks. Default: a file in the node's directory.
    #[arg(long, value_name = "PATH")]
    device: Vec<PathBuf>,
    /// Directory for the node's settings, identity and metadata. If it has an xsan.toml, its settings replace the defaults.
    #[arg(long, default_value = DIR)]
    dir: PathBuf,
    /// Name of the node. Default: the value of --host.
    #[arg(long)]
    name: Option<String>,
    /// Name of the machine. Nodes with the same value are one failure domain. Default: the host name, followed by this host's
    /// address if another machine in the cluster has that name.
    #[arg(long)]
    host: Option<String>,
    /// Rack of the machine.
    #[arg(long)]
    rack: Option<String>,
    /// Zone of the rack.
    #[arg(long)]
    zone: Option<String>,
    /// Where to listen for other nodes. Default: port 7400 on all addresses, in the IP version of --address.
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Option<SocketAddr>,
    /// Where other nodes connect to this one, as HOST or HOST:PORT. Default: this host's address.
    #[arg(long)]
    address: Option<String>,
    /// Also serve NBD on this TCP address.
    #[arg(long, value_name = "ADDR:PORT")]
    nbd: Option<SocketAddr>,
    /// Serve `/metrics` for Prometheus on this TCP address. Anyone who can connect can read names and statistics.
    #[arg(long, value_name = "ADDR:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// Size of the data file that is created without --device. Default: 80 % of the free space.
    #[arg(long, value_parser = size)]
    device_size: Option<u64>,
    /// Do not test that this host and the other hosts can reach each other.
    #[arg(long)]
    pub skip_network_checks: bool,
    /// Do not start the daemon.
    #[arg(long)]
    pub no_start: bool,
}

impl NewNode {
    pub(super) fn place(&self, peer: Option<&str>) -> Result<Place, Failure> {
        let dir = absolute(&self.dir)?;
        let stored = stored_settings(&dir)?;
        let host = self.host.clone().or_else(|| stored.as_ref().map(|stored| stored.host.clone()));
        let host = host.map_or_else(host_name, Ok)?;
        // The stored address leads to the stored socket, so it does not apply to another one.
        let same_socket = stored.as_ref().filter(|stored| self.listen.is_none_or(|listen| listen == stored.listen));
        let address = match (&self.address, same_socket) {
            (Some(address), _) => with_port(address),
            (None, Some(stored)) => stored.address.clone(),
            (None, None) => {
                let listen = self.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, NODE_PORT).into());
                SocketAddr::new(own_address(listen.ip(), peer)?, listen.port()).to_string()
            }
        };
        let before = stored.unwrap_or_else(|| {
            Settings::new(&host, &host, SocketAddr::new(any_address(&address), NODE_PORT), &address)
        });
        let devices = device_paths(&self.device)?;
        if self.device_size.is_some() && !devices.is_empty() {
            output::warning!("--device-size has no effect with --device");
        }
        // `--device-size` asks for the file in the node's directory.
        let stored_devices = before.devices.filter(|_| self.device_size.is_none());
        let settings = Settings {
            name: self.name.clone().unwrap_or(before.name),
            host,
            rack: self.rack.clone().or(before.rack),
            zone: self.zone.clone().or(before.zone),
            listen: self.listen.unwrap_or(before.listen),
            address,
            nbd: self.nbd.or(before.nbd),
            metrics_listen: self.metrics_listen.or(before.metrics_listen),
            devices: if devices.is_empty() { stored_devices } else { Some(devices) },
            ..before
        };
        Ok(Place { dir, settings, device_bytes: self.device_size, sharers: 1, backend: Backend::Auto })
    }

    pub(super) fn intent(&self, replaces: bool) -> Intent {
        let (default_name, default_host) = (self.name.is_none(), self.host.is_none());
        Intent { replaces, default_name, default_host, skip_network: self.skip_network_checks }
    }

    /// Continues an earlier attempt whose daemon failed to start, if there is one.
    pub(super) async fn resume(
        &self,
        env: &Env,
        place: &mut Place,
        cluster: Option<ClusterId>,
    ) -> Result<bool, Failure> {
        let Settings { rack, zone, devices, .. } = place.settings.clone();
        let asks_same = |stored: &Settings| {
            self.name.as_ref().is_none_or(|name| *name == stored.name)
                && self.host.as_ref().is_none_or(|host| *host == stored.host)
                && (&rack, &zone, &devices) == (&stored.rack, &stored.zone, &stored.devices)
        };
        Ok(unfinished::resume(env, place, cluster, self.skip_network_checks, asks_same).await?)
    }
}

/// The paths of `--device` as the settings keep them.
pub(super) fn device_paths(given: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    given.iter().map(|path| absolute(path).map(stable_name)).collect()
}

/// The settings that an earlier node or an unfinished attempt has left in `dir`. The directory of a member is refused instead.
fn stored_settings(dir: &Path) -> Result<Option<Settings>, Failure> {
    let file = dir.join(settings::FILE);
    if !file.exists() || (dir.join(identity::FILE).exists() && !unfinished::is_marked(dir)) {
        return Ok(None);
    }
    Settings::read(&file)
        .map(Some)
        .map_err(|error| Failure::from(error).and("correct that file, or remove it to use the defaults"))
}

fn host_name() -> Result<String, Failure> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    Ok(name.map_err(ClusterError::io("cannot read the host name"))?.trim().to_owned())
}

/// The wildcard address that accepts connections to `address`. That of IPv6 accepts IPv4 as well.
fn any_address(address: &str) -> IpAddr {
    let is_ipv6 = match address.parse::<SocketAddr>() {
        Ok(address) => address.is_ipv6(),
        // Debian resolves a host's own name to 127.0.1.1, so the interfaces count too.
        Err(_) => {
            let own = assigned().unwrap_or_default().into_iter().map(|found| found.address);
            let own: Vec<IpAddr> = own.filter(|address| !address.is_loopback()).collect();
            let mut resolved = address.to_socket_addrs().into_iter().flatten();
            own.iter().any(IpAddr::is_ipv6)
                && (own.iter().all(IpAddr::is_ipv6) || resolved.any(|found| found.is_ipv6()))
        }
    };
    if is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        node: NewNode,
    }

    #[test]
    fn a_join_keeps_the_settings_that_it_does_not_name() {
        let dir = std::env::temp_dir().join(format!("xsan-new-node-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("created");
        let stored = Settings {
            rack: Some("r1".into()),
            zone: Some("z1".into()),
            devices: Some(vec![dir.join("disk")]),
            key_file: Some(dir.join("cluster.key")),
            workers: 3,
            ..Settings::new("n3", "h3", (Ipv4Addr::LOCALHOST, 7403).into(), "127.0.0.1:7403")
        };
        stored.write(&dir.join(settings::FILE)).expect("written");
        let line = Line::parse_from(["join", "--dir", dir.to_str().expect("text"), "--rack", "r2"]);
        let settings = || line.node.place(None).ok().map(|place| place.settings);
        let expected = Some(Settings { rack: Some("r2".into()), ..stored });
        assert_eq!(settings(), expected);
        std::fs::write(dir.join(identity::FILE), "").expect("written");
        unfinished::mark(&dir).expect("marked");
        assert_eq!(settings(), expected, "the command is repeated after its daemon failed to start");
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
