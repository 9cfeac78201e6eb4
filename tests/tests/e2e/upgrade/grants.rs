//! An upgrade admits the clients that a volume has recorded, and no others (docs/design/security.md#upgrades).

mod previous_release {
    use crate::access::advised_grant;
    use crate::upgrade::finalize;
    use std::path::Path;
    use xsan_tests::cluster::outcome;
    use xsan_tests::tools::{installed, name, skipped};
    use xsan_tests::{GuestDisk, Hosts, eventually};

    const HYPERVISOR: usize = 4;
    const STRANGER: usize = 5;
    const REMOTE: [(&str, &str); 5] = [
        ("busy", "10.77.0.50"),
        ("idle", "10.77.0.51"),
        ("tls", "10.77.0.52"),
        ("unused", "10.77.0.53"),
        ("near", "10.77.0.54"),
    ];

    fn stranger_reads(hosts: &Hosts, (volume, address): (&str, &str)) -> bool {
        let mut read = hosts.network().on(STRANGER, Path::new("qemu-io"));
        let read = outcome(read.args(["-f", "raw", "-c", "read 0 512", &format!("nbd://{address}/{volume}")]));
        assert!(read.code == 0 || read.stderr.contains("export not available"), "{read:?}");
        read.code == 0
    }

    fn wait_for_addresses(hosts: &Hosts) {
        eventually("all addresses are served", || {
            let shown = REMOTE.map(|(volume, _)| hosts.ok(1, &["volume", "stat", volume])["address"].clone());
            shown
                .iter()
                .find(|it| it["node"].is_null() || !it["fault"].is_null())
                .map_or(Ok(()), |it| Err(it.to_string()))
        });
    }

    #[test]
    #[ignore = "needs the previous release: run scripts/test-upgrade"]
    fn running_guests_keep_their_disks_and_a_stranger_is_refused_afterwards() {
        if !installed(&["qemu-io"]) {
            return;
        }
        let mut hosts = match Hosts::in_network_before_upgrade(3, 2) {
            Ok(hosts) => hosts,
            Err(error) => return skipped(&format!("no network namespaces here: {error}")),
        };
        hosts.ok(1, &["pool", "create", "--ec", "2+1"]);
        hosts.wait_until_whole(1);
        hosts.ok(1, &["volume", "create", "local", "--size", "16MiB"]);
        for (volume, address) in REMOTE {
            hosts.ok(1, &["volume", "create", volume, "--size", "16MiB", "--address", &format!("{address}/24")]);
        }
        let certificates = hosts.dir(1).with_file_name("hv");
        hosts.ok(1, &["client", "create", "hv", "--dir", &name(&certificates)]);
        wait_for_addresses(&hosts);
        let open = |hosts: &Hosts, (volume, address): (&str, &str)| {
            GuestDisk::open_as(
                hosts.network(),
                HYPERVISOR,
                address,
                volume,
                (volume == "tls").then_some(&*certificates),
            )
        };
        let local = GuestDisk::open_local(&hosts.dir(2).join("nbd.sock"), "local");
        // The source address of a guest on a host depends on whether that has the service address.
        let holder = hosts.ok(1, &["volume", "stat", "near"])["address"]["node"].clone();
        let holder = (1..=3).find(|node| holder == format!("n{node}")).expect("a host has the address");
        let near = GuestDisk::open(hosts.network(), holder, REMOTE[4].1, "near");
        let writing = [local, near, open(&hosts, REMOTE[0])].map(GuestDisk::keep_writing);
        // These send nothing during the upgrade, so they reconnect only after it.
        let mut idle = [REMOTE[1], REMOTE[2]].map(|volume| open(&hosts, volume));
        idle.iter_mut().for_each(|disk| _ = disk.write());
        assert!(stranger_reads(&hosts, REMOTE[3]), "the previous release serves everyone");

        for node in 1..=3 {
            hosts.signal(node, "TERM");
            hosts.reap(node);
            hosts.restart(node);
            hosts.wait_until_whole(node);
            if node == 1 {
                hosts.ok(1, &["cluster", "upgrade", "hold"]);
            }
            assert_eq!(hosts.run(1, &["health"]).stdout.contains("NBD_OPEN"), node < 3);
        }
        for mut disk in writing.map(|writing| writing.stop().0).into_iter().chain(idle) {
            disk.write();
            disk.check();
        }
        wait_for_addresses(&hosts);
        assert!(!REMOTE.into_iter().any(|volume| stranger_reads(&hosts, volume)), "also while the version is held");

        // The grants outlast the attachments, and end the search for clients.
        finalize(&hosts, 2);
        REMOTE[..3].iter().for_each(|volume| _ = open(&hosts, *volume).write());
        assert!(!REMOTE.into_iter().any(|volume| stranger_reads(&hosts, volume)));
        let kinds = ["tls", "idle"]
            .map(|volume| hosts.ok(3, &["grant", "list", volume])["grants"][1]["grantee"]["kind"].clone());
        assert_eq!(kinds, ["client", "network"]);
        let advised = advised_grant("unused", || hosts.run(2, &["health"]));
        hosts.ok(2, &advised.split(' ').collect::<Vec<_>>());
        assert!(stranger_reads(&hosts, REMOTE[3]));
        hosts.stop();
    }
}
