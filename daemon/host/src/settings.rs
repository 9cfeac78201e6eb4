//! `xsan.toml`: what a host's daemon is told. Nothing in it is a secret.

pub mod changes;
pub(crate) mod devices;
mod https;
mod reference;

use raft_meta::Name;
use raft_meta::hosts::TEXT_BYTES_MAX;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use xsan_cluster::error::ClusterError;
use xsan_env::input;
use xsan_types::{format_bytes, parse_bytes};

/// Port of the nodes, if none is named.
pub const NODE_PORT: u16 = 7400;
/// Name of the file in a node's directory.
pub const FILE: &str = xsan_api::node_dir::SETTINGS_FILE;
/// Largest size of that file.
pub const FILE_BYTES_MAX: u64 = input::SMALL_FILE_BYTES_MAX;
/// The settings hold no secrets, so only the umask restricts their files.
const FILE_MODE: u32 = 0o666;
/// Most workers.
pub const WORKERS_MAX: usize = xsan_env::workers::WORKERS_MAX;
/// Most devices of one node.
pub const DEVICES_MAX: usize = 256;
/// Most characters of the file that an error message quotes.
const EXCERPT_CHARS: usize = 80;

/// A host's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The node's name.
    pub name: String,
    /// The machine's name: nodes of one machine fail together.
    pub host: String,
    /// The machine's rack.
    pub rack: Option<String>,
    /// The rack's zone.
    pub zone: Option<String>,
    /// Where nodes are listened for.
    pub listen: SocketAddr,
    /// Where other nodes reach this one, `host:port`.
    pub address: String,
    /// Where NBD is served over TCP; on the unix socket `nbd.sock` in any case.
    pub nbd: Option<SocketAddr>,
    /// Connections over TCP from one machine may write to a volume side by side.
    #[serde(default)]
    pub nbd_multi_conn: bool,
    /// Where Prometheus finds `/metrics`, and nothing else, over TCP; on `admin.sock` in any case.
    pub metrics_listen: Option<SocketAddr>,
    /// Where the admin API and the console are served over HTTPS.
    pub admin_listen: Option<SocketAddr>,
    /// Further names for the certificate that the cluster's CA issues for `admin_listen`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin_names: Vec<String>,
    /// A PEM certificate chain to use in place of that certificate.
    pub admin_certificate: Option<PathBuf>,
    /// The PEM private key of `admin_certificate`.
    pub admin_key: Option<PathBuf>,
    /// The interface that service addresses are put on, if their volume names none; by default the one in their subnet.
    pub service_interface: Option<String>,
    /// Mode of the NBD socket, octal.
    #[serde(default = "default_socket_mode")]
    pub socket_mode: String,
    /// Group of the NBD socket.
    pub socket_group: Option<String>,
    /// Block devices or files for data; not named: `device.img` in the node's directory. An empty list: none.
    pub devices: Option<Vec<PathBuf>>,
    /// The file with the cluster key.
    pub key_file: Option<PathBuf>,
    /// A program that prints the cluster key, and its arguments.
    pub key_command: Option<Vec<String>>,
    /// Threads that serve I/O; 0 is one for each available CPU.
    #[serde(default)]
    pub workers: usize,
    /// Memory for blocks that guests have read, for example `4GiB`.
    pub block_cache: Option<String>,
    /// The limit for index caches, shard locations, open segments and index deltas together, for example `8GiB`.
    pub memory_budget: Option<String>,
}

fn default_socket_mode() -> String {
    "660".into()
}

impl Settings {
    /// Those of a new node: all else is as in a file that does not say it.
    pub fn new(name: &str, host: &str, listen: SocketAddr, address: &str) -> Self {
        let required = [("name", name), ("host", host), ("listen", &listen.to_string()), ("address", address)];
        let required = toml::Table::from_iter(required.map(|(key, value)| (key.to_owned(), value.into())));
        required.try_into().expect("the other settings have defaults")
    }

    /// Those of `path`, with everything checked that can be checked without the system.
    pub fn read(path: &Path) -> Result<Self, ClusterError> {
        let text = input::read_text(path, FILE_BYTES_MAX);
        let text = text.map_err(ClusterError::io(format!("cannot read {}", path.display())))?;
        Self::parse(&text).map_err(|error| ClusterError::Invalid(format!("{}: {error}", path.display())))
    }

    /// Those that `text` says.
    pub fn parse(text: &str) -> Result<Self, ClusterError> {
        // Valid text is taken as it is: a path may contain typographic characters.
        let pasted = input::plain(text);
        let settings = toml::from_str(text).or_else(|_| toml::from_str(&pasted));
        let settings: Self = settings.map_err(|error| syntax_error(&pasted, &error))?;
        settings.check()?;
        Ok(settings)
    }

    /// Checks that every value is in its range.
    pub fn check(&self) -> Result<(), ClusterError> {
        let require = |key, value: Option<&String>, is_valid: fn(&str) -> bool| match value {
            Some(value) if !is_valid(value) => Err(out_of_range(key, &format!("{value:?}"))),
            _ => Ok(()),
        };
        let is_name = |text: &str| text.parse::<Name>().is_ok();
        require("host", Some(&self.host), is_name)?;
        require("name", Some(&self.name), is_name)?;
        require("rack", self.rack.as_ref(), is_name)?;
        require("zone", self.zone.as_ref(), is_name)?;
        require("address", Some(&self.address), is_address)?;
        require("service_interface", self.service_interface.as_ref(), |name| (1..=15).contains(&name.len()))?;
        require("socket_group", self.socket_group.as_ref(), |name| (1..=255).contains(&name.len()))?;
        if self.workers > WORKERS_MAX {
            return Err(out_of_range("workers", &self.workers.to_string()));
        }
        if let Some(devices) = self.devices.as_ref().filter(|devices| devices.len() > DEVICES_MAX) {
            return Err(out_of_range("devices", &format!("[{} paths]", devices.len())));
        }
        if let Some(path) = self.devices.iter().flatten().find(|path| !(1..4096).contains(&path.as_os_str().len())) {
            return Err(out_of_range("devices", &format!("[{path:?}]")));
        }
        self.check_https()?;
        // These values are not quoted, because they may be secret.
        if self.key_file.as_ref().is_some_and(|path| !path.is_absolute() || path.as_os_str().len() >= 4096) {
            return Err(out_of_range("key_file", "…"));
        }
        let is_command = |words: &Vec<String>| words.first().is_some_and(|program| (1..4096).contains(&program.len()));
        if self.key_command.as_ref().is_some_and(|words| !is_command(words) || self.key_file.is_some()) {
            return Err(out_of_range("key_command", "[…]"));
        }
        self.mode()?;
        self.memory_budget_bytes()?;
        self.block_cache_bytes().map(drop)
    }

    /// Explains why nothing can connect, if the node advertises an IPv6 address and listens on IPv4.
    pub fn family_mismatch(&self) -> Option<String> {
        let Self { listen, address, .. } = self;
        (listen.is_ipv4() && address.starts_with('['))
            .then(|| format!("the address {address} is IPv6, but the node listens on {listen}, which is IPv4 only"))
    }

    /// The text that says them.
    pub fn text(&self) -> Result<String, ClusterError> {
        let text = toml::to_string(self).map_err(|error| ClusterError::Invalid(error.to_string()))?;
        Ok(format!("# Settings of this node. Restart the daemon after a change.\n{text}"))
    }

    /// Writes them to `path`.
    pub fn write(&self, path: &Path) -> Result<(), ClusterError> {
        // The daemon must be able to read what it writes.
        self.check()?;
        xsan_storage::files::replace(path, self.text()?.as_bytes(), FILE_MODE)
    }

    /// Mode of the NBD socket.
    pub fn mode(&self) -> Result<u32, ClusterError> {
        let mode = u32::from_str_radix(&self.socket_mode, 8).ok().filter(|mode| *mode <= 0o777);
        mode.ok_or_else(|| out_of_range("socket_mode", &format!("{:?}", self.socket_mode)))
    }

    /// The memory budget; `None`: the default for the machine.
    pub fn memory_budget_bytes(&self) -> Result<Option<u64>, ClusterError> {
        let Some(text) = &self.memory_budget else { return Ok(None) };
        let bytes = parse_bytes(text).ok().filter(|bytes| *bytes >= xsan_storage::memory::BUDGET_MIN);
        bytes.map(Some).ok_or_else(|| out_of_range("memory_budget", &format!("{text:?}")))
    }

    /// Memory for the block cache.
    pub fn block_cache_bytes(&self) -> Result<u64, ClusterError> {
        let Some(text) = &self.block_cache else { return Ok(0) };
        parse_bytes(text).map_err(|_| out_of_range("block_cache", &format!("{text:?}")))
    }

    /// Whether nobody has said who may use the NBD socket: then QEMU may, as libvirt runs it.
    pub fn is_socket_for_qemu(&self) -> bool {
        self.socket_group.is_none() && self.socket_mode == default_socket_mode()
    }

    /// The devices of a node in `dir`.
    pub fn device_paths(&self, dir: &Path) -> Vec<PathBuf> {
        self.devices.clone().unwrap_or_else(|| vec![dir.join("device.img")])
    }
}

/// `HOST:PORT`, where other hosts could connect.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_host = match text.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified(),
        Err(_) => !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c.is_control() || c == '/'),
    };
    is_host && text.len() <= TEXT_BYTES_MAX && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// The start of `text`, without control characters.
fn excerpt(text: &str, chars_max: usize) -> String {
    let start = text.chars().take(chars_max).map(|c| if c.is_control() { ' ' } else { c });
    start.chain(text.chars().nth(chars_max).map(|_| '…')).collect()
}

fn out_of_range(key: &str, value: &str) -> ClusterError {
    let (value, range) = (excerpt(value, EXCERPT_CHARS), reference::range(key).unwrap_or_default());
    ClusterError::Invalid(format!("{key} = {value} is not valid: it must be {range}"))
}

/// The parser's own text would quote the entire line.
fn syntax_error(text: &str, error: &toml::de::Error) -> ClusterError {
    // Long enough for the list of valid keys.
    let message = excerpt(error.message(), 4 * EXCERPT_CHARS);
    let Some(before) = error.span().filter(|span| span.end > 0).and_then(|span| text.get(..span.start)) else {
        return ClusterError::Invalid(message);
    };
    let number = before.matches('\n').count();
    let line = excerpt(text.lines().nth(number).unwrap_or_default(), EXCERPT_CHARS);
    ClusterError::Invalid(format!("line {} ({line}): {message}", number + 1))
}

/// Refuses a memory budget that is too small, or too large for this machine.
pub fn check_memory_budget(bytes: u64) -> Result<(), ClusterError> {
    xsan_storage::memory::Budget::new(Some(bytes)).map(drop)
}

/// Refuses a block cache that must be a slip. One that is too large would fill for days, until the kernel ends the daemon.
pub fn check_block_cache(bytes: u64) -> Result<(), ClusterError> {
    const LEAST: u64 = 1 << 20;
    let most = memory_bytes().map_or(u64::MAX, |memory| memory / 2);
    if bytes == 0 || (LEAST..=most).contains(&bytes) {
        return Ok(());
    }
    let [bytes, least, most] = [bytes, LEAST, most].map(format_bytes);
    Err(ClusterError::Invalid(format!(
        "a block_cache of {bytes} is out of range: use 0 for none, or {least} to {most} (half of this host's memory)"
    )))
}

fn memory_bytes() -> Option<u64> {
    let reported = std::fs::read_to_string("/proc/meminfo").ok()?;
    parse_bytes(reported.lines().find_map(|line| line.strip_prefix("MemTotal:"))?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_back_and_mistakes_are_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(FILE);
        let settings = Settings {
            rack: Some("r1".into()),
            metrics_listen: Some("127.0.0.1:7401".parse().expect("an address")),
            admin_listen: Some("127.0.0.1:7443".parse().expect("an address")),
            admin_names: vec!["h1.example.org".into()],
            admin_certificate: Some("/etc/xsan/chain.pem".into()),
            admin_key: Some("/etc/xsan/key.pem".into()),
            service_interface: Some("eth1".into()),
            devices: Some(vec!["/dev/sdb".into()]),
            key_file: Some("/etc/xsan/cluster.key".into()),
            workers: 2,
            block_cache: Some("1GiB".into()),
            memory_budget: Some("2GiB".into()),
            ..Settings::new("n1", "h1", "127.0.0.1:7400".parse().expect("an address"), "h1:7400")
        };
        settings.write(&path).expect("written");
        assert_eq!(Settings::read(&path).expect("read"), settings);
        let text = std::fs::read_to_string(&path).expect("there");
        for (wrong, reported) in [("listten = 1\n", "listten"), ("socket_mode = \"999\"\n", "socket_mode")] {
            let text = if wrong.contains("mode") {
                text.replace("socket_mode = \"660\"\n", wrong)
            } else {
                format!("{wrong}{text}")
            };
            std::fs::write(&path, text).expect("written");
            let error = Settings::read(&path).expect_err("refused").to_string();
            assert!(error.contains(reported) && error.contains(FILE), "{error}");
        }
    }

    #[test]
    fn values_out_of_range_are_refused_by_name_and_long_input_is_not_echoed() {
        let long = "x".repeat(100_000);
        let wrong = [
            ("workers", "100000".to_owned()),
            ("workers", "-1".to_owned()),
            ("workers", format!("'{long}'")),
            ("rack", "'a b'".to_owned()),
            ("key_file", "'cluster.key'".to_owned()),
            ("key_command", "[]".to_owned()),
            ("block_cache", format!("'{long}'")),
            ("memory_budget", "'64MiB'".to_owned()),
            ("admin_names", "['n1.0.xsan.internal']".to_owned()),
            ("admin_key", "'/without/a/certificate'".to_owned()),
            ("service_interface", "''".to_owned()),
            ("devices", format!("[{}]", "'a',".repeat(DEVICES_MAX + 1))),
            ("devices", format!("['{long}']")),
        ];
        let valid = "name = 'n'\nhost = 'h'\nlisten = '0.0.0.0:1'\naddress = 'h:1'";
        for (key, value) in wrong {
            let error = Settings::parse(&format!("{valid}\n{key} = {value}")).expect_err("refused").to_string();
            assert!(error.contains(key) && error.len() < 600, "{error}");
        }
        let addresses = ["h1:7400", "[fd00::1]:1", "h1", "h1:0", "0.0.0.0:7400", ":1", "a b:1"];
        assert_eq!(addresses.map(is_address), [true, true, false, false, false, false, false]);
    }

    #[test]
    fn a_block_cache_without_its_unit_or_larger_than_the_machine_is_refused() {
        let is_taken = [0, 512, 128 << 20, 1 << 50].map(|bytes| check_block_cache(bytes).is_ok());
        assert_eq!(is_taken, [true, false, true, false]);
    }
}
