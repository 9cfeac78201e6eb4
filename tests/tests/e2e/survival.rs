//! Every command gives the same answer about what survives, and its advice works (docs/design/management.md#survival).

use serde_json::{Value, json};
use std::io::{Read, Write};
use std::time::Duration;
use xsan_tests::damage::Damage;
use xsan_tests::tools::skipped;
use xsan_tests::{Guest, Hosts, Random, eventually, within};

const MIB: u64 = 1 << 20;
const DEVICE_BYTES: u64 = 256 * MIB;

fn cluster(nodes: usize) -> Hosts {
    let hosts = Hosts::with_devices_of(nodes, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "1GiB"]);
    hosts
}

fn content(mib: u64) -> Vec<u8> {
    vec![(mib % 255) as u8 + 1; MIB as usize]
}

async fn write(hosts: &Hosts, mibs: std::ops::Range<u64>) {
    let mut guest = hosts.connect(1, "vm1").await.expect("the volume is served");
    for mib in mibs {
        guest.write(mib * MIB, &content(mib), 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
}

async fn compare(mut guest: Guest, mibs: u64) {
    for mib in 0..mibs {
        assert!(guest.read(mib * MIB, MIB).await.expect("a read") == content(mib), "MiB {mib} is wrong");
    }
}

/// Waits until health lists a problem with this code for which `test` holds.
fn problem(hosts: &Hosts, code: &str, test: impl Fn(&str, &str) -> bool) -> Value {
    let mut found = Value::Null;
    eventually(code, || {
        let health = hosts.run(1, &["health"]);
        let problems: Vec<Value> = serde_json::from_str(&health.stdout).map_err(|_| health.stderr.clone())?;
        let text = |problem: &Value, field: &str| problem[field].as_str().unwrap_or_default().to_owned();
        let matches = |it: &Value| it["code"] == code && test(&text(it, "message"), &text(it, "advice"));
        found = problems.into_iter().find(matches).ok_or(health.stdout)?;
        Ok(())
    });
    found
}

/// The arguments of the command in a problem's advice that begins with `begin`, with its placeholders filled in.
fn advised(problem: &Value, begin: &str, values: &[(&str, &str)]) -> Vec<String> {
    let advice = problem["advice"].as_str().expect("advice");
    let command = advice.split('`').find(|part| part.starts_with(begin));
    let words = command.unwrap_or_else(|| panic!("no `{begin}` in {advice}")).split(' ').skip(1);
    words
        .map(|word| values.iter().find(|(name, _)| *name == word).map_or(word, |(_, value)| value).to_owned())
        .collect()
}

fn words(arguments: &[String]) -> Vec<&str> {
    arguments.iter().map(String::as_str).collect()
}

fn blank_disk(hosts: &Hosts, node: usize, bytes: u64) -> String {
    let path = hosts.dir(node).with_extension("blank");
    std::fs::File::create(&path).and_then(|file| file.set_len(bytes)).expect("a blank file");
    path.to_string_lossy().into_owned()
}

/// Gives a device up through the API, which bypasses the checks of the command line.
fn give_up_by_api(hosts: &Hosts, device: &str) -> String {
    let mut socket = std::os::unix::net::UnixStream::connect(hosts.dir(1).join("admin.sock")).expect("the socket");
    let body = r#"{"lost":true}"#;
    let head =
        format!("Host: x\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    write!(socket, "DELETE /v1/devices/{device} HTTP/1.1\r\n{head}\r\n\r\n{body}").expect("a request");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("an answer");
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_that_needs_a_stopped_host_is_an_error_and_its_disk_is_not_given_up_without_consent() {
    // So much that two devices have no space to keep all of it twice.
    const BEFORE: u64 = 128;
    const WRITTEN: u64 = 152;
    let mut hosts = Hosts::with_devices_of(3, "128MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "256MiB"]);
    write(&hosts, 0..BEFORE).await;
    hosts.kill(3);
    write(&hosts, BEFORE..WRITTEN).await;
    within("new data goes without stand-ins", async {
        while !hosts.run(1, &["health"]).stdout.contains("WRITES_UNPROTECTED") {
            write(&hosts, WRITTEN - 8..WRITTEN).await;
        }
    })
    .await;
    // Handing it over seals everything.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.ok(1, &["volume", "attach", "vm1"]);
    hosts.kill(2);
    hosts.restart(3);

    let error = problem(&hosts, "VOLUME_UNAVAILABLE", |message, _| message.contains("volume vm1 needs n2:"));
    assert_eq!(error["severity"], "error");
    problem(&hosts, "NODE_DOWN", |message, advice| {
        message.contains("it is needed by volume vm1") && advice.contains("would lose data of volume vm1")
    });
    let status = hosts.run(1, &["status"]);
    assert!(status.code == 3 && !status.stdout.contains("no action is needed; until repair finishes"), "{status:?}");
    let status = status.json();
    assert_eq!((&status["health"], &status["pools"][0]["state"]), (&json!("stalled"), &json!("waits for n2")));
    assert_eq!(
        (&status["volumes"][0]["redundancy"], &status["volumes"][0]["lacks"]),
        (&json!("waiting"), &json!(["n2"]))
    );
    let outlook = hosts.run(1, &["what-if", "--lose", "n2"]);
    let expected = json!([{ "name": "vm1", "fate": "waits", "waits_for": ["n2"] }]);
    assert_eq!((outlook.code, &outlook.json()["volumes"]), (3, &expected));

    let aside = hosts.dir(2).join("aside");
    std::fs::rename(hosts.dir(2).join("device.img"), &aside).expect("put aside");
    hosts.restart(2);
    let missing = problem(&hosts, "DEVICE_MISSING", |_, advice| advice.contains("would lose data of volume vm1"));
    let (device, blank) = (status["nodes"][1]["device"].as_str().expect("an id"), blank_disk(&hosts, 2, DEVICE_BYTES));
    let refused = hosts.run(2, &["device", "replace", device, &blank, "--yes"]);
    assert!(
        refused.code == 2 && refused.stderr.contains("vm1") && refused.stderr.contains("--accept-data-loss"),
        "{refused:?}"
    );
    // With space for a rebuild, only the loss stands in the way.
    hosts.ok(1, &["job", "pause", "moves"]);
    hosts.ok(2, &["device", "add", &blank]);
    let answer = give_up_by_api(&hosts, device);
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("lose data of volume vm1"), "{answer}");

    hosts.ok(2, &words(&advised(&missing, "xsan device add", &[("PATH", &aside.to_string_lossy())])));
    compare(hosts.connect(1, "vm1").await.expect("served"), WRITTEN).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_for_a_lost_host_works_as_printed() {
    let mut hosts = cluster(3);
    write(&hosts, 0..8).await;
    let listen = hosts.setting(3, "listen");
    hosts.kill(3);
    std::fs::remove_dir_all(hosts.dir(3)).expect("lost");
    let down = problem(&hosts, "NODE_DOWN", |_, advice| advice.contains("or blank disks"));
    assert!(!down["message"].to_string().contains("nothing heard"), "only one duration: {down}");
    assert!(!down["advice"].to_string().contains("drain"), "2+1 does not fit on two hosts: {down}");
    let token = hosts.ok(1, &words(&advised(&down, "xsan cluster token", &[])))["token"].clone();
    let (blank, dir) = (blank_disk(&hosts, 3, DEVICE_BYTES), hosts.dir(3).to_string_lossy().into_owned());
    let join = advised(&down, "xsan node join", &[("TOKEN", token.as_str().expect("a token")), ("PATH", &blank)]);
    // What a host of its own would have by default.
    let place = ["--dir", &dir, "--listen", &listen, "--address", &listen, "--no-start"];
    hosts.ok(1, &[&words(&join)[..], &place].concat());
    hosts.restart(3);
    hosts.wait_until_whole(1);
    hosts.kill(2);
    compare(hosts.connect(1, "vm1").await.expect("served"), 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_read_cannot_repair_is_reported_and_the_offline_host_is_not_discarded() {
    let mut hosts = Hosts::with_devices_of(3, "128MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "16MiB"]);
    write(&hosts, 0..16).await;
    // The handover seals everything and empties the cache.
    hosts.ok(2, &["volume", "attach", "vm1"]);
    hosts.wait_until_whole(1);
    let listen = hosts.setting(3, "listen");
    // Only the read may find the damage.
    hosts.ok(1, &["job", "pause", "scrub"]);
    hosts.kill(3);
    problem(&hosts, "NODE_DOWN", |_, advice| advice.contains("or blank disks"));
    let area = 128 * MIB - hosts.ok(1, &["node", "show", "n1"])["capacity"].as_u64().expect("a number");
    Damage::flip(&hosts.dir(1).join("device.img"), area..u64::MAX, 600, &mut Random::of_test());
    let reader = tokio::spawn(compare(hosts.connect(2, "vm1").await.expect("served"), 16));
    problem(&hosts, "DATA_DAMAGED", |message, _| message.contains("of n1"));
    reader.abort();

    problem(&hosts, "NODE_DOWN", |message, advice| {
        message.contains("needed by volume vm1") && advice.contains("Do not use blank disks")
    });
    assert_eq!(hosts.run(1, &["what-if", "--lose", "n3"]).code, 3);
    let (token, peer) = (hosts.ok(1, &["cluster", "token"])["token"].clone(), hosts.setting(1, "listen"));
    let (blank, dir) = (blank_disk(&hosts, 3, DEVICE_BYTES), hosts.dir(3).with_extension("new"));
    let host = hosts.ok(1, &["node", "show", "n3"])["host"].clone();
    let join = ["node", "join", token.as_str().expect("a token"), "--peer", &peer, "--replace", "--name", "n3"];
    let place = ["--dir", &dir.to_string_lossy(), "--listen", &listen, "--address", &listen, "--no-start"];
    let disk = ["--host", host.as_str().expect("a name"), "--device", &blank];
    let refused = hosts.run(1, &[&join[..], &place, &disk].concat());
    assert!(refused.code == 2 && refused.stderr.contains("shards on n1 are damaged"), "{refused:?}");
    hosts.restart(3);
    compare(hosts.connect(2, "vm1").await.expect("served"), 16).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hosts_are_warned_that_either_one_stops_the_guests() {
    let mut hosts = cluster(2);
    let made = hosts.ok(1, &["pool", "create", "--replicas", "2"]);
    assert!(made["warnings"].to_string().contains("stops until you run `xsan cluster recover`"), "{made}");
    write(&hosts, 0..4).await;
    hosts.wait_until_whole(1);
    let health = hosts.ok(1, &["health"]);
    assert_eq!((&health[0]["code"], &health[0]["subject"]), (&json!("SINGLE_VOTER"), &json!("n1")));
    assert_eq!(hosts.ok(1, &["pool", "stat", "default"])["quorum_survives"], 0);
    for (node, quorum) in [("n1", false), ("n2", true)] {
        let outlook = hosts.run(1, &["what-if", "--lose", node]);
        assert_eq!((outlook.code, &outlook.json()["quorum"]), (3, &json!(quorum)), "{outlook:?}");
    }
    hosts.kill(2);
    problem(&hosts, "VOLUME_UNAVAILABLE", |message, _| message.contains("vm1") && message.contains("n2"));
    hosts.restart(2);
    compare(hosts.connect(1, "vm1").await.expect("served"), 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_a_guest_that_connects_waits() {
    let mut hosts = cluster(3);
    write(&hosts, 0..4).await;
    hosts.kill_all();
    hosts.restart(1);
    problem(&hosts, "METADATA_SILENT", |_, advice| advice.contains("`xsan cluster recover --dry-run`"));
    problem(&hosts, "NODE_SILENT", |message, _| message.contains("when the metadata last had quorum"));
    let dir = hosts.dir(1);
    let mut guest = std::pin::pin!(xsan_tests::cluster::connect(&dir, "vm1"));
    // Longer than one attempt to reach the metadata.
    let early = tokio::time::timeout(Duration::from_secs(7), &mut guest).await.map(|answer| answer.map(drop));
    assert!(early.is_err(), "the guest was answered: {early:?}");
    hosts.restart(2);
    hosts.restart(3);
    compare(within("the guest is served", guest).await.expect("served"), 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_volume_has_redundancy_unless_its_pool_is_named_and_unusable_capacity_is_reported() {
    let hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["pool", "create", "single", "--replicas", "1"]);
    hosts.ok(1, &["pool", "delete", "default"]);
    assert_eq!(hosts.run(1, &["volume", "create", "old", "--size", "1MiB"]).code, 2, "it is no default");
    hosts.ok(1, &["volume", "create", "old", "--size", "1MiB", "--pool", "single"]);
    hosts.ok(1, &["pool", "create", "safe", "--ec", "2+1"]);
    assert_eq!(hosts.ok(1, &["volume", "create", "vm1", "--size", "8MiB"])["pool"], "safe");
    write(&hosts, 0..4).await;
    hosts.ok(3, &["device", "add", &blank_disk(&hosts, 3, 4 * DEVICE_BYTES)]);
    let made = hosts.ok(1, &["pool", "create", "uneven", "--ec", "2+1"]);
    assert!(made["warnings"].to_string().contains("pool uneven cannot use"), "{made}");
    let unusable = hosts.ok(1, &["pool", "stat", "uneven"])["unusable_bytes"].as_u64().expect("known");
    assert!(unusable.abs_diff(4 * DEVICE_BYTES) < DEVICE_BYTES, "{unusable}");
    compare(hosts.connect(1, "vm1").await.expect("served"), 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_restarted_cleanly_is_not_said_to_flap() {
    let mut hosts = cluster(3);
    write(&hosts, 0..4).await;
    let wait_for = |hosts: &Hosts, wanted: &str| {
        eventually(wanted, || Some(hosts.state(1, 3)).filter(|state| state != wanted).map_or(Ok(()), Err));
    };
    for _ in 0..3 {
        hosts.signal(3, "TERM");
        hosts.reap(3);
        problem(&hosts, "NODE_DOWN", |message, _| message.contains("n3") && !message.contains("flapping"));
        hosts.restart(3);
        wait_for(&hosts, "up");
    }
    compare(hosts.connect(1, "vm1").await.expect("served"), 4).await;
}

mod soak {
    use super::*;

    /// Short check: `a_broken_link_makes_the_third_host_indispensable` in `daemon/control`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_host_between_the_ends_of_a_broken_link_may_not_be_stopped() {
        let mut hosts = match Hosts::in_network(3, "2+1") {
            Ok(hosts) => hosts,
            Err(reason) => return skipped(&format!("no network namespaces here: {reason}")),
        };
        hosts.ok(1, &["volume", "create", "vm1", "--size", "8MiB"]);
        write(&hosts, 0..4).await;
        let outlook = |at| hosts.run(at, &["what-if", "--lose", "n1"]);
        eventually("n1 can be spared", || {
            Some(outlook(1)).filter(|it| it.code != 0).map_or(Ok(()), |it| Err(it.stdout))
        });
        hosts.network().cut(2, 3);
        problem(&hosts, "LINK_BROKEN", |_, _| true);
        for at in 1..=3 {
            eventually("every host knows that n1 is needed", || match outlook(at) {
                it if it.code == 3 && it.json()["quorum"] == false && it.json()["volumes"][0]["fate"] == "waits" => {
                    Ok(())
                }
                it => Err(it.stdout + &it.stderr),
            });
        }
        let refused = hosts.run(1, &["node", "maintenance", "n1", "--for", "5m"]);
        assert_eq!((refused.code, &refused.json()["may_stop"]), (3, &json!(false)), "{refused:?}");
        hosts.network().heal();
        eventually("n1 may be stopped", || match hosts.run(1, &["node", "maintenance", "n1", "--for", "5m"]) {
            it if it.code == 0 && it.json()["may_stop"] == true => Ok(()),
            it => Err(it.stdout + &it.stderr),
        });
        hosts.kill(1);
        compare(hosts.connect(2, "vm1").await.expect("served"), 4).await;
    }
}
