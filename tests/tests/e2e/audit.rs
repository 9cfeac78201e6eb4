//! The audit log and the events outlive restarts, outages and hosts.

use serde_json::{Value, json};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{SystemTime, UNIX_EPOCH};
use xsan_tests::{Cluster, Hosts, eventually};

/// The result and the request of each entry.
fn requests(log: &Value) -> Vec<String> {
    let text = |entry: &Value| format!("{} {}", entry["result"], entry["request"]).replace('"', "");
    log.as_array().expect("entries").iter().map(text).collect()
}

#[test]
fn the_log_names_who_deleted_a_volume_after_that_host_is_lost_and_all_others_have_crashed() {
    let mut hosts = Hosts::started(3);
    let volume = hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    let token = hosts.ok(1, &["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let api_token = hosts.ok(1, &["api-token", "create", "deploy", "--role", "viewer"]);
    let api_token = api_token["token"].as_str().expect("a token").to_owned();
    // A script sends a token where a name belongs, and the error quotes it.
    let mut stream = UnixStream::connect(hosts.dir(1).join("admin.sock")).expect("the admin socket");
    write!(stream, "DELETE /v1/nodes/{api_token} HTTP/1.1\r\nhost: xsan\r\nconnection: close\r\n\r\n").expect("sent");
    assert!(std::io::read_to_string(stream).expect("a response").contains(&api_token));
    hosts.ok(1, &["volume", "delete", "vm1", "--yes"]);
    eventually("n2 sees the deletion", || match hosts.run(2, &["events"]).stdout {
        events if events.contains("volume_trashed") => Ok(()),
        events => Err(events),
    });

    // Without a quorum, and while n3 is offline.
    hosts.kill(3);
    hosts.kill(1);
    std::fs::remove_dir_all(hosts.dir(1).join("log")).expect("n1 loses its logs");
    assert_ne!(hosts.run(2, &["job", "pause", "scrub"]).code, 0);
    let alone = hosts.run(2, &["audit"]);
    assert!(alone.stderr.contains("entries may be missing"), "{alone:?}");
    let jobs = hosts.run(2, &["job", "list"]);
    assert!(jobs.code == 0 && jobs.stderr.contains("may be out of date"), "{jobs:?}");
    eventually("n2 stores the outage", || {
        let events = std::fs::read_to_string(hosts.dir(2).join("log/events-1.log")).expect("its events");
        if events.contains("quorum_lost") { Ok(()) } else { Err(events) }
    });
    hosts.kill(2);

    hosts.restart(2);
    hosts.restart(3);
    eventually("n3 has fetched what it missed", || match hosts.run(3, &["audit"]) {
        outcome if outcome.stdout.contains("/v1/jobs/scrub") => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    });
    let expected = hosts.ok(3, &["audit", "--since", "1h"]);
    assert_eq!(expected, alone.json());
    let all = requests(&expected);
    assert!(all.ends_with(&["ok DELETE /v1/volumes/vm1".into(), "failed PATCH /v1/jobs/scrub".into()]), "{all:?}");
    assert!(all.contains(&"failed DELETE /v1/nodes/(withheld)".into()), "{all:?}");
    let found = hosts.ok(3, &["audit", "--search", "vm1", "--result", "ok", "--limit", "1"]);
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(hosts.dir(3)).expect("its directory"));
    assert_eq!(requests(&found), ["ok DELETE /v1/volumes/vm1"]);
    assert!(found[0]["actor"] == format!("uid {uid}") && found[0]["node"] == "n1", "{found}");
    assert_eq!(found[0]["volume_id"], volume["id"]);
    assert_eq!(found[0]["role"], "admin");

    hosts.restart(1);
    eventually("n1 has the log again without being asked", || {
        let log = std::fs::read_to_string(hosts.dir(1).join("log/audit-1.log")).unwrap_or_default();
        if log.contains("DELETE /v1/volumes/vm1") { Ok(()) } else { Err(log) }
    });
    hosts.wait_until_whole(2);
    let events = hosts.run(2, &["events"]).stdout;
    for once in ["volume_made", "volume_trashed", "after an unclean shutdown"] {
        assert_eq!(events.matches(once).count(), 1, "{once}: {events}");
    }
    assert_eq!(hosts.ok(2, &["events", "--kind", "volume_trashed"])["subject"], "vm1");
    for (node, file) in
        (1..=3).flat_map(|node| ["log/audit-1.log", "log/events-1.log", "xsan.log"].map(|file| (node, file)))
    {
        let text = std::fs::read_to_string(hosts.dir(node).join(file)).expect("a log");
        assert!(
            [&token, &api_token].iter().all(|secret| !text.contains(&secret[secret.len() - 16..])),
            "n{node}: {file}"
        );
    }
}

#[test]
fn an_operator_that_has_used_its_share_of_the_log_is_refused_and_others_are_not() {
    let mut cluster = Cluster::new(&["--device-size", "2GiB"]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time").as_millis();
    let line = |number: u32| {
        let entry = format!(
            r#"{{"id":"{number:016x}00000000","at_millis":{now},"node":"","via":"http","actor":"token busy","role":"operator","request":"POST /v1/volumes","parameters":"","result":"ok"}}"#
        );
        format!("{} {entry}\n", xsan_types::crc32c(entry.as_bytes()))
    };
    std::fs::create_dir_all(cluster.dir().join("log")).expect("created");
    std::fs::write(cluster.dir().join("log/audit-1.log"), (1..15_000).map(line).collect::<String>()).expect("written");
    cluster.start();
    let address = || {
        let link = |line: &str| Some(line.trim().strip_prefix("console ")?.split('/').nth(2)?.to_owned());
        cluster.log().lines().find_map(link)
    };
    eventually("the address is printed", || address().map(drop).ok_or_else(|| cluster.log()));
    let [busy, other] = ["busy", "other"].map(|name| {
        cluster.ok(&["api-token", "create", name, "--role", "operator"])["token"].as_str().expect("a token").to_owned()
    });
    let create = |name: &str| ("", json!({ "name": name, "size": 4096 }));
    for (token, (path, body), status) in [
        (&busy, create("a"), "200"),
        (&busy, create("b"), "403"),
        (&busy, ("/a/release", json!({})), "200"),
        (&other, create("b"), "200"),
    ] {
        let body = body.to_string();
        let headers = format!("authorization: Bearer {token}\r\ncontent-type: application/json");
        let request =
            format!("POST /v1/volumes{path} HTTP/1.0\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let mut stream = TcpStream::connect(address().expect("printed")).expect("the API");
        stream.write_all(request.as_bytes()).expect("sent");
        let response = std::io::read_to_string(stream).expect("a response");
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
        assert_eq!(response.contains("its share of the audit log"), status == "403", "{response}");
    }
}
