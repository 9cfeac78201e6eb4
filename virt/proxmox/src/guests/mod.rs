//! The guests of a Proxmox host, for backups (docs/design/guest-backups.md#proxmox-ve). It reads Proxmox's files and uses the
//! guests' sockets, which works in the daemon's sandbox. Only a restore writes.

mod agent;
mod config;
mod restore;

pub use config::{Config, Drive, StorageEntry, uuid};
pub use restore::{NewGuest, Placement};

use crate::monitor::Monitor;
use crate::os::{CONTAINERS, GuestFiles, MACHINES};
use agent::Agent;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xsan_api::{ApiError, socket_alias};
use xsan_env::Env;
use xsan_types::ErrorKind::{Invalid, NotFound, Unavailable};

/// A socket serves one client at a time, and Proxmox is another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A freeze first writes all of the guest's dirty pages.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);

/// Proxmox VE on this host.
#[derive(Clone)]
pub struct Host {
    env: Env,
    files: GuestFiles,
    sockets: PathBuf,
}

/// A guest of this host.
pub enum Found {
    /// A virtual machine.
    Machine(Config),
    /// A container.
    Container,
}

/// The state of a guest's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// There is none.
    Stopped,
    /// Its processors do not run.
    Paused,
    /// It runs.
    Running,
}

/// Parses the number of a guest.
pub fn number(text: &str) -> Result<u32, ApiError> {
    let number = text.parse().ok().filter(|number| (100..=999_999_999).contains(number));
    number.ok_or_else(|| {
        let text = format!("{text:?} is not the number of a Proxmox guest, from 100 to 999999999");
        ApiError::new(Invalid, text, "`qm list` shows the numbers")
    })
}

fn has_no_process(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

fn unresponsive(what: &str, number: u32, cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(Unavailable, format!("the {what} of guest {number} has failed: {cause}"), "")
}

fn firewall_file(number: u32) -> String {
    format!("firewall/{number}.fw")
}

impl Host {
    /// `None` unless Proxmox VE is installed under `root`.
    pub fn detect(env: &Env, root: &Path) -> Option<Self> {
        let files = GuestFiles { dir: root.join("etc/pve") };
        files.is_installed().then(|| Self { env: env.clone(), files, sockets: root.join("run/qemu-server") })
    }

    async fn with_files<T: Send + 'static>(&self, work: impl FnOnce(&GuestFiles) -> T + Send + 'static) -> T {
        let files = self.files.clone();
        self.env.blocking(move || work(&files)).await
    }

    async fn read(&self, name: String) -> Result<Option<String>, ApiError> {
        self.with_files(move |files| files.read(&name)).await
    }

    /// The numbers of its virtual machines and containers.
    pub async fn guests(&self) -> Result<Vec<u32>, ApiError> {
        self.with_files(GuestFiles::numbers).await
    }

    /// Reads the configuration of a guest.
    pub async fn guest(&self, number: u32) -> Result<Found, ApiError> {
        if let Some(text) = self.read(format!("{MACHINES}/{number}.conf")).await? {
            return Ok(Found::Machine(Config::parse(&text)));
        }
        let missing = || ApiError::new(NotFound, format!("guest {number} is not on this host"), "see `qm list`");
        self.read(format!("{CONTAINERS}/{number}.conf")).await?.map(|_| Found::Container).ok_or_else(missing)
    }

    /// The firewall rules of a guest, if it has any.
    pub async fn firewall(&self, number: u32) -> Result<Option<String>, ApiError> {
        self.read(firewall_file(number)).await
    }

    /// The storages that use the daemon whose directory is `node_dir`.
    pub async fn storages(&self, node_dir: &Path) -> Result<Vec<StorageEntry>, ApiError> {
        let mut storages = config::storages(&self.read("storage.cfg".into()).await?.unwrap_or_default());
        let own = node_dir.join("admin.sock");
        storages.retain(|storage| socket_alias::is_same(Path::new(&storage.socket), &own));
        Ok(storages)
    }

    /// Asks the guest's QEMU.
    pub async fn process(&self, number: u32) -> Result<Process, ApiError> {
        let asked = async { Monitor::connect(&self.sockets.join(format!("{number}.qmp"))).await?.is_running().await };
        match self.env.timeout(CONNECT_TIMEOUT, asked).await.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Ok(is_running) => Ok(if is_running { Process::Running } else { Process::Paused }),
            Err(error) if has_no_process(&error) => Ok(Process::Stopped),
            Err(error) => Err(unresponsive("monitor", number, error)),
        }
    }

    async fn agent(&self, number: u32) -> io::Result<Agent> {
        let (socket, id) = (self.sockets.join(format!("{number}.qga")), u32::try_from(self.env.random() >> 33));
        let connected = self.env.timeout(CONNECT_TIMEOUT, Agent::connect(&socket, id.unwrap_or(0))).await;
        connected.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Freezes a guest's file systems, and returns their number, or the reason why no freeze has started.
    ///
    /// # Errors
    /// Some of them may be frozen.
    pub async fn freeze(&self, number: u32) -> Result<Result<u32, String>, ApiError> {
        let obstacle = match self.guest(number).await {
            Ok(Found::Machine(config)) => match config.get("lock") {
                Some(lock) => Some(format!("Proxmox has locked it ({lock})")),
                None => config.freeze_obstacle().map(str::to_owned),
            },
            Ok(Found::Container) => Some("it is a container".to_owned()),
            Err(error) => Some(error.message),
        };
        if let Some(reason) = obstacle {
            return Ok(Err(reason));
        }
        let Ok(mut agent) = self.agent(number).await else {
            return Ok(Err("its guest agent is not running; install and start qemu-guest-agent in it".into()));
        };
        let status = self.env.timeout(CONNECT_TIMEOUT, agent.execute("guest-fsfreeze-status")).await;
        let refusal = || {
            let thaw = thaw_command(number);
            format!("it is already frozen, or its agent forbids freezing; if no other backup is running, run `{thaw}`")
        };
        if !matches!(status, Some(Ok(Ok(status))) if status == "thawed") {
            return Ok(Err(refusal()));
        }
        match self.count(&mut agent, number, "guest-fsfreeze-freeze").await? {
            Ok(count) => Ok(Ok(count)),
            Err(refused) if refused.is_disabled => Ok(Err(refusal())),
            Err(refused) => Err(unresponsive("agent", number, refused.text)),
        }
    }

    /// Thaws a guest's file systems, and returns their number.
    pub async fn thaw(&self, number: u32) -> Result<u32, ApiError> {
        let mut agent = match self.agent(number).await {
            Err(error) if has_no_process(&error) => return Ok(0),
            connected => connected.map_err(|error| unresponsive("agent", number, error))?,
        };
        self.count(&mut agent, number, "guest-fsfreeze-thaw")
            .await?
            .map_err(|it| unresponsive("agent", number, it.text))
    }

    /// Runs a command that returns a number of file systems.
    async fn count(
        &self,
        agent: &mut Agent,
        number: u32,
        command: &str,
    ) -> Result<Result<u32, agent::Refused>, ApiError> {
        let response = self.env.timeout(COMMAND_TIMEOUT, agent.execute(command)).await;
        let response = response.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
        let count = |value: serde_json::Value| value.as_u64().and_then(|count| count.try_into().ok());
        match response.map_err(|error| unresponsive("agent", number, error))? {
            Ok(value) => count(value).map(Ok).ok_or_else(|| unresponsive("agent", number, "its response is invalid")),
            Err(refused) => Ok(Err(refused)),
        }
    }
}

/// The command with which an administrator thaws a guest.
pub fn thaw_command(guest: impl std::fmt::Display) -> String {
    format!("qm guest cmd {} fsfreeze-thaw", xsan_env::quote::shell(guest.to_string()))
}
