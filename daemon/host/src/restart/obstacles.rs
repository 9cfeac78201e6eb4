//! Repeats the checks of a daemon's start, without changing anything. Every function blocks.
//!
//! Whatever can make `xsan node run` or [`crate::parts::Parts::of_machine`] fail belongs here too.

use crate::join::identity::{self, Identity};
use crate::settings::{FILE_BYTES_MAX, Settings, changes, check_block_cache};
use raft_meta::MetaState;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind::{AddrNotAvailable, NotFound};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_api::command;
use xsan_cluster::ClusterError;
use xsan_cluster::report::{Obstacle, StartReport};
use xsan_env::net::UnixOptions;
use xsan_env::{Env, input};
use xsan_storage::memory::Budget;
use xsan_types::NodeId;

/// The daemon as it runs now.
pub(crate) struct Running {
    pub env: Env,
    pub dir: PathBuf,
    /// The path of its settings.
    pub file: PathBuf,
    /// Its settings at the start.
    pub settings: Settings,
    pub view: Arc<MetaState>,
    pub node: NodeId,
    /// The generation of its certificate.
    pub generation: u64,
    /// The paths of its working devices.
    pub disks: Vec<PathBuf>,
}

type Checked = Result<(), Obstacle>;

fn obstacle(cause: impl ToString, remedy: impl ToString) -> Obstacle {
    Obstacle { cause: cause.to_string(), remedy: remedy.to_string() }
}

impl Running {
    pub(super) fn examine(&self) -> StartReport {
        let edited = self.read_settings();
        let mut checks = vec![self.check_identity(), self.check_directory()];
        match &edited {
            Ok(next) => checks.extend([self.check_settings(next), self.check_ports(next), self.check_disks(next)]),
            Err(obstacle) => checks.push(Err(obstacle.clone())),
        }
        let with_https =
            std::iter::once(&self.settings).chain(&edited).filter(|settings| settings.admin_listen.is_some());
        let files: BTreeSet<_> = with_https
            .filter_map(|settings| settings.admin_certificate.as_ref().zip(settings.admin_key.as_ref()))
            .collect();
        StartReport {
            obstacles: checks.into_iter().filter_map(Result::err).collect(),
            certificates: files.into_iter().map(|(chain, key)| xsan_https::tls::examine(chain, key)).collect(),
            https_names: std::iter::once(&self.settings).chain(&edited).flat_map(Settings::https_names).collect(),
            age_millis: 0,
        }
    }

    fn in_settings(&self, cause: impl ToString) -> Obstacle {
        obstacle(cause, format!("correct {}", self.file.display()))
    }

    fn read_settings(&self) -> Result<Settings, Obstacle> {
        let text = input::read_text(&self.file, FILE_BYTES_MAX);
        let text = text.map_err(|error| self.in_settings(format!("cannot read its settings: {error}")))?;
        let invalid = |error: ClusterError| format!("its settings are invalid: {}", without_values(&error.to_string()));
        Settings::parse(&text).map_err(|error| self.in_settings(invalid(error)))
    }

    fn check_settings(&self, next: &Settings) -> Checked {
        let refused = |error: ClusterError| self.in_settings(error);
        next.block_cache_bytes().and_then(check_block_cache).map_err(refused)?;
        if let Some(bytes) = next.memory_budget_bytes().map_err(refused)? {
            Budget::new(Some(bytes)).map_err(refused)?;
        }
        changes::check(&self.view, self.node, next, &self.dir).map_err(refused)?;
        if next.name != self.settings.name
            && self.view.node_named(&next.name).is_some_and(|other| other.id != self.node)
        {
            return Err(self.in_settings(format!("`name` is now {}, which another node has", next.name)));
        }
        let socket = UnixOptions { group: next.socket_group.clone(), ..UnixOptions::default() };
        socket
            .group_id()
            .map(drop)
            .map_err(|error| self.in_settings(format!("cannot find the `socket_group`: {error}")))
    }

    fn check_ports(&self, next: &Settings) -> Checked {
        let (held, wanted) = (listeners(&self.settings), listeners(next));
        for (at, &(key, address)) in wanted.iter().enumerate() {
            let failed =
                |why: &dyn std::fmt::Display| self.in_settings(format!("cannot listen on {address} (`{key}`): {why}"));
            if let Some((other, _)) = wanted[..at].iter().find(|(_, other)| overlap(address, *other)) {
                return Err(failed(&format!("`{other}` has the same port")));
            }
            // The daemon frees its own ports when it stops, so for those only the IP address can be tested.
            let error = match held.iter().any(|(_, own)| own.port() == address.port()) {
                true => UdpSocket::bind(with_any_port(address)).err().filter(|error| error.kind() == AddrNotAvailable),
                false => TcpListener::bind(address).err(),
            };
            if let Some(error) = error {
                return Err(failed(&error));
            }
        }
        Ok(())
    }

    fn check_disks(&self, next: &Settings) -> Checked {
        let resolve = |path: &PathBuf| path.canonicalize().ok();
        let listed: BTreeSet<PathBuf> = next.device_paths(&self.dir).iter().filter_map(resolve).collect();
        let is_lost = |path: &&PathBuf| resolve(path).is_none_or(|path| !listed.contains(&path));
        let lost: Vec<&PathBuf> = self.disks.iter().filter(is_lost).collect();
        // A disk whose path has vanished may have been renamed to one that is new in the settings.
        let known: BTreeSet<PathBuf> =
            self.settings.device_paths(&self.dir).iter().chain(&self.disks).filter_map(resolve).collect();
        if lost.len() <= listed.difference(&known).count() && lost.iter().all(|path| !path.exists()) {
            return Ok(());
        }
        let lost: Vec<String> = lost.iter().map(|path| path.display().to_string()).collect();
        let remedy = format!("restore the path, or correct `devices` in {}", self.file.display());
        Err(obstacle(format!("`devices` no longer leads to its disk {}", lost.join(", ")), remedy))
    }

    fn check_identity(&self) -> Checked {
        let path = self.dir.join(identity::FILE);
        let cause = match Identity::read(&self.dir) {
            Ok(None) => format!("{} is missing", path.display()),
            Ok(Some(found)) if (found.cluster, found.node) != (self.view.cluster, self.node) => {
                format!("{} belongs to another node", path.display())
            }
            Ok(Some(found)) => match found.tls(&self.env) {
                Ok(tls) if tls.generation() >= self.generation => return Ok(()),
                Ok(_) => format!("{} has a certificate that was rotated since", path.display()),
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        let name = xsan_cluster::maps::node_name(&self.view, self.node);
        Err(obstacle(cause, format!("run `{}`, which writes that file again", command!("certificate rotate {}", name))))
    }

    fn check_directory(&self) -> Checked {
        let failed = |verb: &str, path: &Path, error: std::io::Error| {
            obstacle(
                format!("cannot {verb} {}: {error}", path.display()),
                "correct its owner, its mode or its file system",
            )
        };
        let access = rustix::fs::access(&self.dir, rustix::fs::Access::WRITE_OK);
        access.map_err(|error| failed("write to", &self.dir, error.into()))?;
        for socket in ["admin.sock", "nbd.sock"].map(|name| self.dir.join(name)) {
            if socket.symlink_metadata().is_ok_and(|found| !found.file_type().is_socket()) {
                return Err(obstacle(format!("{} is not a socket", socket.display()), "remove it"));
            }
        }
        // A start creates missing logs, and other hosts repair a missing replica.
        for path in ["meta/raft.log", "meta/raft.snapshot", "log/audit-1.log", "log/events-1.log"]
            .map(|name| self.dir.join(name))
        {
            match File::options().read(true).write(true).open(&path) {
                Err(error) if error.kind() != NotFound => return Err(failed("open", &path, error)),
                Err(_) if self.view.hosts.nodes.len() == 1 && path.starts_with(self.dir.join("meta")) => {
                    let remedy = "plan for `xsan cluster recover` (docs/recover/quorum.md)";
                    return Err(obstacle(
                        format!("{} is missing, and no other host can repair it", path.display()),
                        remedy,
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Each address with its setting.
fn listeners(settings: &Settings) -> Vec<(&'static str, SocketAddr)> {
    let Settings { listen, nbd, metrics_listen, admin_listen, .. } = *settings;
    let all =
        [("listen", Some(listen)), ("nbd", nbd), ("metrics_listen", metrics_listen), ("admin_listen", admin_listen)];
    all.into_iter().filter_map(|(key, address)| Some((key, address?))).collect()
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers =
        |wide: SocketAddr, narrow: SocketAddr| wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4());
    one.port() != 0
        && one.port() == other.port()
        && (one.ip() == other.ip() || covers(one, other) || covers(other, one))
}

fn with_any_port(mut address: SocketAddr) -> SocketAddr {
    address.set_port(0);
    address
}

/// A syntax error quotes its line, which may be part of `key_command`, and viewers can read the result.
fn without_values(error: &str) -> String {
    let Some((line, rest)) = error.split_once(" (").filter(|_| error.starts_with("line ")) else {
        return error.to_owned();
    };
    let message = rest.rsplit_once("): ").map_or("", |(_, message)| message);
    match message
        .split(", expected")
        .next()
        .filter(|it| it.starts_with("unknown field") || it.starts_with("missing field"))
    {
        Some(field) => format!("{line}: {field}"),
        None => format!("see {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_the_settings_is_located_without_quoting_a_value() {
        let error = |line: &str| {
            let text = format!("name = 'n'\nhost = 'h'\nlisten = '0.0.0.0:1'\naddress = 'h:1'\n{line}");
            without_values(&Settings::parse(&text).expect_err("refused").to_string())
        };
        assert_eq!(error("key_command = 'get --password secret'"), "see line 5");
        assert_eq!(error("key_comand = ['get', 'secret']"), "line 5: unknown field `key_comand`");
        assert!(error("workers = 100000").starts_with("workers = 100000 is not valid"));
    }
}
