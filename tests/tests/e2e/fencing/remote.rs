//! Guests that reach their volumes at service addresses.

use super::{advised_unfence, assert_in_use, first_byte, words};
use crate::qemu::Qemu;
use serde_json::json;
use std::path::Path;
use xsan_tests::tools::{installed, skipped};
use xsan_tests::{Hosts, Random, eventually};

/// The machines of two hypervisors.
const OLD: usize = 4;
const NEW: usize = 5;

fn cluster() -> Option<Hosts> {
    installed(&["qemu-io"]).then_some(())?;
    Hosts::in_network_with(3, 2, "2+1")
        .inspect_err(|error| skipped(&format!("no network namespaces here: {error}")))
        .ok()
}

/// A volume that every machine may use.
struct Volume {
    name: String,
    address: String,
}

impl Volume {
    /// With another prefix than the hosts' own, the service address is the source of the connections of its host.
    fn create(hosts: &Hosts, number: usize) -> Self {
        let (name, address) = (format!("vm{number}"), format!("10.77.0.{}", 50 + number));
        hosts.ok(1, &words(&format!("volume create {name} --size 16MiB")));
        hosts.ok(1, &words(&format!("grant add {name} --network 10.77.0.0/24")));
        hosts.ok(1, &words(&format!("volume set-address {name} {address}/25")));
        let volume = Self { name, address };
        volume.holder(hosts);
        volume
    }

    fn holder(&self, hosts: &Hosts) -> usize {
        let holder = || (1..=3).find(|host| hosts.network().addresses(*host).contains(&self.address));
        let mut found = None;
        eventually("a host has the address", || {
            found = holder();
            found.map(drop).ok_or("none".into())
        });
        found.expect("a host")
    }

    fn move_to(&self, hosts: &Hosts, node: usize) {
        hosts.ok(node, &["volume", "attach", &self.name]);
        eventually("the address has moved", || (self.holder(hosts) == node).then_some(()).ok_or("not yet".into()));
    }

    fn guest(&self, hosts: &Hosts, machine: usize) -> Qemu {
        Qemu::remote(hosts, machine, &self.address, &self.name, None)
    }

    fn fenced(&self, hosts: &Hosts) -> serde_json::Value {
        hosts.ok(1, &["volume", "stat", &self.name])["fenced_addresses"].take()
    }
}

fn set_link(hosts: &Hosts, machine: usize, state: &str) {
    let status = hosts.network().on(machine, Path::new("ip")).args(["link", "set", "eth0", state]).status();
    assert!(status.is_ok_and(|status| status.success()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hypervisor_that_was_cut_off_never_overwrites_the_successor_of_its_guest() {
    let Some(hosts) = cluster() else { return };
    let certificate = hosts.dir(1).with_file_name("old");
    hosts.ok(1, &["client", "create", "old", "--dir", &certificate.display().to_string()]);
    // Whether the old guest has a certificate, has written, and is fenced by the command.
    let cases =
        [(false, true, true), (true, true, true), (false, true, false), (true, true, false), (false, false, false)];
    let mut guests =
        Vec::from_iter(cases.into_iter().enumerate().map(|(number, (has_certificate, writes, is_fenced))| {
            let volume = Volume::create(&hosts, number);
            hosts.ok(1, &["grant", "add", &volume.name, "--client", "old"]);
            let tls = has_certificate.then_some(certificate.as_path());
            let mut old = Qemu::remote(&hosts, OLD, &volume.address, &volume.name, tls);
            assert!(if writes { old.write(1) } else { old.reads(0) });
            (volume, old, is_fenced)
        }));
    set_link(&hosts, OLD, "down");
    std::thread::scope(|scope| {
        for (volume, old, is_fenced) in &mut guests {
            old.begin_write(2);
            let hosts = &hosts;
            scope.spawn(move || {
                if *is_fenced {
                    assert_eq!(
                        hosts.ok(1, &["volume", "fence", &volume.name, "--yes"])["released"].as_array().map(Vec::len),
                        Some(1)
                    );
                }
                let mut successor = volume.guest(hosts, NEW);
                assert!(successor.write(3));
                successor.quit();
            });
        }
    });
    set_link(&hosts, OLD, "up");
    for (volume, ..) in &guests {
        advised_unfence(&volume.name, || hosts.status(1));
        assert_eq!(first_byte_of(&hosts, &volume.name).await, 3, "{}", volume.name);
    }

    let (volume, old, _) = guests.swap_remove(0);
    let unfence = advised_unfence(&volume.name, || hosts.status(1));
    assert!(volume.guest(&hosts, OLD).is_refused(), "a new guest cannot be told from the old one");
    assert_in_use(&hosts.run(1, &words(&unfence)));
    old.kill();
    hosts.ok(1, &words(&unfence));
    let mut new = volume.guest(&hosts, OLD);
    assert!(new.reads(3) && new.write(4));
}

async fn first_byte_of(hosts: &Hosts, volume: &str) -> u8 {
    hosts.connect(1, &format!("{volume}#read-only")).await.expect("a reader").read(0, 4096).await.expect("a read")[0]
}

#[test]
fn restarts_migrations_failovers_and_tools_fence_nobody() {
    let Some(hosts) = cluster() else { return };
    let volume = Volume::create(&hosts, 1);
    volume.move_to(&hosts, 1);
    let mut on_host = volume.guest(&hosts, 1);
    for node in [2, 1] {
        assert!(on_host.write(1));
        volume.move_to(&hosts, node);
    }
    assert!(on_host.write(1), "a guest on a host has lost the volume to itself");
    on_host.quit();

    let mut crashed = volume.guest(&hosts, OLD);
    assert!(crashed.write(2));
    volume.move_to(&hosts, 2);
    crashed.kill();
    assert!(!volume.guest(&hosts, OLD).is_refused(), "a tool at the address of a disconnected guest");
    let mut source = volume.guest(&hosts, OLD);
    assert!(source.write(3), "the guest restarts on its hypervisor");

    for (machine, node) in [(NEW, 3), (OLD, 2)] {
        let mut destination = volume.guest(&hosts, machine);
        assert!(destination.reads(3));
        // Only the source reconnects after this failover.
        volume.move_to(&hosts, node);
        assert!(source.write(3));
        source.quit();
        assert!(destination.write(3));
        source = destination;
    }
    assert_eq!(volume.fenced(&hosts), json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_that_outlives_a_power_cut_does_not_continue_without_its_writes() {
    let Some(mut hosts) = cluster() else { return };
    hosts.move_to_machines(&mut Random::of_test());
    let [volume, persisted] = [1, 2].map(|number| Volume::create(&hosts, number));
    hosts.ok(1, &["volume", "set", &persisted.name, "--ack", "persisted"]);
    let [mut guest, mut protected] = [&volume, &persisted].map(|volume| volume.guest(&hosts, OLD));
    assert!(guest.write(1) && protected.write(1));
    hosts.kill_at_once();
    for node in 1..=3 {
        hosts.machine(node).lose_power();
        hosts.restart(node);
    }
    guest.begin_write(2);
    advised_unfence(&volume.name, || hosts.status(1));
    assert_eq!(volume.fenced(&hosts), json!([hosts.network().address(OLD)]));
    assert_ne!(first_byte(&hosts, 1).await, 2);
    assert!(protected.write(2), "it has lost nothing");
}

#[test]
fn a_released_guest_is_fenced_also_from_the_next_volume_of_its_name() {
    let Some(hosts) = cluster() else { return };
    let volume = Volume::create(&hosts, 1);
    let mut guest = volume.guest(&hosts, OLD);
    assert!(guest.write(1));
    volume.move_to(&hosts, volume.holder(&hosts) % 3 + 1);
    hosts.ok(1, &["volume", "release", &volume.name]);
    hosts.ok(1, &["volume", "delete", &volume.name, "--yes", "--now"]);
    eventually("the address is gone", || {
        let holder = (1..=3).find(|host| hosts.network().addresses(*host).contains(&volume.address));
        holder.map_or(Ok(()), |host| Err(format!("n{host} has it")))
    });
    let next = Volume::create(&hosts, 1);
    assert!(next.guest(&hosts, OLD).is_refused() && !next.guest(&hosts, NEW).is_refused());
    hosts.ok(1, &words(&advised_unfence(&next.name, || hosts.status(1))));
    assert!(!next.guest(&hosts, OLD).is_refused());
}
