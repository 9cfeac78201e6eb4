//! The limits of listeners and files, and paths with special characters (docs/reference/limits.md).

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use xsan_tests::cluster::{Outcome, connect, outcome, program};
use xsan_tests::{Cluster, eventually};

/// The daemon's hard limit on open files. Its soft limit starts at half of this.
const FILES: usize = 256;
/// Far longer than any answer takes. Reached only by a daemon that hangs.
const HANGS_AFTER: Duration = Duration::from_secs(30);

/// A one-node `xsan dev` with a low limit on open files, in a directory whose name needs escaping.
struct Daemon {
    child: Child,
    dir: PathBuf,
    _scratch: Cluster,
}

impl Daemon {
    fn start(options: &[&str]) -> Self {
        let scratch = Cluster::new(&[]);
        let dir = scratch.dir().with_file_name("ö a#b'\t%41");
        let mut command = Command::new("prlimit");
        command.arg(format!("--nofile={}:{FILES}", FILES / 2)).arg(program());
        command.args(["dev", "--nodes", "1", "--device-size", "300MiB", "--dir"]).arg(&dir).args(options);
        let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("prlimit of util-linux");
        let daemon = Self { child, dir, _scratch: scratch };
        eventually("the daemon is ready", || {
            let status = daemon.run(&["status"]);
            if status.code == 0 { Ok(()) } else { Err(status.stderr) }
        });
        daemon.ok(&["volume", "create", "vm1", "--size", "1MiB"]);
        daemon
    }

    fn run(&self, arguments: &[&str]) -> Outcome {
        let mut command = Command::new("timeout");
        command.arg(HANGS_AFTER.as_secs().to_string()).arg(program()).arg("--admin").arg(self.dir.join("admin.sock"));
        outcome(command.args(arguments))
    }

    fn ok(&self, arguments: &[&str]) -> Outcome {
        let done = self.run(arguments);
        assert_eq!(done.code, 0, "{arguments:?}: {done:?}");
        done
    }

    fn admin(&self) -> UnixStream {
        let stream = UnixStream::connect(self.dir.join("admin.sock")).expect("the admin socket");
        stream.set_read_timeout(Some(HANGS_AFTER)).expect("a timeout");
        stream
    }

    fn set_soft_limit(&self, files: usize) {
        let mut command = Command::new("prlimit");
        command.arg(format!("--pid={}", self.child.id())).arg(format!("--nofile={files}:"));
        assert_eq!(outcome(&mut command).code, 0);
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The response to a request, with its headers.
fn exchange(mut stream: impl Read + Write, request: &[u8]) -> String {
    // A server that refuses a request does not read all of it.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_many_clients_never_hang_a_command_a_scrape_or_a_guest() {
    let metrics = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a free port");
    let daemon = Daemon::start(&["--metrics-listen", &metrics.to_string()]);
    let mut guests = Vec::new();
    let refusal = loop {
        match tokio::time::timeout(HANGS_AFTER, connect(&daemon.dir, "vm1")).await.expect("a client hangs") {
            Ok(guest) => guests.push(guest),
            Err(error) => break error.to_string(),
        }
    };
    assert!(refusal.contains("limit on open files"), "{refusal}");
    assert!(guests.len() * 2 > FILES / 8 * 5 / 2, "the soft limit was not raised: {} clients", guests.len());

    let idle_admin: Vec<_> = (0..64).map(|_| daemon.admin()).collect();
    let idle_metrics: Vec<_> = (0..40).map(|_| TcpStream::connect(metrics).expect("the metrics port")).collect();
    let scrape = TcpStream::connect(metrics).expect("the metrics port");
    scrape.set_read_timeout(Some(HANGS_AFTER)).expect("a timeout");
    let response = exchange(scrape, b"GET /metrics HTTP/1.1\r\nhost: xsan\r\n\r\n");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    daemon.ok(&["volume", "create", "vm2", "--size", "1MiB"]);
    guests[0].write(0, &[7; 4096], 0).await.expect("a connected guest still writes");
    guests[0].flush().await.expect("a flush");

    let xml = daemon.run(&["virt", "xml", "vm2", "--virtio"]);
    assert!(xml.code != 0 && xml.stdout.is_empty() && xml.stderr.contains("no vhost-user socket"), "{xml:?}");
    drop((guests, idle_admin, idle_metrics));
    eventually("the volume has a vhost-user socket", || {
        let xml = daemon.run(&["virt", "xml", "vm2", "--virtio"]);
        if xml.code == 0 { Ok(()) } else { Err(xml.stderr) }
    });
    connect(&daemon.dir, "vm1").await.expect("new clients are served again");
}

#[test]
fn a_daemon_without_a_free_descriptor_refuses_commands_and_recovers() {
    let daemon = Daemon::start(&[]);
    // The spare descriptor is among the first that a daemon opens. Idle connections fill the gaps below the new limit.
    let open = std::fs::read_dir(format!("/proc/{}/fd", daemon.child.id())).expect("its files").count();
    daemon.set_soft_limit(open);
    let mut idle = Vec::new();
    eventually("a command is refused", || {
        idle.push(daemon.admin());
        let status = daemon.run(&["status"]);
        if status.code == 7 && status.stderr.contains("closed the connection") {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    });
    drop(idle);
    daemon.set_soft_limit(FILES);
    daemon.ok(&["status"]);
}

#[test]
fn requests_beyond_the_limits_of_the_admin_api_are_refused_with_the_reason() {
    let daemon = Daemon::start(&[]);
    let bytes = (2 << 20) + 1;
    let head = format!("POST /v1/volumes HTTP/1.1\r\nhost: xsan\r\ncontent-length: {bytes}\r\n\r\n");
    let response = exchange(daemon.admin(), &[head.into_bytes(), vec![b' '; bytes]].concat());
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("limit of 2 MiB"), "{response}");

    let waiting = (0..FILES / 16).map(|_| {
        let mut stream = daemon.admin();
        stream.write_all(b"GET /v1/events?after=1000000&wait=60 HTTP/1.1\r\nhost: xsan\r\n\r\n").expect("sent");
        stream
    });
    let _waiting: Vec<_> = waiting.collect();
    eventually("a further command is refused", || {
        let status = daemon.run(&["status"]);
        if status.stderr.contains("the daemon is busy") { Ok(()) } else { Err(format!("{status:?}")) }
    });
}

#[test]
fn printed_uris_commands_and_xml_work_with_any_path() {
    let daemon = Daemon::start(&[]);
    let volume = daemon.ok(&["--output", "json", "volume", "stat", "vm1"]).json();
    let uri = volume["uri"].as_str().expect("a URI");
    let size = outcome(Command::new("nbdinfo").args(["--size", uri]));
    assert_eq!(size.stdout.trim(), "1048576", "{uri}: {size:?}");
    let info = outcome(Command::new("qemu-img").args(["info", uri]));
    assert_eq!(info.code, 0, "{uri}: {info:?}");
    for command in [&["virt", "xml", "vm1"][..], &["virt", "xml", "vm1", "--virtio"]] {
        let xml = daemon.ok(command).stdout;
        assert!(xml.contains("/ö a#b&apos;&#9;%41/"), "{xml}");
    }

    let backups = daemon.dir.join("my backups");
    let create = ["backup", "create", "vm1", "--to", backups.to_str().expect("text")];
    let refused = daemon.run(&[&["--output", "json"], &create[..]].concat());
    let error: serde_json::Value = serde_json::from_str(&refused.stderr).expect("JSON");
    let advice = error["next_step"].as_str().and_then(|advice| advice.split_once("mkdir")).expect("advice").1;
    let made = outcome(Command::new("sh").current_dir(&daemon.dir).args(["-c", &format!("mkdir{advice}")]));
    assert!(backups.is_dir(), "{advice}: {made:?}");
    daemon.ok(&create);

    let endless = daemon.run(&[&create[..], &["--key-file", "/dev/zero"]].concat());
    assert!(endless.stderr.contains("larger than the limit of"), "{endless:?}");
}
