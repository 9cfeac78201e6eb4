//! The command line as scripts use it: documents, exit codes, refusals that say what to do.

use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::process::{Command, Stdio};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Cluster, Hosts, Outcome};

const INVALID: i32 = 2;
const NOT_FOUND: i32 = 4;
const EXISTS: i32 = 5;
const UNAVAILABLE: i32 = 7;

fn assert_fields(document: &Value, fields: &[&str]) {
    let object = document.as_object().unwrap_or_else(|| panic!("an object, not {document}"));
    for field in fields {
        assert!(object.contains_key(*field), "field {field} in {document}");
    }
}

/// A refusal has this code, tells why on stderr, prints nothing else and no backtrace.
fn assert_refused(outcome: &Outcome, code: i32, about: &str) {
    assert_eq!(outcome.code, code, "{about}: {outcome:?}");
    assert!(!outcome.stderr.trim().is_empty(), "{about}: why? {outcome:?}");
    assert!(outcome.stdout.is_empty(), "{about}: nothing but the error: {outcome:?}");
    assert!(!outcome.stderr.contains("panicked"), "{about}: {outcome:?}");
}

#[test]
fn documents_have_their_fields() {
    let cluster = Cluster::started();
    let volume = cluster.ok(&["volume", "create", "vm1", "--size", "1GiB"]);
    let fields = ["name", "id", "pool", "size", "ack", "state", "reason", "clients", "generation", "uri", "engine"];
    assert_fields(&volume, &fields);
    assert_eq!((&volume["name"], &volume["size"]), (&Value::from("vm1"), &Value::from(1 << 30)));
    assert_eq!(cluster.ok(&["volume", "stat", "vm1"])["id"], volume["id"]);
    let persisted = cluster.ok(&["volume", "create", "vm2", "--size", "1B", "--ack", "persisted"]);
    assert_eq!((&persisted["ack"], &persisted["size"]), (&Value::from("persisted"), &Value::from(4096)), "rounded up");
    let list = cluster.ok(&["volume", "list"]);
    let names: Vec<_> = list.as_array().expect("a list").iter().map(|volume| volume["name"].clone()).collect();
    assert_eq!(names, ["vm1", "vm2"]);

    let status = cluster.status();
    let fields =
        ["health", "reasons", "cluster", "single_host", "epoch", "version", "nbd", "nodes", "pools", "volumes"];
    assert_fields(&status, &fields);
    assert_fields(&status["counters"], &["device_read_bytes", "device_write_bytes", "corrupt_found"]);
    assert_eq!((&status["health"], &status["single_host"]), (&Value::from("ok"), &Value::from(true)));
    let nodes = cluster.ok(&["node", "list"]);
    assert_eq!(nodes.as_array().map(Vec::len), Some(6));
    assert_fields(&nodes[0], &["name", "state", "since_millis", "device", "capacity", "used", "shards", "failed"]);
    let pools = cluster.ok(&["pool", "list"]);
    assert_fields(&pools[0], &["name", "scheme", "placement_groups", "tolerates", "positions_down", "volumes"]);
    assert_eq!((&pools[0]["tolerates"], &pools[0]["volumes"]), (&Value::from(2), &Value::from(2)));

    let made = cluster.ok(&["pool", "create", "--ec", "2+1", "--failure-domain", "node"]);
    assert_eq!(made["name"], "ec-2-1");
    assert_eq!(cluster.ok(&["pool", "list"])[1]["failure_domain"], "node");
    let again = cluster.run(&["pool", "create", "--ec", "2+1"]);
    assert_refused(&again, EXISTS, "a second one of the same kind is asked for by name");
    cluster.ok(&["pool", "create", "fast", "--replicas", "3"]);
    let in_pool = cluster.ok(&["volume", "create", "vm3", "--size", "1GiB", "--pool", "fast"]);
    assert_eq!(in_pool["pool"], "fast");
    let refused = cluster.run(&["pool", "delete", "fast"]);
    assert_refused(&refused, INVALID, "a pool with volumes stays");
    assert!(refused.stderr.contains("vm3"), "which volumes: {refused:?}");
    cluster.ok(&["volume", "delete", "vm3", "--yes"]);
    let refused = cluster.run(&["pool", "delete", "fast"]);
    assert_refused(&refused, INVALID, "a pool with a volume in the trash stays");
    assert!(refused.stderr.contains("xsan volume delete vm3 --now"), "what to type: {refused:?}");
    cluster.ok(&["volume", "delete", "vm3", "--yes", "--now"]);
    cluster.ok(&["pool", "delete", "fast"]);
    cluster.ok(&["pool", "delete", "ec-2-1", "--yes"]);
}

#[test]
fn refusals_have_their_exit_codes() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    cluster.create_volume("vm2", "64MiB");
    let table: &[(&[&str], i32)] = &[
        (&["volume", "stat", "nope"], NOT_FOUND),
        (&["volume", "resize", "nope", "--size", "1GiB"], NOT_FOUND),
        (&["volume", "rename", "nope", "other"], NOT_FOUND),
        (&["volume", "delete", "nope", "--yes"], NOT_FOUND),
        (&["volume", "delete", "nope", "--yes", "--now"], NOT_FOUND),
        (&["volume", "restore", "nope"], NOT_FOUND),
        (&["volume", "create", "vm3", "--size", "1GiB", "--pool", "nope"], NOT_FOUND),
        (&["pool", "delete", "nope"], NOT_FOUND),
        (&["node", "stop", "n7"], NOT_FOUND),
        (&["node", "start", "n7"], NOT_FOUND),
        (&["volume", "create", "vm1", "--size", "1GiB"], EXISTS),
        (&["volume", "rename", "vm1", "vm2"], EXISTS),
        (&["pool", "create", "default", "--replicas", "2"], EXISTS),
        (&["node", "start", "n1"], INVALID),
        (&["volume", "create", "vm3", "--size", "many"], INVALID),
        (&["volume", "create", "vm3", "--size", "-1"], INVALID),
        (&["volume", "create", "vm3", "--size", "100"], INVALID),
        (&["volume", "create", "vm3", "--size", "0"], INVALID),
        (&["volume", "create", "vm3", "--size", "99999999999999TiB"], INVALID),
        (&["volume", "create", "vm3", "--size", "15EiB"], INVALID),
        (&["volume", "create", "vm3"], INVALID),
        (&["volume", "create", "vm3", "--size", "1GiB", "--ack", "never"], INVALID),
        (&["volume", "create", "", "--size", "1GiB"], INVALID),
        (&["volume", "create", "a/b", "--size", "1GiB"], INVALID),
        (&["volume", "create", "a b", "--size", "1GiB"], INVALID),
        (&["volume", "create", "ümlaut", "--size", "1GiB"], INVALID),
        (&["volume", "create", "..", "--size", "1GiB"], INVALID),
        (&["volume", "resize", "vm1", "--size", "1MiB"], INVALID),
        (&["volume", "resize", "vm1", "--size", "0", "--shrink"], INVALID),
        (&["pool", "create", "wide", "--ec", "8+3"], UNAVAILABLE),
        (&["pool", "create", "wide", "--ec", "0+2"], INVALID),
        (&["pool", "create", "wide", "--ec", "4"], INVALID),
        (&["pool", "create", "wide", "--replicas", "7"], UNAVAILABLE),
        (&["pool", "create", "wide"], INVALID),
        (&["pool", "create", "wide", "--ec", "2+1", "--failure-domain", "rack"], UNAVAILABLE),
        (&["pool", "create", "wide", "--ec", "2+1", "--failure-domain", "device"], INVALID),
        (&["volume", "delete", "vm1"], INVALID),
        (&["nonsense"], INVALID),
        (&["volume", "stat", "../../status"], INVALID),
        (&["volume", "delete", "a/b?c#d", "--yes"], INVALID),
    ];
    for (arguments, code) in table {
        let refused = cluster.run(arguments);
        assert_refused(&refused, *code, &format!("{arguments:?}"));
        let error: Value =
            serde_json::from_str(&refused.stderr).unwrap_or_else(|_| panic!("JSON as well: {refused:?}"));
        assert_fields(&error, &["kind", "message", "next_step"]);
    }
    let long = "x".repeat(1000);
    assert_refused(&cluster.run(&["volume", "create", &long, "--size", "1GiB"]), INVALID, "a long name");
    let names = cluster.ok(&["volume", "list"]);
    assert_eq!(names.as_array().map(Vec::len), Some(2), "nothing was changed: {names}");
    let refused = cluster.run(&["volume", "delete", "vm1"]);
    assert!(refused.stderr.contains("--yes"), "how to delete without a terminal: {refused:?}");

    cluster.ok(&["node", "stop", "n6"]);
    assert_refused(&cluster.run(&["node", "stop", "n6"]), INVALID, "stopped already");
}

#[test]
fn a_reader_that_has_read_enough_is_no_error() {
    let mut child = Command::new(program())
        .args(["completions", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut stdout = child.stdout.take().expect("piped");
    stdout.read_exact(&mut [0; 10]).expect("the beginning of a long script");
    drop(stdout);
    let outcome = child.wait_with_output().expect("it ends");
    assert!(outcome.status.success() && outcome.stderr.is_empty(), "{outcome:?}");
}

#[test]
fn an_unhealthy_cluster_has_its_exit_code_although_nobody_reads_the_result() {
    let mut cluster = Cluster::new(&["--nodes", "1", "--device-size", "1GiB"]);
    cluster.start();
    cluster.ok(&["job", "pause", "scrub"]);
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    assert_eq!(cluster.client().arg("health").stdout(writer).status().expect("it ends").code(), Some(3));
}

#[test]
fn nodes_that_are_processes_get_the_options_of_the_gateway() {
    let options = ["--processes", "--nodes", "1", "--device-size", "1GiB"];
    let asked = ["--socket-mode", "600", "--workers", "2", "--listen", "127.0.0.1:0", "--tcp-multi-conn"];
    let mut cluster = Cluster::new(&[&options[..], &asked].concat());
    cluster.start();
    let mode = std::fs::metadata(cluster.home().join("nbd.sock")).expect("a socket").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let settings = std::fs::read_to_string(cluster.home().join("xsan.toml")).expect("settings");
    for line in ["workers = 2", "nbd = \"127.0.0.1:0\"", "nbd_multi_conn = true"] {
        assert!(settings.contains(line), "{line} in {settings}");
    }
    let tls = ["--processes", "--listen", "127.0.0.1:0", "--tls-cert", "c.pem", "--tls-key", "k.pem"];
    let refused = outcome(Command::new(program()).args(["dev", "--dir"]).arg(cluster.dir()).args(tls));
    assert_refused(&refused, INVALID, "clear text where TLS was asked for");
    assert!(refused.stderr.contains("--tls-cert"), "{refused:?}");
}

#[test]
fn the_port_of_a_killed_node_is_kept_and_one_that_is_taken_ends_the_start() {
    let mut hosts = Hosts::started(1);
    let port: SocketAddr = hosts.setting(1, "listen").parse().expect("an address");
    hosts.kill(1);
    let bound = tokio::net::TcpSocket::new_v4().and_then(|socket| socket.bind(port));
    assert_eq!(bound.map_err(|error| error.kind()), Err(std::io::ErrorKind::AddrInUse));
    hosts.stop();
    let _taken = TcpListener::bind(port).expect("it may be named");
    let dir = hosts.dir(1).parent().expect("the cluster's").to_owned();
    let refused = outcome(Command::new(program()).args(["dev", "--processes", "--dir"]).arg(dir));
    assert!(refused.code == INVALID && refused.stderr.contains("n1 failed to start"), "{refused:?}");
}

#[test]
fn a_directory_belongs_to_one_process_and_keeps_its_nodes() {
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--nodes", "3"]);
    cluster.start();
    assert_eq!(cluster.status()["nodes"].as_array().map(Vec::len), Some(3));
    let second = outcome(&mut cluster.command());
    assert_refused(&second, UNAVAILABLE, "a second process on the directory");
    assert!(cluster.runs(), "the first one is not disturbed");
    assert_eq!(cluster.status()["health"], "ok");
    cluster.stop();

    let dir = cluster.dir();
    let dev = |options: &[&str]| outcome(Command::new(program()).args(["dev", "--dir"]).arg(&dir).args(options));
    let wrong = dev(&["--nodes", "6"]);
    assert_refused(&wrong, INVALID, "another number of nodes");
    assert!(wrong.stderr.contains("--nodes 3"), "it says how: {wrong:?}");
    for options in [&["--nodes", "0"][..], &["--nodes", "65"], &["--device-size", "x"], &["--listen", "nowhere"]] {
        let fresh = cluster.dir().with_extension("fresh");
        let refused = outcome(Command::new(program()).args(["dev", "--dir"]).arg(&fresh).args(options));
        assert_refused(&refused, INVALID, &format!("{options:?}"));
    }
    cluster.start();
    assert_eq!(cluster.status()["health"], "ok");
}

#[test]
fn a_device_size_that_is_refused_does_not_spoil_the_directory() {
    let mut cluster = Cluster::new(&["--device-size", "2GiB", "--nodes", "3"]);
    let too_small = ["dev", "--device-size", "1MiB", "--dir"];
    assert_refused(&outcome(Command::new(program()).args(too_small).arg(cluster.dir())), INVALID, "too small");
    cluster.start();
    assert_eq!(cluster.status()["nodes"].as_array().map(Vec::len), Some(3));
}

#[test]
fn without_a_server_the_answer_is_unavailable() {
    let mut cluster = Cluster::new(&["--device-size", "2GiB"]);
    assert_refused(&cluster.run(&["status"]), UNAVAILABLE, "never started");
    cluster.start();
    cluster.kill();
    let refused = cluster.run(&["status"]);
    assert_refused(&refused, UNAVAILABLE, "a socket that nobody serves");
    assert!(refused.stderr.contains("xsan dev"), "it says what to do: {refused:?}");
    cluster.start();
    let unnamed = outcome(Command::new(program()).args(["status"]).env_remove("XSAN_ADMIN"));
    assert_refused(&unnamed, INVALID, "no socket named");
    let by_environment =
        outcome(Command::new(program()).arg("status").env("XSAN_ADMIN", cluster.dir().join("admin.sock")));
    assert_eq!(by_environment.code, 0, "{by_environment:?}");
}

#[test]
fn who_follows_a_node_on_which_nothing_has_happened_yet_misses_nothing() {
    let socket = std::env::temp_dir().join(format!("xsan-events-{}.sock", std::process::id()));
    let listener = UnixListener::bind(&socket).expect("a socket");
    let mut follower = Command::new(program());
    follower.arg("--admin").arg(&socket).args(["events", "--follow"]).stderr(Stdio::null());
    let mut follower = follower.spawn().expect("the program starts");
    for _ in 0..2 {
        let (stream, _) = listener.accept().expect("a request");
        let mut request = String::new();
        BufReader::new(&stream).read_line(&mut request).expect("its first line");
        assert!(request.starts_with("GET /v1/events?after=0&"), "it has seen none: {request}");
        let answer = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n[]";
        (&stream).write_all(answer.as_bytes()).expect("answered");
    }
    follower.kill().and_then(|()| follower.wait()).expect("it ends");
    std::fs::remove_file(socket).expect("removed");
}
