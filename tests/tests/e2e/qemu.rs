//! A QEMU process whose requests a test sends one by one.

use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use xsan_tests::tools::tool;
use xsan_tests::{Hosts, eventually};

/// Its disk reconnects for an hour. It is killed when it is dropped, because its last flush may wait that long.
pub struct Qemu(Child, Lines<BufReader<ChildStdout>>);

fn disk(hosts: &Hosts, node: usize, volume: &str) -> [String; 5] {
    local_disk(&hosts.dir(node), volume)
}

fn local_disk(dir: &Path, volume: &str) -> [String; 5] {
    let socket = format!("server.path={}", dir.join("nbd.sock").display());
    ["driver=nbd", "server.type=unix", &socket, &format!("export={volume}"), "reconnect-delay=3600"].map(str::to_owned)
}

impl Qemu {
    pub fn at(hosts: &Hosts, node: usize, volume: &str) -> Self {
        Self::open(&disk(hosts, node, volume).join(","))
    }

    /// At the daemon that has this directory.
    pub fn in_dir(dir: &Path, volume: &str) -> Self {
        Self::open(&local_disk(dir, volume).join(","))
    }

    /// On a machine of the network, with the certificate in `tls` if given.
    pub fn remote(hosts: &Hosts, machine: usize, address: &str, volume: &str, tls: Option<&Path>) -> Self {
        let mut qemu = hosts.network().on(machine, Path::new("qemu-io"));
        let mut disk = format!(
            "driver=nbd,server.type=inet,server.host={address},server.port=10809,export={volume},reconnect-delay=3600"
        );
        if let Some(dir) = tls {
            qemu.arg("--object").arg(format!("tls-creds-x509,id=tls,endpoint=client,dir={}", dir.display()));
            disk.push_str(",tls-creds=tls");
        }
        Self::start(qemu, &disk)
    }

    /// A command that opens the volume for writing, and exits.
    pub fn opens(hosts: &Hosts, node: usize, volume: &str) -> Command {
        let mut qemu = tool("qemu-io");
        qemu.args(["--image-opts", &disk(hosts, node, volume).join(","), "-c", "quit"]).stderr(Stdio::null());
        qemu
    }

    /// It writes to both volumes.
    pub fn mirroring(hosts: &Hosts, node: usize, volumes: [&str; 2]) -> Self {
        let child = |at: usize| disk(hosts, node, volumes[at]).map(|it| format!("children.{at}.{it}")).join(",");
        Self::open(&format!("driver=quorum,vote-threshold=1,{},{}", child(0), child(1)))
    }

    fn open(options: &str) -> Self {
        Self::start(tool("qemu-io"), options)
    }

    fn start(mut qemu: Command, options: &str) -> Self {
        qemu.args(["--image-opts", options]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = qemu.spawn().expect("qemu-io");
        let output = BufReader::new(process.stdout.take().expect("its output")).lines();
        Self(process, output)
    }

    fn begin(&mut self, verb: &str, byte: u8) {
        writeln!(self.0.stdin.as_ref().expect("its input"), "{verb} -P {byte} 0 4k").expect("a command");
    }

    pub fn begin_write(&mut self, byte: u8) {
        self.begin("write", byte);
    }

    /// Waits for the request that has begun.
    pub fn has_succeeded(&mut self) -> bool {
        let is_result = |line: &String| line.contains("4096/4096") || line.contains("failed");
        !self.1.by_ref().map_while(Result::ok).find(is_result).expect("qemu-io has exited").contains("failed")
    }

    /// Whether it exits instead of opening its volume.
    pub fn is_refused(&mut self) -> bool {
        drop(self.0.stdin.take());
        !self.0.wait().expect("it ends").success()
    }

    pub fn write(&mut self, byte: u8) -> bool {
        self.begin_write(byte);
        self.has_succeeded()
    }

    pub fn reads(&mut self, byte: u8) -> bool {
        self.begin("read", byte);
        self.has_succeeded()
    }

    pub fn kill(mut self) {
        self.0.kill().expect("it runs");
        self.0.wait().expect("it ends");
    }

    pub fn quit(mut self) {
        drop(self.0.stdin.take());
        eventually("QEMU quits", || self.0.try_wait().expect("its state").map(drop).ok_or("it runs".into()));
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}
