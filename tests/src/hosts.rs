//! A cluster of processes, one per node, that can be killed, frozen and started again one by one.

use crate::cluster::{Cluster, Guest, Outcome, connect, outcome, previous_program, program};
use crate::machine::Machine;
use crate::network::Network;
use crate::random::Random;
use crate::wait::eventually;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use tokio::net::TcpSocket;
use xsan_gateway::client::ClientError;
use xsan_launcher::process::Background;
use xsan_launcher::{Daemons, Invitation, client, last_lines};

/// Unless a test says otherwise.
const DEVICE_SIZE: &str = "2GiB";

/// `xsan dev --processes` in a directory of its own. Nodes are counted from 1.
pub struct Hosts {
    cluster: Cluster,
    /// It owns the processes that were started here: in place of some that had ended, or on hosts of a network.
    daemons: Daemons,
    network: Option<Network>,
    /// By node, if faults of the machine are made.
    machines: BTreeMap<usize, Machine>,
    /// The nodes' ports, once `xsan dev` does not keep them any more.
    ports: Vec<TcpSocket>,
}

impl Hosts {
    fn new(nodes: usize, device_size: &str) -> Self {
        let nodes = nodes.to_string();
        Self::of(Cluster::new(&["--processes", "--nodes", &nodes, "--device-size", device_size]), None)
    }

    /// Hosts for the node directories of `cluster`. Nothing runs yet.
    #[must_use]
    pub fn of(cluster: Cluster, network: Option<Network>) -> Self {
        Self { daemons: Daemons::new(cluster.dir()), cluster, network, machines: BTreeMap::new(), ports: Vec::new() }
    }

    /// `nodes` nodes of 2 GiB, all up, with their default pool.
    #[must_use]
    pub fn started(nodes: usize) -> Self {
        Self::with_devices_of(nodes, DEVICE_SIZE)
    }

    /// As [`Hosts::started`], with devices of another size.
    #[must_use]
    pub fn with_devices_of(nodes: usize, device_size: &str) -> Self {
        let mut hosts = Self::new(nodes, device_size);
        hosts.start();
        hosts
    }

    /// As [`Hosts::started`], of the release before the one that nodes run once they are started again.
    #[must_use]
    pub fn before_upgrade(nodes: usize) -> Self {
        let mut hosts = Self::new(nodes, DEVICE_SIZE);
        hosts.cluster.begin_before_upgrade();
        hosts.start();
        hosts
    }

    /// As [`Hosts::started`], of processes that break a rule of the protocol.
    #[must_use]
    pub fn with_broken_rule(nodes: usize, rule: &'static str) -> Self {
        let mut hosts = Self::new(nodes, DEVICE_SIZE);
        hosts.cluster.break_rule(rule);
        hosts.start();
        hosts
    }

    /// As [`Hosts::with_broken_rule`] (`none`: none of them), on machines whose faults are made, with clocks that differ.
    #[must_use]
    pub fn on_machines(nodes: usize, rule: &'static str, random: &mut Random) -> Self {
        let mut hosts = Self::with_broken_rule(nodes, rule);
        hosts.move_to_machines(random);
        hosts
    }

    /// Restarts each node on a machine of its own, whose faults are made.
    pub fn move_to_machines(&mut self, random: &mut Random) {
        self.stop();
        for node in 1..=self.count() {
            let dir = self.cluster.dir().join(format!("machine{node}"));
            self.machines.insert(node, Machine::new(dir, random.fork()));
            self.restart(node);
        }
        self.wait_until_whole(1);
    }

    /// A cluster whose nodes are on hosts of a network of their own, made with the commands of a person, with a pool of `scheme`.
    ///
    /// # Errors
    /// Namespaces cannot be made here.
    ///
    /// # Panics
    /// A command failed.
    pub fn in_network(nodes: usize, scheme: &str) -> Result<Self, String> {
        Self::in_network_with(nodes, 0, scheme)
    }

    /// As [`Hosts::in_network`], with `others` more hosts on the network that are no nodes.
    ///
    /// # Errors
    /// Namespaces cannot be made here.
    ///
    /// # Panics
    /// A command failed.
    pub fn in_network_with(nodes: usize, others: usize, scheme: &str) -> Result<Self, String> {
        let hosts = Self::in_network_without_pool(nodes, others)?;
        hosts.ok(1, &["pool", "create", "--ec", scheme]);
        hosts.wait_until_whole(1);
        Ok(hosts)
    }

    /// The same before a pool is made.
    ///
    /// # Errors
    /// Namespaces cannot be made here.
    ///
    /// # Panics
    /// A command failed.
    pub fn in_network_without_pool(nodes: usize, others: usize) -> Result<Self, String> {
        Self::in_network_of(&vec![&["--device-size", DEVICE_SIZE][..]; nodes], others)
    }

    /// The same with the options that each node is created with.
    ///
    /// # Errors
    /// Namespaces cannot be made here.
    ///
    /// # Panics
    /// A command failed.
    pub fn in_network_of(nodes: &[&[&str]], others: usize) -> Result<Self, String> {
        Self::in_network_running(&program(), nodes, others)
    }

    /// As [`Hosts::in_network_without_pool`], of the previous release. [`Hosts::restart`] upgrades a node.
    ///
    /// # Errors
    /// Namespaces cannot be made here.
    pub fn in_network_before_upgrade(nodes: usize, others: usize) -> Result<Self, String> {
        Self::in_network_running(&previous_program(), &vec![&["--device-size", DEVICE_SIZE][..]; nodes], others)
    }

    fn in_network_running(program: &Path, nodes: &[&[&str]], others: usize) -> Result<Self, String> {
        let network = Network::new(nodes.len() + others)?;
        let mut hosts = Self::of(Cluster::new(&["--processes"]), Some(network));
        let mut token = String::new();
        for (node, options) in (1..).zip(nodes) {
            let made = hosts.make(program, node, &token, options);
            assert_eq!(made.code, 0, "n{node}: {made:?}");
            if node == 1 {
                token = made.json()["token"].as_str().expect("a token").to_owned();
            }
            hosts.start_by(node, hosts.network().on(node, program));
            hosts.wait_for_state(1, node, "up");
        }
        Ok(hosts)
    }

    fn make(&self, program: &Path, node: usize, token: &str, options: &[&str]) -> Outcome {
        let network = self.network();
        let (first, address) = (format!("{}:7400", network.address(1)), format!("{}:7400", network.address(node)));
        let invitation = (node > 1).then(|| Invitation { token: token.to_owned(), peer: first });
        let mut command = self.daemons.create_command(node, network.on(node, program), invitation.as_ref());
        outcome(command.args(["--host", &format!("h{node}"), "--address", &address]).args(options))
    }

    /// What is between the hosts.
    ///
    /// # Panics
    /// They are processes of one host.
    #[must_use]
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("made in a network")
    }

    /// What is below a host.
    ///
    /// # Panics
    /// It is the real machine.
    pub fn machine(&mut self, node: usize) -> &mut Machine {
        self.machines.get_mut(&node).expect("faults of the machine are made")
    }

    /// All machines are well.
    pub fn heal_machines(&self) {
        self.machines.values().for_each(Machine::heal);
    }

    /// Number of nodes.
    #[must_use]
    pub fn count(&self) -> usize {
        (1..).take_while(|&node| self.dir(node).exists()).count()
    }

    /// Starts all processes.
    pub fn start(&mut self) {
        self.start_processes();
        self.wait_until_whole(1);
    }

    /// As [`Hosts::start`], for a cluster that will not be healthy.
    pub fn start_processes(&mut self) {
        if self.network.is_some() || !self.machines.is_empty() {
            (1..=self.count()).for_each(|node| self.restart(node));
        } else {
            // A node that is killed before `xsan dev` is ready makes it end all the others.
            let before = self.cluster.times_ready();
            self.cluster.start();
            eventually("all processes are ready", || match self.cluster.runs() {
                _ if self.cluster.times_ready() > before => Ok(()),
                true => Err(self.run(1, &["health"]).stdout),
                false => panic!("xsan dev has ended:\n{}", self.cluster.log()),
            });
        }
    }

    /// SIGTERM to all of them.
    pub fn stop(&mut self) {
        let restarted: Vec<usize> = self.daemons.processes.keys().copied().collect();
        for node in restarted {
            self.signal(node, "TERM");
            let mut child = self.daemons.processes.remove(&node).expect("listed");
            eventually("a node ends after SIGTERM", || match child.ended() {
                Ok(Some(_)) => Ok(()),
                other => Err(format!("{other:?}")),
            });
        }
        if self.cluster.is_started() {
            self.cluster.stop();
            self.keep_ports();
        }
    }

    /// Keeps other tests from getting the nodes' ports. A node can still bind its own: nobody listens there.
    fn keep_ports(&mut self) {
        self.ports = (1..=self.count()).filter_map(|node| self.bind_port(node)?.ok()).collect();
    }

    /// Binds the port of a node, if it has one in this network namespace. That fails only while something listens there.
    fn bind_port(&self, node: usize) -> Option<std::io::Result<TcpSocket>> {
        let has_port = self.network.is_none() && self.dir(node).join("xsan.toml").exists();
        let address = has_port.then(|| self.setting(node, "listen"))?.parse().ok()?;
        Some(TcpSocket::new_v4().and_then(|socket| {
            socket.set_reuseaddr(true)?;
            socket.bind(address).map(|()| socket)
        }))
    }

    /// SIGKILL to all of them at once.
    pub fn kill_all(&mut self) {
        let nodes = (1..).take_while(|&node| self.dir(node).exists());
        let nodes: Vec<usize> = nodes.filter(|&node| self.pid(node).is_some()).collect();
        for node in nodes {
            self.kill(node);
        }
        if self.cluster.is_started() {
            self.cluster.kill();
            self.keep_ports();
        }
    }

    /// What `xsan dev` has printed.
    #[must_use]
    pub fn log(&self) -> String {
        self.cluster.log()
    }

    /// What a node's daemon has logged.
    #[must_use]
    pub fn daemon_log(&self, node: usize) -> String {
        self.daemons.log(node)
    }

    /// A node's directory.
    #[must_use]
    pub fn dir(&self, node: usize) -> PathBuf {
        self.daemons.dir(node)
    }

    /// The process of a node, if it runs.
    #[must_use]
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.daemons.pid(node)
    }

    /// Sends a signal to a node's process.
    ///
    /// # Panics
    /// It does not run.
    pub fn signal(&self, node: usize, signal: &str) {
        let pid = self.pid(node).unwrap_or_else(|| panic!("n{node} runs"));
        let sent = Command::new("kill").args([&format!("-{signal}"), &pid.to_string()]).status();
        assert!(sent.is_ok_and(|status| status.success()), "SIG{signal} to n{node}");
        // One thread receives the signal and stops the others, which serve requests until it is scheduled.
        if signal == "STOP" {
            eventually("all threads have stopped", || {
                let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
                let mut states = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("stat")).ok());
                states.find(|stat| !stat.contains(") T ") && !stat.contains(") D ")).map_or(Ok(()), Err)
            });
        }
    }

    /// SIGKILL; returns when the process is gone.
    pub fn kill(&mut self, node: usize) {
        let process = self.pid(node).map(|pid| PathBuf::from(format!("/proc/{pid}")));
        self.signal(node, "KILL");
        self.reap(node);
        // A dying process loses its command line before it closes its sockets.
        let Some(process) = process else { return };
        eventually("a killed node has closed its files", || {
            let threads = std::fs::read_dir(process.join("task")).map_or(0, Iterator::count);
            let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
            if threads == 0 || threads == 1 && stat.contains(") Z ") { Ok(()) } else { Err(stat) }
        });
        eventually("the port of a killed node is free", || match self.bind_port(node) {
            Some(Err(error)) if error.kind() == std::io::ErrorKind::AddrInUse => Err(error.to_string()),
            _ => Ok(()),
        });
    }

    /// Kills a node, and drops its shared memory as a reboot of its host would.
    pub fn kill_as_in_reboot(&mut self, node: usize) {
        let maps =
            std::fs::read_to_string(format!("/proc/{}/maps", self.pid(node).expect("it runs"))).expect("its maps");
        self.kill(node);
        for file in maps.split_whitespace().filter(|path| path.starts_with("/dev/shm/xsan-")) {
            std::fs::remove_file(file).expect("removed");
        }
    }

    /// SIGKILL to all that run, before the first is waited for.
    pub fn kill_at_once(&mut self) {
        let nodes: Vec<usize> = (1..=self.count()).filter(|&node| self.runs(node)).collect();
        let pids: Vec<String> = nodes.iter().filter_map(|&node| self.pid(node)).map(|pid| pid.to_string()).collect();
        let sent = Command::new("kill").arg("-KILL").args(&pids).status();
        assert!(sent.is_ok_and(|status| status.success()), "SIGKILL to {pids:?}");
        nodes.into_iter().for_each(|node| self.reap(node));
    }

    /// A killed node's directory is lost with its disks. It joins again under its old name, as soon as the others call it down.
    ///
    /// # Panics
    /// They do not let it in.
    pub fn wipe(&mut self, node: usize) {
        self.join_blank(node, &["--replace", "--accept-data-loss"]);
    }

    /// The host of a node that was removed is wiped, and joins as a new node.
    pub fn join_anew(&mut self, node: usize) {
        self.join_blank(node, &[]);
    }

    fn join_blank(&mut self, node: usize, options: &[&str]) {
        let other = (1..=self.count()).find(|&other| other != node && self.runs(other)).expect("others run");
        let (listen, peer) = (self.setting(node, "listen"), self.setting(other, "address"));
        let dir = self.dir(node);
        let path = dir.to_string_lossy().into_owned();
        for entry in std::fs::read_dir(&dir).expect("a node's directory").flatten() {
            // The log of the test stays.
            if entry.file_name() != "xsan.log" {
                let path = entry.path();
                let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
                removed.expect("wiped");
            }
        }
        if let Some(machine) = self.machines.get_mut(&node) {
            machine.forget_disks();
        }
        let name = format!("n{node}");
        let mut token = None;
        eventually("a wiped host is let in under its old name", || {
            if token.is_none() {
                let made = self.run(other, &["cluster", "token"]);
                if made.code != 0 {
                    return Err(made.stderr);
                }
                token = made.json()["token"].as_str().map(str::to_owned);
            }
            let token = token.as_deref().expect("a token");
            let place =
                ["--dir", &path, "--name", &name, "--host", "localhost", "--listen", &listen, "--address", &listen];
            let how = ["--device-size", DEVICE_SIZE, "--no-start"];
            let joined =
                self.run(other, &[&["node", "join", token, "--peer", &peer][..], &place, &how, options].concat());
            if joined.code == 0 { Ok(()) } else { Err(joined.stderr) }
        });
        self.restart(node);
    }

    /// A setting of a node.
    ///
    /// # Panics
    /// There is none.
    #[must_use]
    pub fn setting(&self, node: usize, name: &str) -> String {
        let text = std::fs::read_to_string(self.dir(node).join("xsan.toml")).expect("settings");
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("{name} = \"")));
        value.unwrap_or_else(|| panic!("{name} in {text}")).trim_end_matches('"').to_owned()
    }

    /// Whether a node's process runs.
    #[must_use]
    pub fn runs(&self, node: usize) -> bool {
        self.pid(node).is_some()
    }

    /// Whether there is a network between the nodes.
    #[must_use]
    pub fn has_network(&self) -> bool {
        self.network.is_some()
    }

    /// Waits for the end of a node that was sent a signal.
    pub fn reap(&mut self, node: usize) {
        self.daemons.reap(node).expect("the end of the process");
        eventually("a killed node is gone", || match self.pid(node) {
            None => Ok(()),
            Some(pid) => Err(format!("process {pid}")),
        });
    }

    /// Starts a node that has ended, as systemd would.
    pub fn restart(&mut self, node: usize) {
        let mut command = match &self.network {
            Some(network) => network.on(node, &program()),
            None => self.cluster.program_command(),
        };
        if let Some(machine) = self.machines.get(&node) {
            command.env("XSAN_FAULTS", machine.dir());
        }
        self.start_by(node, command);
    }

    /// As [`Hosts::restart`], with a variable in its environment.
    pub fn restart_with(&mut self, node: usize, variable: &str, value: &Path) {
        let mut command = self.cluster.program_command();
        command.env(variable, value);
        self.start_by(node, command);
    }

    /// As [`Hosts::restart`], with the node's directory as its working directory.
    pub fn restart_in_own_dir(&mut self, node: usize) {
        let mut command = self.cluster.program_command();
        command.current_dir(self.dir(node));
        self.start_by(node, command);
    }

    /// As [`Hosts::restart`], before the upgrade of that host: with the program that the cluster began with.
    pub fn restart_before_upgrade(&mut self, node: usize) {
        let command = self.cluster.first_program_command();
        self.start_by(node, command);
    }

    /// As [`Hosts::restart`], without the right to change what the network is like.
    ///
    /// # Panics
    /// There is no network.
    pub fn restart_without_rights(&mut self, node: usize) {
        let mut command = self.network().on(node, Path::new("setpriv"));
        command.arg("--bounding-set=-net_admin,-net_raw").arg(program());
        self.start_by(node, command);
    }

    fn start_by(&mut self, node: usize, command: Command) {
        self.spawn(node, command);
        self.wait_until_started(node);
    }

    /// Starts all hosts of a network without waiting in between: those of an older cluster finish their start together.
    pub fn start_together(&mut self) {
        (1..=self.count()).for_each(|node| self.spawn(node, self.network().on(node, &program())));
        (1..=self.count()).for_each(|node| self.wait_until_started(node));
    }

    fn spawn(&mut self, node: usize, mut command: Command) {
        assert!(self.pid(node).is_none(), "n{node} runs already");
        if let Some(dir) = &self.cluster.working_dir {
            command.current_dir(dir);
        }
        self.daemons.spawn(node, command).expect("the program starts");
    }

    /// Until then it counts as one that does not run: a second one could be started, and the wrong one waited for.
    fn wait_until_started(&mut self, node: usize) {
        eventually("a started node has its number, or has ended", || {
            let ended = self.daemons.process(node).and_then(Background::ended);
            match (ended, self.pid(node)) {
                (Ok(None), None) => Err("neither".into()),
                _ => Ok(()),
            }
        });
    }

    /// Runs a command against a node.
    #[must_use]
    pub fn run(&self, node: usize, arguments: &[&str]) -> Outcome {
        outcome(client(&program(), &self.dir(node)).args(arguments))
    }

    /// As [`Hosts::run`]; the command must succeed, its JSON is returned.
    ///
    /// # Panics
    /// It failed.
    pub fn ok(&self, node: usize, arguments: &[&str]) -> Value {
        let outcome = self.run(node, arguments);
        assert_eq!(outcome.code, 0, "xsan {arguments:?} at n{node}: {outcome:?}");
        outcome.json()
    }

    /// `xsan status` as a node answers it, also while guests wait.
    ///
    /// # Panics
    /// It does not answer.
    #[must_use]
    pub fn status(&self, at: usize) -> Value {
        let outcome = self.run(at, &["status"]);
        assert!([0, 3].contains(&outcome.code), "xsan status at n{at}: {outcome:?}");
        outcome.json()
    }

    /// Waits until a node reports a problem with this code whose JSON has all `words`, and returns that JSON.
    pub fn wait_for_problem(&self, at: usize, code: &str, words: &[&str]) -> String {
        crate::wait::for_problem(|| self.run(at, &["status"]), code, words)
    }

    /// Waits until a node says that the cluster is whole and has a pool.
    pub fn wait_until_whole(&self, node: usize) {
        eventually("all nodes up, health ok", || {
            let outcome = self.run(node, &["status"]);
            if outcome.code != 0 {
                return Err(outcome.stderr);
            }
            let status = outcome.json();
            let is_made = status["pools"].as_array().is_some_and(|pools| !pools.is_empty());
            // The clocks of machines differ on purpose.
            let is_harmless = |problem: &Value| problem["severity"] == "info" || problem["code"] == "CLOCK_SKEW";
            let is_only_skewed = status["problems"].as_array().is_some_and(|problems| problems.iter().all(is_harmless));
            let is_ok = status["health"] == "ok" || (!self.machines.is_empty() && is_only_skewed);
            // A restarted node reports before its first heartbeat, and may still be marked down.
            if status["nodes"].as_array().into_iter().flatten().any(|node| node["state"] == "suspect") {
                return Err("a node is suspect".to_owned());
            }
            if is_ok && is_made { Ok(()) } else { Err(status["reasons"].to_string()) }
        });
    }

    /// Waits until a node has a state, as another one sees it.
    pub fn wait_for_state(&self, at: usize, node: usize, wanted: &str) {
        eventually(&format!("n{node} is {wanted}"), || match self.state(at, node) {
            state if state == wanted => Ok(()),
            state => Err(state),
        });
    }

    /// A node as another one sees it.
    #[must_use]
    pub fn state(&self, at: usize, node: usize) -> String {
        let outcome = self.run(at, &["node", "show", &format!("n{node}")]);
        if outcome.code == 0 { outcome.json()["state"].as_str().unwrap_or_default().to_owned() } else { outcome.stderr }
    }

    /// Who serves a volume, as `at` sees it.
    #[must_use]
    pub fn server_of(&self, at: usize, volume: &str) -> Option<String> {
        let reported = self.ok(at, &["volume", "stat", volume]);
        reported["node"].as_str().map(str::to_owned)
    }

    /// Connects to a volume at a node.
    ///
    /// # Errors
    /// Those of the connection and of the handshake.
    pub async fn connect(&self, node: usize, volume: &str) -> Result<Guest, ClientError> {
        connect(&self.dir(node), volume).await
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.daemons.processes.clear();
        if std::thread::panicking() {
            for node in (1..).take_while(|&node| self.dir(node).exists()) {
                eprintln!("--- the last lines of n{node}\n{}", last_lines(&self.daemons.log(node), 25));
            }
        }
    }
}
