//! The description and the state of a mapping, and their files (docs/format/mappings.md).

use crate::io_error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::{ApiError, Name};
use xsan_env::input::{SMALL_FILE_BYTES_MAX, read_text};
use xsan_env::process::Process;
use xsan_types::ErrorKind;

const VERSION: u32 = 1;
const PERSISTENT: &str = "/etc/xsan/mappings";
const TRANSIENT: &str = "/run/xsan/mappings";
const STATES: &str = "/run/xsan/mappers";
const LOCKS: &str = "/run/xsan/locks";
const LINKS: &str = "/dev/xsan";

/// `VOLUME` or `VOLUME@SNAPSHOT`, which also names a mapping. It is safe as the name of a file, and as an argument.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ExportName(String);

/// The daemon that a device uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// One on this host.
    Node {
        /// The directory of its sockets.
        dir: PathBuf,
    },
    /// One on the network.
    Network {
        /// `HOST:PORT`.
        address: String,
        /// The directory that `xsan client create` has written; `None`: no TLS.
        tls_dir: Option<PathBuf>,
    },
}

/// What is mapped, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mapping {
    /// Where the volume is served.
    pub source: Source,
    /// The export's description, which no other volume or snapshot ever has.
    pub identity: String,
    /// The device refuses writes.
    pub read_only: bool,
    /// Proxmox VE has asked for it, so it may be unmapped when its guest has left.
    pub automatic: bool,
}

/// The state of a mapper's connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Requests are served.
    Connected,
    /// They wait for the daemon or the cluster.
    #[default]
    Waiting,
    /// They wait, because the daemon has refused the volume.
    Refused,
    /// They fail until the volume is mapped again.
    Fenced,
    /// The mapper does not run. Requests wait for the next one.
    Stopped,
}

/// What a mapper records for commands, and for its successor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    /// Tells its device from an earlier one of that name that is disconnected, but still open.
    pub token: u64,
    /// The mappers of this device that may have been fenced, the present one last.
    pub processes: Vec<String>,
    pub pid: u32,
    /// The device has its size and its link.
    pub is_ready: bool,
    pub state: State,
    pub reason: Option<String>,
}

impl Status {
    pub(crate) fn is_running(&self) -> bool {
        let process = self.processes.last().and_then(|key| Process::parse(key));
        process.is_some_and(|process| process.is_running() != Some(false))
    }
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    #[serde(flatten)]
    content: T,
}

fn encode(content: &impl Serialize) -> io::Result<String> {
    Ok(serde_json::to_string(&Versioned { version: VERSION, content })? + "\n")
}

fn decode<T: DeserializeOwned>(text: &str) -> io::Result<T> {
    match serde_json::from_str::<Versioned<serde_json::Value>>(text)? {
        Versioned { version: VERSION, content } => Ok(serde_json::from_value(content)?),
        Versioned { version, .. } => Err(io::Error::other(format!("version {version} is from a newer release"))),
    }
}

fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ApiError> {
    match read_text(path, SMALL_FILE_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => {
            text.and_then(|text| decode(&text)).map(Some).map_err(io_error(format!("cannot read {}", path.display())))
        }
    }
}

/// Replaces a file atomically and durably.
fn save(dir: &str, name: &ExportName, content: &impl Serialize) -> Result<(), ApiError> {
    // No name begins with a dot.
    let (path, draft) = (name.file_in(dir), Path::new(dir).join(format!(".{name}")));
    let write = || {
        fs::create_dir_all(dir)?;
        let mut file = File::create(&draft)?;
        file.write_all(encode(content)?.as_bytes())?;
        file.sync_all()?;
        fs::rename(&draft, &path)?;
        File::open(dir)?.sync_all()
    };
    write().map_err(io_error(format!("cannot write {}", path.display())))
}

fn remove(path: &Path) -> Result<(), ApiError> {
    let removed = fs::remove_file(path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) });
    removed.map_err(io_error(format!("cannot remove {}", path.display())))
}

impl std::str::FromStr for ExportName {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let checked = text.splitn(2, '@').try_for_each(|part| part.parse::<Name>().map(drop));
        checked.map_err(|error| ApiError::new(ErrorKind::Invalid, format!("{text:?} is not valid: {error}"), ""))?;
        Ok(Self(text.to_owned()))
    }
}

impl std::fmt::Display for ExportName {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0)
    }
}

impl ExportName {
    /// The names of all mappings of this host.
    pub fn mapped() -> BTreeSet<Self> {
        let entries = [PERSISTENT, TRANSIENT].into_iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten();
        entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect()
    }

    /// The name without the snapshot.
    pub fn volume(&self) -> &str {
        self.0.split_once('@').map_or(&self.0, |(volume, _)| volume)
    }

    /// Whether it names a snapshot.
    pub fn is_snapshot(&self) -> bool {
        self.0.contains('@')
    }

    /// The stable path of its device.
    pub fn link(&self) -> PathBuf {
        self.file_in(LINKS)
    }

    fn file_in(&self, dir: &str) -> PathBuf {
        Path::new(dir).join(&self.0)
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.file_in(PERSISTENT).exists()
    }

    pub(crate) fn mapping(&self) -> Result<Option<Mapping>, ApiError> {
        load(&self.file_in(if self.is_persistent() { PERSISTENT } else { TRANSIENT }))
    }

    /// How long ago a transient mapping was last asked for.
    pub(crate) fn age(&self) -> Option<Duration> {
        fs::metadata(self.file_in(TRANSIENT)).ok()?.modified().ok()?.elapsed().ok()
    }

    pub(crate) fn save_mapping(&self, mapping: &Mapping, is_persistent: bool) -> Result<(), ApiError> {
        save(if is_persistent { PERSISTENT } else { TRANSIENT }, self, mapping)
    }

    pub(crate) fn remove_mapping(&self) -> Result<(), ApiError> {
        [PERSISTENT, TRANSIENT].into_iter().try_for_each(|dir| remove(&self.file_in(dir)))
    }

    pub(crate) fn status(&self) -> Result<Option<Status>, ApiError> {
        load(&self.file_in(STATES))
    }

    pub(crate) fn save_status(&self, status: &Status) -> Result<(), ApiError> {
        save(STATES, self, status)
    }

    /// Removes what remains of a device that is disconnected.
    pub(crate) fn remove_status_and_link(&self) -> Result<(), ApiError> {
        remove(&self.link()).and_then(|()| remove(&self.file_in(STATES)))
    }

    pub(crate) fn create_link(&self, device: &Path) -> Result<(), ApiError> {
        let draft = Path::new(LINKS).join(format!(".{self}"));
        remove(&draft)?;
        let linked = fs::create_dir_all(LINKS).and_then(|()| std::os::unix::fs::symlink(device, &draft));
        linked
            .and_then(|()| fs::rename(&draft, self.link()))
            .map_err(io_error(format!("cannot create {}", self.link().display())))
    }

    /// The file whose lock orders the commands for this mapping.
    pub(crate) fn lock_file(&self) -> Result<File, ApiError> {
        let file = fs::create_dir_all(LOCKS).and_then(|()| File::create(self.file_in(LOCKS)));
        file.map_err(io_error(format!("cannot write to {LOCKS}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_version_1_stay_readable() {
        let golden: Vec<&str> = include_str!("../golden/version-1.jsonl").split_inclusive('\n').collect();
        let network = Source::Network { address: "10.0.0.50:10809".into(), tls_dir: Some("/etc/xsan/hv1".into()) };
        for (source, text) in [Source::Node { dir: "/var/lib/xsan".into() }, network].into_iter().zip(&golden) {
            let mapping = Mapping { source, identity: "XSAN 1f/v7".into(), read_only: false, automatic: false };
            assert_eq!(encode(&mapping).expect("text"), *text);
            assert_eq!(decode::<Mapping>(text).expect("a mapping"), mapping);
        }
        let status = decode::<Status>(golden[2]).expect("a status");
        assert_eq!(
            (status.token, status.state, &*encode(&status).expect("text")),
            (u64::MAX, State::Refused, golden[2])
        );
        assert!(decode::<Status>(r#"{"version":2}"#).is_err_and(|error| error.to_string().contains("newer release")));
    }

    #[test]
    fn a_name_cannot_leave_its_directory_or_become_an_option() {
        for text in ["", "..", "../x", "a/b", "-a", "a@", "a@b@c", "a b", "a#read-only", "a@.."] {
            assert!(text.parse::<ExportName>().is_err(), "{text}");
        }
    }
}
