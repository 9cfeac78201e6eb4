//! A node that health approves for a restart does restart.

use crate::encryption::add_setting;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use xsan_api::client::Client;
use xsan_env::OsRuntime;
use xsan_tests::{Hosts, eventually};

/// Waits until n1 reports a problem of n2 with this code and these words.
fn assert_reported(hosts: &Hosts, code: &str, words: &str) {
    eventually(words, || {
        let problems = hosts.status(1)["problems"].clone();
        let is_wanted =
            |it: &serde_json::Value| it["code"] == code && it["subject"] == "n2" && it.to_string().contains(words);
        if problems.as_array().is_some_and(|all| all.iter().any(is_wanted)) {
            Ok(())
        } else {
            Err(problems.to_string())
        }
    });
}

/// Writes `https.pem` and `https.key`, valid between two numbers of days from now. Returns the certificate.
fn issue(dir: &Path, from: i32, until: i32) -> String {
    let now = date_time_ymd(1970, 1, 1) + SystemTime::now().duration_since(UNIX_EPOCH).expect("a time");
    let day = Duration::from_secs(86_400);
    let date = |days: i32| if days < 0 { now - day * days.unsigned_abs() } else { now + day * days.unsigned_abs() };
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
    (params.not_before, params.not_after) = (date(from), date(until));
    let key = KeyPair::generate().expect("a key");
    let certificate = params.self_signed(&key).expect("signed").pem();
    std::fs::write(dir.join("https.pem"), &certificate).expect("written");
    std::fs::write(dir.join("https.key"), key.serialize_pem()).expect("written");
    certificate
}

#[tokio::test(flavor = "multi_thread")]
async fn health_predicts_a_failed_start_and_a_bad_certificate_stops_only_https() {
    let mut hosts = Hosts::started(3);
    let dir = hosts.dir(2);
    let (file, taken) = (dir.join("xsan.toml"), hosts.setting(1, "listen"));
    let settings = std::fs::read_to_string(&file).expect("settings");
    let edits = [
        ("wrokers = 2".to_owned(), "wrokers"),
        ("rack = 'r1'".to_owned(), "`rack` cannot be changed"),
        ("socket_group = 'no-such-group'".to_owned(), "socket_group"),
        ("block_cache = '1000TiB'".to_owned(), "block_cache"),
        (format!("metrics_listen = '{taken}'"), "in use"),
        ("devices = ['/dev/null']".to_owned(), "device.img"),
    ];
    for (line, words) in edits {
        std::fs::write(&file, format!("{line}\n{settings}")).expect("written");
        assert_reported(&hosts, "RESTART_BLOCKED", words);
    }
    std::fs::write(&file, settings).expect("written");
    std::fs::remove_file(dir.join("identity.json")).expect("removed");
    assert_reported(&hosts, "RESTART_BLOCKED", "xsan certificate rotate n2");
    let refused = hosts.run(1, &["node", "maintenance", "n2", "--for", "10m"]);
    assert!(refused.code == 3 && refused.stdout.contains("identity.json"), "{refused:?}");
    hosts.ok(1, &["node", "maintenance", "n2", "--end"]);
    hosts.ok(1, &["certificate", "rotate", "n2"]);

    // A bound socket keeps the port free for the daemon.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).and_then(|()| socket.bind(([127, 0, 0, 1], 0).into())).expect("a port");
    let address = socket.local_addr().expect("an address");
    let [chain, key] = ["https.pem", "https.key"].map(|name| dir.join(name));
    add_setting(&dir, &format!("admin_listen = '{address}'\nadmin_certificate = {chain:?}\nadmin_key = {key:?}"));
    let periods = [
        (-9, -1, "CERTIFICATE_INVALID", "expired at"),
        (1, 99, "CERTIFICATE_INVALID", "not valid before"),
        (-81, 9, "CERTIFICATE_EXPIRING", "expires at"),
    ];
    for (from, until, code, words) in periods {
        issue(&dir, from, until);
        assert_reported(&hosts, code, words);
    }
    std::fs::write(&key, KeyPair::generate().expect("a key").serialize_pem()).expect("written");
    assert_reported(&hosts, "CERTIFICATE_INVALID", "are not a certificate and its key");
    eventually("maintenance warns of the certificate", || {
        let outcome = hosts.run(1, &["node", "maintenance", "n2", "--for", "10m"]);
        if outcome.stderr.contains("HTTPS is down or will be") { Ok(()) } else { Err(format!("{outcome:?}")) }
    });
    hosts.ok(1, &["node", "maintenance", "n2", "--end"]);
    hosts.kill(2);
    hosts.restart(2);
    assert_reported(&hosts, "CERTIFICATE_INVALID", "are not a certificate and its key");

    let certificate = issue(&dir, -1, 99);
    hosts.wait_until_whole(1);
    let token = hosts.ok(2, &["api-token", "create", "a", "--role", "viewer"]);
    let client = Client::https(OsRuntime::current(), &format!("https://{address}"), &certificate).expect("a client");
    let client = client.with_token(token["token"].as_str().expect("a token"));
    let served = async {
        while client.status().await.is_err() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    xsan_tests::within("HTTPS works without another restart", served).await;
}
