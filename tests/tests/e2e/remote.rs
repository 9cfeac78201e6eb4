//! Administration over HTTPS.

use std::io::Write;
use std::net::TcpStream;
use std::process::Command;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::{Hosts, eventually, tools};

/// Restarts n2 with HTTPS, and returns its address.
pub fn enable_https(hosts: &mut Hosts) -> String {
    let address = "127.0.0.1:0".parse().expect("an address");
    // A bound socket keeps the port free for the daemon.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).and_then(|()| socket.bind(address)).expect("a port");
    let address = socket.local_addr().expect("an address").to_string();
    hosts.kill(2);
    let mut settings = std::fs::File::options().append(true).open(hosts.dir(2).join("xsan.toml")).expect("opened");
    writeln!(settings, "admin_listen = \"{address}\"").expect("written");
    hosts.restart(2);
    eventually("n2 listens", || TcpStream::connect(&address).map(drop).map_err(|error| error.to_string()));
    hosts.wait_until_whole(2);
    address
}

#[test]
fn a_remote_command_line_has_the_rights_of_its_token() {
    let mut hosts = Hosts::started(3);
    let address = enable_https(&mut hosts);
    let ca = hosts.dir(2).join("ca.pem");
    std::fs::write(&ca, hosts.ok(1, &["api-token", "ca"])["certificate"].as_str().expect("PEM")).expect("written");
    let [viewer, operator, admin] = ["viewer", "operator", "admin"].map(|role| {
        hosts.ok(2, &["api-token", "create", role, "--role", role])["token"].as_str().expect("a token").to_owned()
    });
    let remote = |token: &str, words: &str, code| {
        let mut command = Command::new(program());
        command.env("XSAN_ADMIN_TOKEN", token).env("XSAN_ADMIN_CA", &ca).args(["--output", "json"]);
        let outcome = outcome(command.args(["--admin", &format!("https://{address}")]).args(words.split(' ')));
        assert_eq!(outcome.code, code, "{words}: {outcome:?}");
        outcome
    };

    assert_eq!(remote(&viewer, "api-token whoami", 0).json()["role"], "viewer");
    remote("wrong", "status", 11);
    remote(&viewer, "volume create vm1 --size 16MiB", 12);
    let volume = remote(&operator, "volume create vm1 --size 16MiB", 0).json();
    remote(&operator, "cluster token", 12);
    assert!(remote(&admin, "volume export vm1 image.raw", 2).stderr.contains("does not work over HTTPS"));

    // More stalled handshakes than the listener accepts affect neither a guest nor the admin socket.
    let stall = |_| TcpStream::connect(&address).and_then(|mut stream| stream.write_all(b"\x16\x03").map(|()| stream));
    let stalled: Vec<_> = (0..400).map(stall).collect();
    if tools::installed(&["qemu-io"]) {
        let uri = volume["uri"].as_str().expect("a URI");
        tools::succeed("qemu-io", &["-f", "raw", "-c", "write -P 7 0 1M", "-c", "read -P 7 0 1M", uri]);
    }
    assert_eq!(hosts.state(2, 1), "up");
    drop(stalled);
    hosts.wait_until_whole(2);

    // A revocation through another host stops the very next change.
    hosts.ok(3, &["api-token", "revoke", &operator]);
    remote(&operator, "snapshot create vm1", 11);

    hosts.kill(1);
    hosts.kill(3);
    assert!(remote(&viewer, "health", 3).json().to_string().contains("METADATA_SILENT"));
    assert!(remote(&admin, "api-token list", 7).stderr.contains("no quorum"));
}

#[test]
fn the_exported_ca_covers_the_names_of_every_host_and_no_others() {
    if !tools::installed(&["curl", "openssl"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    crate::encryption::add_setting(&hosts.dir(2), "admin_names = ['h2.example.org']");
    let address = enable_https(&mut hosts);
    let (ca, port) = (hosts.dir(2).join("ca.pem"), address.rsplit_once(':').expect("a port").1);
    for (options, is_limited) in [(&[][..], true), (&["--any-name"], false)] {
        let exported = hosts.ok(1, &[&["api-token", "ca"], options].concat());
        std::fs::write(&ca, exported["certificate"].as_str().expect("PEM")).expect("written");
        for name in ["127.0.0.1", "localhost", "h2.example.org"] {
            let (url, route) = (format!("https://{name}:{port}/v1/whoami"), format!("::{address}"));
            let mut curl = Command::new("curl");
            let asked =
                outcome(curl.args(["-sS", "--noproxy", "*", "--connect-to", &route, &url, "--cacert"]).arg(&ca));
            assert_eq!(asked.code, 0, "{asked:?}");
        }
        let text = outcome(Command::new("openssl").args(["x509", "-noout", "-text", "-in"]).arg(&ca)).stdout;
        assert_eq!(text.contains("Name Constraints: critical"), is_limited, "{text}");
    }
}
