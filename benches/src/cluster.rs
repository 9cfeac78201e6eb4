//! A cluster of daemons on this machine, which communicate over loopback with TLS. It is driven only through the command line, so
//! that any release can be measured.

use crate::devices::Kind;
use crate::process::{Background, Result, Scratch, retry, run};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;
use xsan_launcher::{Daemons, Invitation, client, last_lines};

const START_SECONDS: u64 = 180;

/// How the daemons are run.
#[derive(Clone, Debug, clap::Args)]
pub struct Program {
    /// The xsan program.
    #[arg(long = "program", default_value = "target/release/xsan", value_name = "FILE")]
    pub path: PathBuf,
    /// A line for each daemon's xsan.toml, for example workers=1. Can be repeated.
    #[arg(long = "setting", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// Further environment variables of the daemons.
    #[arg(skip)]
    pub environment: Vec<(&'static str, String)>,
    /// Those of single daemons, by their numbers.
    #[arg(skip)]
    pub node_environments: Vec<Vec<(&'static str, String)>>,
    /// The delay of a round trip between two daemons.
    #[arg(skip)]
    pub round_trip: std::time::Duration,
    /// The daemon that joins as the witness. It gets no settings, and so no cluster key.
    #[arg(skip)]
    pub witness: Option<usize>,
    /// The other daemons also serve NBD on a port of the loopback interface.
    #[arg(skip)]
    pub serves_tcp: bool,
}

impl Program {
    /// The same with a new cluster key in `dir`, so that volumes can be encrypted.
    pub fn with_key(&self, dir: &Path) -> Result<Self> {
        let (key, mut program) = (std::path::absolute(dir.join("cluster.key"))?, self.clone());
        if !key.exists() {
            run(Command::new(&self.path).args(["key", "generate"]).arg(&key))?;
        }
        program.settings.push(format!("key_file = {key:?}"));
        Ok(program)
    }
}

/// The options of every benchmark that starts a cluster.
#[derive(Clone, Debug, clap::Args)]
pub struct Testbed {
    /// How the daemons are run.
    #[command(flatten)]
    pub program: Program,
    /// Directory for the devices and daemons. What is created there is removed afterwards.
    #[arg(long, default_value = "/var/tmp")]
    pub dir: PathBuf,
    /// Kind of devices.
    #[arg(long, value_enum, default_value_t = Kind::Prewritten)]
    pub devices: Kind,
}

/// The daemons are numbered from 0. They are killed when it is dropped.
pub struct Cluster {
    program: Program,
    daemons: Daemons,
    /// The NBD ports of the daemons, if they [serve TCP](Program::serves_tcp).
    pub nbd_addresses: Vec<SocketAddr>,
    /// Removed after the daemons are killed.
    _dir: Scratch,
}

impl Cluster {
    /// Starts one daemon for each blank device, in a new directory in `parent`, and creates a pool with the flags `scheme`.
    pub fn start(program: &Program, parent: &Path, devices: &[PathBuf], scheme: &str) -> Result<Self> {
        let dir = Scratch::create(parent, "nodes")?;
        let daemons = Daemons::new(dir.path().to_owned());
        let mut cluster = Self { program: program.clone(), daemons, nbd_addresses: Vec::new(), _dir: dir };
        let mut invitation = None;
        for (node, device) in devices.iter().enumerate() {
            let listen = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
            let address = crate::relay::start(&listen, program.round_trip)?;
            let mut command = cluster.daemons.create_command(node, Command::new(&program.path), invitation.as_ref());
            command.args(["--skip-network-checks", "--host", &format!("n{node}")]);
            command.args(["--listen", &listen, "--address", &address, "--device"]).arg(device);
            let is_witness = program.witness == Some(node);
            command.args(is_witness.then_some("--witness"));
            let created: Value = serde_json::from_str(&run(&mut command)?)?;
            if !is_witness {
                cluster.apply_settings(node)?;
            }
            cluster.spawn(node)?;
            if let Some(token) = created["token"].as_str() {
                invitation = Some(Invitation { token: token.to_owned(), peer: address });
                cluster.wait_until_up()?;
            }
        }
        cluster.wait_until_up()?;
        cluster.xsan(0, &format!("pool create default {scheme}"))?;
        Ok(cluster)
    }

    fn apply_settings(&mut self, node: usize) -> Result<()> {
        let key = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
        let (file, mut settings) = (self.daemons.config(node), self.program.settings.clone());
        if self.program.serves_tcp {
            let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
            settings.push(format!("nbd = \"{address}\""));
            self.nbd_addresses.push(address);
        }
        let text = std::fs::read_to_string(&file)?;
        let kept = text.lines().filter(|line| settings.iter().all(|setting| key(setting) != key(line)));
        let lines: Vec<&str> = kept.chain(settings.iter().map(String::as_str)).collect();
        Ok(std::fs::write(file, lines.join("\n") + "\n")?)
    }

    fn spawn(&mut self, node: usize) -> Result<()> {
        let mut command = Command::new(&self.program.path);
        let own = self.program.node_environments.get(node).into_iter().flatten();
        command.envs(self.program.environment.iter().chain(own).cloned());
        self.daemons.spawn_attached(node, command)
    }

    fn wait_until_up(&mut self) -> Result<()> {
        retry(START_SECONDS, || {
            if let Err(ended) = self.check_running() {
                return Ok(Err(ended));
            }
            let nodes = self.xsan(0, "node list")?;
            let up = items(&nodes).iter().filter(|node| node["state"] == "up" && node["answers"] == true);
            if up.count() == self.daemons.processes.len() {
                Ok(Ok(()))
            } else {
                Err(format!("not all nodes are up: {nodes}").into())
            }
        })?
    }

    /// Fails with the end of its log if a daemon has ended.
    pub fn check_running(&mut self) -> Result<()> {
        for node in 0..self.daemons.processes.len() {
            if let Some(status) = self.daemons.process(node)?.ended()? {
                return Err(format!("daemon n{node} has ended ({status}):\n{}", self.log_tail(node)).into());
            }
        }
        Ok(())
    }

    /// The last lines of a daemon's log.
    #[must_use]
    pub fn log_tail(&self, node: usize) -> String {
        last_lines(&self.daemons.log(node), 20)
    }

    /// Sends a daemon a signal.
    pub fn signal(&mut self, node: usize, signal: libc::c_int) -> Result<()> {
        self.daemons.process(node)?.signal(signal)
    }

    /// Stops a daemon with a signal.
    pub fn stop(&mut self, node: usize, signal: libc::c_int) -> Result<ExitStatus> {
        self.daemons.process(node)?.stop(signal)
    }

    /// Stops a daemon with a signal, and starts it again.
    pub fn restart(&mut self, node: usize, signal: libc::c_int) -> Result<()> {
        self.stop(node, signal)?;
        self.start_again(node)
    }

    /// Stops all daemons with a signal, and starts them again.
    pub fn restart_all(&mut self, signal: libc::c_int) -> Result<()> {
        let mut nodes = 0..self.daemons.processes.len();
        nodes.clone().try_for_each(|node| self.stop(node, signal).map(drop))?;
        nodes.try_for_each(|node| self.spawn(node))?;
        self.wait_until_up()
    }

    /// Waits for the end of these daemons, starts them with a pause after each, and waits until all are up.
    pub fn start_after_shutdown(&mut self, nodes: &[usize], pause: Duration) -> Result<()> {
        // Signal 0 only waits.
        nodes.iter().try_for_each(|node| self.stop(*node, 0).map(drop))?;
        nodes.iter().try_for_each(|node| self.spawn(*node).map(|()| std::thread::sleep(pause)))?;
        self.wait_until_up()
    }

    /// Starts a daemon that was stopped, and waits until all are up.
    pub fn start_again(&mut self, node: usize) -> Result<()> {
        self.spawn(node)?;
        self.wait_until_up()
    }

    /// The directory of a daemon.
    #[must_use]
    pub fn dir(&self, node: usize) -> PathBuf {
        self.daemons.dir(node)
    }

    /// The process IDs of the daemons.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.daemons.processes.values().map(Background::pid).collect()
    }

    /// The URI of a volume at a daemon.
    #[must_use]
    pub fn uri(&self, node: usize, volume: &str) -> String {
        xsan_gateway::uri::unix(volume, &self.dir(node).join("nbd.sock"))
    }

    /// Runs a command, whose words are separated by spaces, at a daemon. Returns its JSON.
    pub fn xsan(&self, node: usize, words: &str) -> Result<Value> {
        let mut command = client(&self.program.path, &self.dir(node));
        Ok(serde_json::from_str(&run(command.args(words.split_whitespace()))?)?)
    }
}

/// The elements of a JSON array.
#[must_use]
pub fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON number that must exist.
pub fn number(object: &Value, field: &str) -> Result<f64> {
    object[field].as_f64().ok_or_else(|| format!("the JSON has no number `{field}`").into())
}
