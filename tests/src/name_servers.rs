//! A private network whose names resolve slowly, because only its third name server responds.

use crate::cluster::outcome;
use crate::tools::{skipped, succeed};
use std::net::UdpSocket;
use std::process::Command;

const INSIDE: &str = "XSAN_TEST_SLOW_NAMES";
const HEADER_BYTES: usize = 12;

/// Runs the calling test again in namespaces of its own, and there calls `test`. Every name has the address 127.0.0.1.
///
/// # Panics
/// The test fails.
pub fn with_slow_names(test: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_none() {
        return rerun();
    }
    succeed("ip", &["link", "set", "lo", "up"]);
    let servers = ["127.0.0.11", "127.0.0.12", "127.0.0.13"];
    // The timeouts add up to a little more than 10 s.
    let settings = servers.map(|server| format!("nameserver {server}\n")).concat() + "options timeout:7\n";
    let dir = tempfile::tempdir().expect("a directory");
    for (name, text) in [("resolv.conf", settings.as_str()), ("nsswitch.conf", "hosts: files dns\n")] {
        let path = dir.path().join(name).display().to_string();
        std::fs::write(&path, text).expect("written");
        succeed("mount", &["--bind", &path, &format!("/etc/{name}")]);
    }
    let [_first, _second, third] = servers.map(|server| UdpSocket::bind((server, 53)).expect("a socket"));
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = third.recv_from(&mut query) {
            drop(third.send_to(&answer(&query[..length]), client));
        }
    });
    test();
}

fn rerun() {
    if outcome(Command::new("unshare").args(["--mount", "--net", "true"])).code != 0 {
        return skipped("this process may not create namespaces");
    }
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net"]).arg(std::env::current_exe().expect("this program"));
    command.args(["--exact", std::thread::current().name().expect("the name of the test")]);
    let output = command.env(INSIDE, "1").output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

/// RFC 1035, section 4.1. The query ends with the type and the class of its only question.
fn answer(query: &[u8]) -> Vec<u8> {
    let is_ipv4 = query.ends_with(&[0, 1, 0, 1]);
    let header = [0x81, 0x80, 0, 1, 0, u8::from(is_ipv4), 0, 0, 0, 0];
    let record: &[u8] = if is_ipv4 { &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1] } else { &[] };
    [&query[..2], &header, &query[HEADER_BYTES..], record].concat()
}
