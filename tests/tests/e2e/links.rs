//! Hosts that run but work only in part: broken links and slow disks (docs/design/hosts.md#link-probes).

use serde_json::{Value, json};
use xsan_tests::tools::skipped;
use xsan_tests::{Hosts, Random, eventually, within};

const MIB: u64 = 1 << 20;
const WRITTEN: u64 = 6 * MIB;

fn in_network(nodes: usize) -> Option<Hosts> {
    let hosts = Hosts::in_network_without_pool(nodes, 0);
    hosts.map_err(|reason| skipped(&format!("no network namespaces here: {reason}"))).ok()
}

fn make_volume(hosts: &Hosts) {
    hosts.ok(1, &["pool", "create", "narrow", "--ec", "2+1", "--rebuild-after", "1s"]);
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB", "--pool", "narrow"]);
    hosts.wait_until_whole(1);
}

fn content(offset: u64, round: u8) -> Vec<u8> {
    (0..MIB).map(|at| ((offset + at) / 4096) as u8 ^ round).collect()
}

async fn write(hosts: &Hosts, node: usize, round: u8) {
    let mut guest = hosts.connect(node, "vm1").await.expect("the volume is served");
    for offset in (0..WRITTEN).step_by(MIB as usize) {
        guest.write(offset, &content(offset, round), 0).await.expect("a write");
    }
    guest.flush().await.expect("a flush");
}

async fn compare(hosts: &Hosts, node: usize, round: u8) {
    let mut guest = hosts.connect(node, "vm1").await.expect("the volume is served");
    for offset in (0..WRITTEN).step_by(MIB as usize) {
        assert!(guest.read(offset, MIB).await.expect("a read") == content(offset, round), "at {offset}");
    }
}

fn leader(hosts: &Hosts) -> usize {
    let mut leader = None;
    eventually("three voters and a leader", || {
        let status = hosts.status(1);
        let roles: Vec<&Value> =
            status["nodes"].as_array().into_iter().flatten().map(|node| &node["metadata"]).collect();
        leader = roles.iter().position(|role| *role == "leader");
        let voters = roles.iter().filter(|role| **role == "voter").count();
        if leader.is_some() && voters == 2 { Ok(()) } else { Err(format!("{roles:?}")) }
    });
    leader.expect("waited for") + 1
}

/// Hosts with jumbo frames, and a volume.
fn with_jumbo_frames(nodes: usize) -> Option<Hosts> {
    let mut hosts = in_network(nodes)?;
    hosts.kill_at_once();
    hosts.network().use_jumbo_frames();
    (1..=nodes).for_each(|node| hosts.restart(node));
    leader(&hosts);
    make_volume(&hosts);
    Some(hosts)
}

/// The switch port of the host that serves the volume drops jumbo frames. Another host takes over.
async fn fail_over_from(hosts: &Hosts, victim: usize, other: usize) {
    write(hosts, victim, 1).await;
    hosts.network().set_port_mtu(victim, 1500);
    within("failover without the host that moves no data", compare(hosts, other, 1)).await;
    write(hosts, other, 2).await;
    let name = format!("n{victim}");
    for at in 1..=hosts.count() {
        hosts.wait_for_problem(at, "LINK_BROKEN", &[&name, "MTU"]);
    }
    hosts.wait_for_problem(other, "NODE_DOWN", &[&name, "a restart will not help"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_moves_no_data_is_replaced_and_its_data_is_rebuilt() {
    let Some(hosts) = with_jumbo_frames(4) else { return };
    let victim = leader(&hosts);
    let other = victim % 4 + 1;
    fail_over_from(&hosts, victim, other).await;
    eventually("its data is rebuilt on the others", || {
        match hosts.ok(other, &["node", "show", &format!("n{victim}")])["rebuild"].take() {
            rebuild if rebuild == json!({ "state": "done" }) => Ok(()),
            rebuild => Err(rebuild.to_string()),
        }
    });
    compare(&hosts, other, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_disk_goes_offline_alone_and_a_host_goes_down_only_with_all_its_disks() {
    let mut hosts = Hosts::on_machines(3, "none", &mut Random::of_test());
    make_volume(&hosts);
    write(&hosts, 1, 1).await;
    let device = hosts.ok(1, &["node", "show", "n3"])["devices"][0]["id"].as_str().expect("a device").to_owned();
    let second = hosts.dir(3).join("second.img");
    std::fs::File::create(&second).and_then(|file| file.set_len(256 * MIB)).expect("a blank file");
    hosts.ok(3, &["device", "add", &second.to_string_lossy()]);
    // The pool's delay would start a rebuild.
    hosts.ok(1, &["pool", "set", "narrow", "--rebuild-after", "1h"]);
    let replace = format!("xsan device replace {device}");

    hosts.machine(3).hang_disk(Some("device.img"));
    write(&hosts, 1, 3).await;
    hosts.wait_for_problem(1, "DEVICE_MISSING", &["returns by itself", &replace]);
    eventually("the host is up with one disk offline", || {
        let node = hosts.status(1)["nodes"][2].take();
        let offline = node["devices"].as_array().into_iter().flatten().filter(|disk| disk["missing"] == true);
        if node["state"] == "up" && offline.count() == 1 { Ok(()) } else { Err(node.to_string()) }
    });
    compare(&hosts, 1, 3).await;
    hosts.machine(3).hang_disk(None);
    hosts.wait_until_whole(1);

    hosts.machine(3).hang(true);
    hosts.wait_for_problem(1, "DEVICE_SLOW", &["xsan device replace"]);
    hosts.wait_for_problem(1, "NODE_DOWN", &["a restart will not help", "xsan device replace"]);
    write(&hosts, 1, 2).await;
    hosts.machine(3).hang(false);
    hosts.wait_until_whole(1);
    compare(&hosts, 3, 2).await;
}

mod soak {
    use super::*;

    /// Short check: `a_leader_that_moves_no_data_is_replaced_and_its_data_is_rebuilt`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_port_that_drops_jumbo_frames_blocks_no_volume_and_every_host_names_it() {
        let Some(mut hosts) = with_jumbo_frames(3) else { return };
        let leader = leader(&hosts);
        let (victim, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        fail_over_from(&hosts, victim, other).await;
        hosts.network().set_port_mtu(victim, 9000);
        hosts.wait_until_whole(other);
        // Only a repaired copy on the victim can stand in for this host.
        hosts.kill(other);
        compare(&hosts, victim, 2).await;
    }

    /// Short check: the simulator's `guests_run_and_start_however_long_a_link_to_the_leader_is_broken`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn both_ends_of_a_broken_link_to_the_leader_work_fully_and_every_host_reports_it() {
        let Some(mut hosts) = in_network(3) else { return };
        let other = leader(&hosts);
        make_volume(&hosts);
        let (one, between) = (other % 3 + 1, (other + 1) % 3 + 1);
        write(&hosts, one, 1).await;
        hosts.network().cut(one, other);
        within("writes without the link to the leader", write(&hosts, one, 2)).await;
        for at in 1..=3 {
            hosts.wait_for_problem(
                at,
                "LINK_BROKEN",
                &[&format!("n{one}"), &format!("n{other}"), "firewall", "relays"],
            );
        }
        hosts.ok(one, &["snapshot", "create", "vm1"]);
        compare(&hosts, other, 2).await;
        eventually("nothing is down or degraded", || match hosts.status(other)["problems"].take() {
            problems if ["NODE_", "VOLUME_"].iter().any(|code| problems.to_string().contains(code)) => {
                Err(problems.to_string())
            }
            _ => Ok(()),
        });
        hosts.network().heal();
        (1..=3).for_each(|at| hosts.wait_until_whole(at));
        hosts.kill(between);
        compare(&hosts, other, 2).await;
    }
}
