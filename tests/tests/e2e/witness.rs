//! Two hosts and a witness (docs/design/hosts.md#the-witness), in network namespaces.

use serde_json::Value;
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::load::{Shared, read_all_back, write_some};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Ledger, Outcome, Random, eventually, rounds};

const MIB: u64 = 1 << 20;
const WITNESS: usize = 3;
/// A machine that is no node.
const SPARE: usize = 4;

fn cluster() -> Option<Hosts> {
    let host = &["--device-size", "384MiB"][..];
    let hosts = Hosts::in_network_of(&[host, host, &["--witness", "--device-size", "144MiB"]], 1);
    hosts.map_err(|reason| skipped(&format!("no network namespaces here: {reason}"))).ok()
}

fn run(hosts: &Hosts, node: usize, command: &str) -> Outcome {
    hosts.run(node, &command.split(' ').collect::<Vec<_>>())
}

fn ok(hosts: &Hosts, node: usize, command: &str) -> Value {
    hosts.ok(node, &command.split(' ').collect::<Vec<_>>())
}

fn volume(hosts: &Hosts, name: &str, mib: u64) -> Shared {
    ok(hosts, 1, &format!("volume create {name} --size {mib}MiB --pool p"));
    Arc::new(Mutex::new(Ledger::new(mib * MIB)))
}

fn wait_until_idle(hosts: &Hosts) {
    hosts.wait_until_whole(1);
    eventually("the witness only votes", || match ok(hosts, 1, "node show n3") {
        node if node["shards"] == 0 && node["members"] == 0 && node["metadata"] == "voter" => Ok(()),
        node => Err(node.to_string()),
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stretched_cluster_keeps_every_write_when_a_room_is_lost() {
    let host = |zone| ["--device-size", "384MiB", "--zone", zone];
    let witness = ["--witness", "--device-size", "144MiB", "--zone", "c"];
    let hosts = Hosts::in_network_of(&[&host("a"), &host("b"), &witness, &host("a"), &host("b"), &host("a")], 0);
    let Ok(mut hosts) = hosts.map_err(|reason| skipped(&format!("no network namespaces here: {reason}"))) else {
        return;
    };
    for (replicas, text) in [(3, "--replicas 2 --failure-domain zone"), (6, "each zone has one for each of its copies")]
    {
        let refused = run(&hosts, 1, &format!("pool create --replicas {replicas} --failure-domain zone")).stderr;
        assert!(refused.contains(text) && !refused.contains("--ec"), "{refused}");
    }
    let (mut random, mut volumes) = (Random::of_test(), Vec::new());
    for (name, replicas) in [("one", 2), ("two", 4)] {
        ok(&hosts, 1, &format!("pool create {name} --replicas {replicas} --failure-domain zone"));
        ok(&hosts, 1, &format!("volume create {name} --size 8MiB --pool {name}"));
        let ledger = Arc::new(Mutex::new(Ledger::new(8 * MIB)));
        write_some(hosts.dir(1), name, &ledger, &mut random, 2, 2 * MIB).await;
        volumes.push((name, ledger));
    }
    hosts.wait_until_whole(1);
    let pool = ok(&hosts, 1, "pool stat two");
    assert_eq!(pool["zones"], serde_json::json!(["a", "b"]));
    assert_eq!(pool["rebuild_covers"], "device", "b has no spare host: {pool}");
    for space in ["--lose n1 --lose n4 --lose n6", "--lose n2 --lose n5"] {
        eventually("a room can be lost", || {
            Some(run(&hosts, 1, &format!("what-if {space}")))
                .filter(|it| it.code != 0)
                .map_or(Ok(()), |it| Err(it.stdout))
        });
    }
    let outlook = run(&hosts, 1, "what-if --lose n1 --lose n4 --lose n6 --lose n5").stdout;
    assert!(outlook.contains("pool one: some data") && !outlook.contains("pool two: some data"), "{outlook}");
    [1, 4, 6].into_iter().for_each(|node| hosts.kill(node));
    for (name, ledger) in &volumes {
        write_some(hosts.dir(2), name, ledger, &mut random, 2, 2 * MIB).await;
        read_all_back(&mut hosts.connect(5, name).await.expect("it opens"), ledger, "in the other room").await;
    }
    hosts.kill(5);
    std::fs::remove_file(hosts.dir(5).join("device.img")).expect("removed");
    hosts.restart(5);
    let (name, ledger) = &volumes[1];
    write_some(hosts.dir(2), name, ledger, &mut random, 2, 2 * MIB).await;
    read_all_back(&mut hosts.connect(2, name).await.expect("it opens"), ledger, "from the last copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_of_both_hosts_continue_through_any_broken_link() {
    let (Some(hosts), mut random) = (cluster(), Random::of_test()) else { return };
    for node in [1, 2] {
        let disk = hosts.dir(node).join("hdd.img");
        std::fs::File::create(&disk).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
        hosts.ok(node, &["device", "add", &disk.to_string_lossy(), "--class", "hdd"]);
    }
    ok(&hosts, 1, "pool create p --replicas 2 --class hdd --journal-class ssd");
    let guests = [(1, "vm1"), (2, "vm2")].map(|(node, name)| (node, name, volume(&hosts, name, 8)));
    // The simulator's `guests_pause_no_longer_with_a_witness_than_with_a_third_host` always breaks all three.
    for (one, other) in [(1, 2), (1, WITNESS), (2, WITNESS)].into_iter().take(rounds(1) as usize) {
        wait_until_idle(&hosts);
        hosts.network().split(&[one], &[other]);
        for (node, name, ledger) in &guests {
            write_some(hosts.dir(*node), name, ledger, &mut random, 2, 2 * MIB).await;
            ok(&hosts, *node, &format!("snapshot create {name}"));
        }
        hosts.wait_for_problem(one, "LINK_BROKEN", &[&format!("n{other}")]);
        hosts.network().heal();
    }
    wait_until_idle(&hosts);
    for (node, name, ledger) in &guests {
        read_all_back(&mut hosts.connect(3 - node, name).await.expect("it opens"), ledger, "at the other host").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_outlasts_a_full_witness_and_its_stale_peer_waits_for_it() {
    let (Some(mut hosts), mut random) = (cluster(), Random::of_test()) else { return };
    ok(&hosts, 1, "pool create p --replicas 2");
    let (ledger, unchanged) = (volume(&hosts, "vm1", 160), volume(&hosts, "unchanged", 8));
    write_some(hosts.dir(2), "unchanged", &unchanged, &mut random, 2, 4 * MIB).await;
    write_some(hosts.dir(1), "vm1", &ledger, &mut random, 2, 4 * MIB).await;
    wait_until_idle(&hosts);
    hosts.kill(1);
    // Two rounds overfill the witness. Five exceed the host's own disk, so it has to clean.
    for _ in 0..rounds(2).min(5) {
        write_some(hosts.dir(2), "vm1", &ledger, &mut random, 2, 96 * MIB).await;
    }
    hosts.wait_for_problem(2, "SINGLE_COPY", &["MiB of vm1"]);
    hosts.wait_for_problem(2, "WRITES_UNPROTECTED", &["vm1"]);

    hosts.kill(2);
    hosts.restart(1);
    let read = async {
        let mut guest = hosts.connect(1, "vm1").await.expect("it opens");
        read_all_back(&mut guest, &ledger, "at the stale host").await;
    };
    assert!(tokio::time::timeout(std::time::Duration::from_secs(8), read).await.is_err(), "only n2 has this data");
    hosts.wait_for_problem(1, "NODE_DOWN", &["it is needed by volume vm1"]);
    hosts.restart(2);
    wait_until_idle(&hosts);
    hosts.kill(2);
    for (name, ledger) in [("vm1", ledger), ("unchanged", unchanged)] {
        read_all_back(&mut hosts.connect(1, name).await.expect("it opens"), &ledger, "after the repair").await;
    }
}

#[test]
fn a_witness_takes_no_other_role_and_is_replaced_with_one_command() {
    let Some(mut hosts) = cluster() else { return };
    let join = |hosts: &Hosts, options: &str| {
        let token = ok(hosts, 1, "cluster token")["token"].as_str().expect("a token").to_owned();
        let mut command = hosts.network().on(SPARE, &program());
        command.args(["node", "join", &token, "--peer", &hosts.network().address(1), "--no-start"]);
        outcome(command.args(["--device-size", "128MiB", "--dir"]).arg(hosts.dir(SPARE)).args(options.split(' ')))
    };
    let is_refused = |outcome: Outcome, reason: &str| {
        assert!(outcome.code != 0 && format!("{outcome:?}").contains(reason), "{outcome:?}");
    };
    is_refused(run(&hosts, 1, "pool create p --ec 2+1"), "witness");
    ok(&hosts, 1, "pool create p --replicas 2");
    volume(&hosts, "vm1", 8);
    is_refused(run(&hosts, WITNESS, "volume attach vm1"), "n3 is a witness");
    let device = ok(&hosts, 1, "node show n3")["device"].as_str().expect("an id").to_owned();
    is_refused(run(&hosts, 1, &format!("device set-class ssd {device}")), "holds no pool data");
    is_refused(join(&hosts, "--witness"), "already has the witness n3");
    is_refused(join(&hosts, "--host h3 --name n4"), "a machine of its own");
    wait_until_idle(&hosts);
    is_refused(run(&hosts, 1, "node drain n3"), "needs no drain");
    is_refused(run(&hosts, 1, &format!("device remove {device}")), "last disk");
    let disk = hosts.dir(WITNESS).join("second.img");
    std::fs::File::create(&disk).and_then(|file| file.set_len(128 * MIB)).expect("a sparse file");
    hosts.ok(WITNESS, &["device", "add", &disk.to_string_lossy()]);
    hosts.kill(WITNESS);
    hosts.wait_for_problem(1, "NODE_DOWN", &["without the witness"]);
    is_refused(join(&hosts, "--replace --name n3 --host h3"), "add --witness");
    let joined = join(&hosts, "--witness --replace");
    assert_eq!(joined.code, 0, "{joined:?}");
    hosts.restart(SPARE);
    wait_until_idle(&hosts);
    assert_eq!(ok(&hosts, 1, "node show n3")["witness"], true);
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_larger_witness_protects_the_single_copies_of_an_idle_volume() {
        let (Some(mut hosts), mut random) = (cluster(), Random::of_test()) else { return };
        ok(&hosts, 1, "pool create p --replicas 2");
        let ledger = volume(&hosts, "vm1", 160);
        wait_until_idle(&hosts);
        hosts.kill(1);
        write_some(hosts.dir(2), "vm1", &ledger, &mut random, 2, 128 * MIB).await;
        hosts.wait_for_problem(2, "SINGLE_COPY", &["MiB of vm1"]);
        ok(&hosts, 2, "volume delete vm1 --yes --force");
        hosts.wait_for_problem(2, "SINGLE_COPY", &["MiB of vm1 (in the trash)"]);
        ok(&hosts, 2, "volume restore vm1");
        let disk = hosts.dir(WITNESS).join("second.img");
        std::fs::File::create(&disk).and_then(|file| file.set_len(512 * MIB)).expect("a sparse file");
        hosts.ok(WITNESS, &["device", "add", &disk.to_string_lossy()]);
        eventually("the idle volume is protected", || match hosts.status(2)["volumes"][0].clone() {
            volume if volume["single_copy_bytes"] == 0 => Ok(()),
            volume => Err(volume.to_string()),
        });
        hosts.kill(2);
        let refused = run(&hosts, WITNESS, "node remove n1 --yes");
        assert!(refused.code == 7 && format!("{refused:?}").contains("cluster recover"), "{refused:?}");
    }
}
