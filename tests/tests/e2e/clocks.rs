//! Wrong clocks delete and unlock nothing (docs/design/metadata.md#the-clusters-time).

use serde_json::Value;
use xsan_tests::machine::Machine;
use xsan_tests::{Cluster, Hosts, Random, eventually};

const DAY_MILLIS: i64 = 86_400_000;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn wait_for_skew(hosts: &Hosts, nodes: &[&str]) {
    eventually(&format!("health reports the clocks of {nodes:?}"), || {
        let status = hosts.status(2);
        let problems = status["problems"].as_array().into_iter().flatten();
        let skewed: Vec<&Value> = problems.filter(|it| it["code"] == "CLOCK_SKEW").map(|it| &it["subject"]).collect();
        let is_expected = skewed.len() == nodes.len() && skewed.iter().zip(nodes).all(|(seen, node)| **seen == *node);
        if is_expected { Ok(()) } else { Err(status["problems"].to_string()) }
    });
}

#[test]
fn the_clock_of_one_host_ends_no_lock_and_no_token_and_is_reported() {
    let mut hosts = Hosts::on_machines(3, "none", &mut Random::of_test());
    (1..=3).for_each(|node| hosts.machine(node).set_date(0));
    hosts.ok(1, &words("volume create vm1 --size 16MiB"));
    wait_for_skew(&hosts, &[]);

    // A clock without a battery starts before certificates are valid.
    hosts.kill(1);
    hosts.machine(1).set_date(-20_000 * DAY_MILLIS);
    hosts.restart(1);
    hosts.wait_until_whole(1);
    wait_for_skew(&hosts, &["n1"]);
    hosts.ok(1, &words("snapshot create vm1@locked --lock 1d"));
    hosts.ok(1, &words("api-token create day --role viewer --for 1d"));

    hosts.machine(1).set_date(40 * DAY_MILLIS);
    hosts.wait_for_problem(2, "CLOCK_SKEW", &["n1", "ahead"]);
    for node in 1..=2 {
        for command in ["snapshot delete vm1@locked --yes", "volume delete vm1 --now --with-snapshots --yes"] {
            let refused = hosts.run(node, &words(command));
            assert_eq!(refused.error_code(), "locked", "{refused:?}");
        }
        assert_eq!(hosts.ok(node, &words("api-token list"))[0]["state"], "valid");
    }

    hosts.machine(3).set_date(40 * DAY_MILLIS);
    eventually("the lock ends by most clocks", || match hosts.run(2, &words("snapshot delete vm1@locked --yes")) {
        deleted if deleted.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
}

#[test]
fn a_jump_of_the_only_clock_ends_no_lock_even_across_a_reboot() {
    let mut cluster = Cluster::new(&["--nodes", "3", "--device-size", "256MiB"]);
    let mut machine = Machine::new(cluster.dir().with_file_name("machine"), Random::of_test());
    cluster.break_rule("none");
    cluster.set_environment([("XSAN_FAULTS", machine.dir().display().to_string())]);
    cluster.start();
    cluster.create_volume("vm1", "16MiB");
    cluster.ok(&words("snapshot schedule vm1 --every 1d --daily 7"));
    cluster.ok(&words("snapshot create vm1@short --lock 1s"));
    eventually("a lock ends in time", || match cluster.run(&words("snapshot delete vm1@short --yes")) {
        deleted if deleted.code == 0 => Ok(()),
        refused => Err(refused.stderr),
    });
    cluster.ok(&words("snapshot create vm1@locked --lock 1d"));
    machine.jump(40 * DAY_MILLIS);
    eventually("the clock has jumped", || {
        let refused = cluster.run(&words("snapshot delete vm1@locked --yes"));
        assert_eq!(refused.error_code(), "locked", "{refused:?}");
        if refused.stderr.contains("this host's clock") { Ok(()) } else { Err(refused.stderr) }
    });

    cluster.kill();
    machine.lose_power();
    cluster.start();
    let refused = cluster.run(&words("snapshot delete vm1@locked --yes"));
    assert!(refused.error_code() == "locked" && refused.stderr.contains("of running time"), "{refused:?}");
    let status = cluster.run(&["status"]).stdout;
    assert!(status.contains("LOCK_PROLONGED") && status.contains("RETENTION_EXTENDED"), "{status}");
}

#[test]
fn schedules_run_on_every_host_while_two_clocks_disagree() {
    let mut hosts = Hosts::on_machines(2, "none", &mut Random::of_test());
    hosts.machine(1).set_date(0);
    hosts.machine(2).set_date(40 * DAY_MILLIS);
    wait_for_skew(&hosts, &["n1", "n2"]);
    for node in 1..=2 {
        hosts.ok(node, &words(&format!("volume create vm{node} --size 16MiB")));
        hosts.ok(node, &words(&format!("volume attach vm{node}")));
        hosts.ok(node, &words(&format!("snapshot schedule vm{node} --every 1h --keep 2")));
        eventually("the schedule has run", || match hosts.ok(node, &words(&format!("snapshot list vm{node}"))) {
            listed if listed.as_array().is_some_and(|all| all.len() == 1) => Ok(()),
            listed => Err(listed.to_string()),
        });
    }
}
