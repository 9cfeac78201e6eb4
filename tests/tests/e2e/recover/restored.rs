//! Hosts that return from an image, by docs/recover/restored-host.md.

use super::{Site, VOLUME_BYTES, state_of};
use xsan_tests::cluster::connect;
use xsan_tests::tools::{name, succeed};
use xsan_tests::{eventually, within};

impl Site {
    /// Copies the directory and the disk of a host, and restarts it.
    fn take_image(&mut self, host: usize) {
        self.kill(&[host]);
        std::fs::create_dir(self.path("image")).expect("a directory");
        succeed("cp", &["-a", "--sparse=always", &self.disk(host), &name(&self.dir(host)), &name(&self.path("image"))]);
        self.start(&[host]);
    }

    fn restore_directory(&self, host: usize) {
        self.lose_directories(&[host]);
        std::fs::rename(self.path(&format!("image/h{host}")), self.dir(host)).expect("restored");
    }

    /// Kills a daemon, and restores its whole host. The host forgets its watermarks, as in a reboot.
    fn restore(&mut self, host: usize) {
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", self.daemons[&host].id())).expect("it runs");
        self.kill(&[host]);
        for watermarks in maps.split_whitespace().filter(|path| path.starts_with("/dev/shm/xsan-")) {
            std::fs::remove_file(watermarks).expect("removed");
        }
        self.restore_directory(host);
        std::fs::rename(self.path(&format!("image/disk{host}")), self.disk(host)).expect("restored");
    }

    fn wait_for_problem(&self, host: usize, words: &str) {
        eventually(words, || match self.run(host, &["health"]) {
            health if health.stdout.contains(words) => Ok(()),
            health => Err(format!("{health:?}")),
        });
    }

    fn accept_disk(&self, host: usize) {
        self.wait_for_problem(host, &format!("xsan device add {} --accept-data-loss", self.disk(host)));
        self.ok(host, &["device", "add", &self.disk(host), "--accept-data-loss"]);
        ["v", "big"].into_iter().for_each(|volume| self.unfence(host, volume));
    }

    /// Overwrites the volume, and seals that with a snapshot. Two histories that do so use the same segment names.
    async fn fill(&self, host: usize, byte: u8) -> Vec<u8> {
        let data = vec![byte; VOLUME_BYTES as usize];
        let mut guest = within("the volume opens", connect(&self.dir(host), "v")).await.expect("opened");
        within("a write", guest.write(0, &data, 0)).await.expect("written");
        guest.disconnect().await.expect("disconnected");
        self.ok(host, &["snapshot", "create", "v", "--name", &format!("s{byte}")]);
        data
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_system_disk_is_recovered_from_the_data_disk_without_loss() {
    let mut site = Site::new(1, ["--replicas", "1"]);
    site.write(1).await;
    site.take_image(1);
    site.write(1).await;
    let snapshot = site.snapshot(1, "s").await;
    // A start begins a new device log, so only the shard index lists the snapshot's shards.
    site.kill(&[1]);
    site.start(&[1]);
    site.kill(&[1]);
    site.restore_directory(1);
    site.spawn(1);
    site.wait_for_problem(1, "METADATA_ROLLED_BACK");
    site.kill(&[1]);
    assert_eq!(state_of(&site.recover(&[1], &["--yes"]), "v"), "current");
    site.start(&[1]);
    site.check(1).await;
    assert!(site.read(1, "v@s").await == snapshot);
}

impl Site {
    /// Stops host 3, and takes an image of host 2. Both lack the volume `new` and the snapshot `v@s2`, whose data is returned.
    async fn fork_history(&mut self) -> Vec<u8> {
        eventually("all hosts vote", || match self.run(3, &["node", "list"]).stdout {
            nodes if nodes.contains("learner") => Err(nodes),
            _ => Ok(()),
        });
        self.ok(1, &["volume", "create", "idle", "--size", "1MiB"]);
        self.fill(2, 1).await;
        // This closes the volume. Its journal could otherwise be on hosts 1 and 2, and the older history could not open it.
        succeed("kill", &["-TERM", &self.daemons[&2].id().to_string()]);
        self.daemons.remove(&2).expect("it runs").wait().expect("it stops");
        self.start(&[2]);
        self.wait_until_healthy(1);
        self.kill(&[3]);
        self.take_image(2);
        let kept = self.fill(1, 2).await;
        self.ok(1, &["volume", "create", "new", "--size", "1MiB"]);
        kept
    }
}

async fn with_newer_history_on_host_1(scheme: [&str; 2]) -> (Site, Vec<u8>) {
    let mut site = Site::new(3, scheme);
    let kept = site.fork_history().await;
    (site, kept)
}

mod soak {
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_waits_for_a_current_host_that_is_slow() {
        let (mut site, kept) = with_newer_history_on_host_1(["--replicas", "3"]).await;
        let current = site.daemons[&1].id().to_string();
        succeed("kill", &["-STOP", &current]);
        site.restore(2);
        [2, 3].into_iter().for_each(|host| site.spawn(host));
        // The length of the fault.
        tokio::time::sleep(Duration::from_secs(7)).await;
        succeed("kill", &["-CONT", &current]);
        site.accept_disk(2);
        assert!(site.read(3, "v@s2").await == kept);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_older_history_frees_nothing_that_the_newer_one_needs() {
        let (mut site, _) = with_newer_history_on_host_1(["--ec", "2+1"]).await;
        site.kill(&[1]);
        site.restore(2);
        site.start(&[2, 3]);
        site.ok(2, &["snapshot", "delete", "v@s1", "--yes"]);
        for byte in 3..6 {
            site.fill(2, byte).await;
        }
        site.ok(2, &["volume", "delete", "v", "--yes", "--now", "--with-snapshots"]);
        eventually("health explains the kept garbage", || match site.run(2, &["health"]).stdout {
            health if health.contains("HISTORY_UNCONFIRMED") => Ok(()),
            health => Err(health),
        });
        site.spawn(1);
        (1..=3).for_each(|host| site.wait_for_problem(host, "METADATA_DIVERGED"));
        site.kill(&[1, 2, 3]);
        site.recover(&[2, 1, 3], &["--keep-history-of", "h1", "--accept-data-loss"]);
        site.start(&[2, 1, 3]);
        [2, 3].into_iter().for_each(|host| site.accept_disk(host));
        assert!(site.read(3, "v@s1").await == vec![1; VOLUME_BYTES as usize]);
    }

    #[test]
    fn garbage_is_kept_for_a_dead_host_only_after_a_reboot_that_no_quorum_has_seen() {
        let mut hosts = xsan_tests::Hosts::started(4);
        let is_kept = |hosts: &xsan_tests::Hosts| hosts.run(1, &["health"]).stdout.contains("HISTORY_UNCONFIRMED");
        hosts.kill(4);
        eventually("n4 is down", || if hosts.state(1, 4) == "down" { Ok(()) } else { Err("up".into()) });
        let restart = |hosts: &mut xsan_tests::Hosts, nodes: &[usize], kill: fn(&mut xsan_tests::Hosts, usize)| {
            nodes.iter().for_each(|node| kill(hosts, *node));
            nodes.iter().for_each(|node| hosts.restart(*node));
            // A start has then either named the dead host, or never will.
            eventually("they follow a leader", || {
                let commits = |node| hosts.run(node, &["pool", "set", "default", "--on-full", "error"]).code == 0;
                if (1..=3).all(commits) { Ok(()) } else { Err("not yet".into()) }
            });
        };
        let (crash, reboot) = (xsan_tests::Hosts::kill, xsan_tests::Hosts::kill_as_in_reboot);
        (1..=3).for_each(|node| restart(&mut hosts, &[node], reboot));
        restart(&mut hosts, &[1, 2, 3], crash);
        assert!(!is_kept(&hosts));
        restart(&mut hosts, &[1, 2, 3], reboot);
        assert!(is_kept(&hosts));
        restart(&mut hosts, &[1, 2, 3], crash);
        assert!(is_kept(&hosts), "a restart ends no doubt");
        hosts.ok(2, &["cluster", "confirm-history", "--yes"]);
        restart(&mut hosts, &[3], reboot);
        assert!(!is_kept(&hosts));
    }

    #[test]
    fn no_garbage_is_kept_for_a_dead_host_after_another_was_frozen() {
        let mut hosts = xsan_tests::Hosts::started(3);
        hosts.signal(2, "STOP");
        hosts.kill(1);
        eventually("n3 lapses", || match hosts.daemon_log(3).contains("no leader for a long time") {
            true => Ok(()),
            false => Err("not yet".into()),
        });
        hosts.signal(2, "CONT");
        eventually("a quorum marks n1 down", || if hosts.state(2, 1) == "down" { Ok(()) } else { Err("up".into()) });
        assert!(!hosts.run(2, &["health"]).stdout.contains("HISTORY_UNCONFIRMED"));
    }

    /// Host 1 has a newer history, and is stopped. The older one has deleted the volume `big`, and has filled its disks with `more`.
    async fn with_full_older_history() -> Site {
        let mut site = Site::new(3, ["--ec", "2+1"]);
        for (volume, size) in [("big", "256MiB"), ("more", "512MiB"), ("trashed", "1MiB")] {
            site.ok(1, &["volume", "create", volume, "--size", size]);
        }
        site.ok(1, &["volume", "delete", "trashed", "--yes"]);
        assert_eq!(site.write_chunks(2, "big", 0..BIG_CHUNKS).await, BIG_CHUNKS);
        site.fork_history().await;
        site.kill(&[1]);
        site.restore(2);
        site.start(&[2, 3]);
        site.wait_for_problem(2, "xsan cluster confirm-history");
        site.ok(2, &["volume", "delete", "big", "--yes", "--now"]);
        let is_full = || site.run(2, &["health"]).stdout.contains("POOL_FULL");
        let write = site.write_chunks(2, "more", 0..MORE_CHUNKS);
        let fills = async {
            while !tokio::task::block_in_place(is_full) {
                // tidy-allow(sleep): between two looks, while the guest writes
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            written = write => panic!("both cannot fit, and the guest must wait: {written} chunks"),
            () = fills => {}
        }
        site
    }

    const BIG_CHUNKS: u8 = 48;
    const MORE_CHUNKS: u8 = 80;
    const CHUNK_BYTES: u64 = 4 << 20;

    impl Site {
        /// Fills each chunk with its number. Returns the first one that is refused.
        async fn write_chunks(&self, host: usize, volume: &str, chunks: std::ops::Range<u8>) -> u8 {
            let mut guest = within("it opens", connect(&self.dir(host), volume)).await.expect("opened");
            for chunk in chunks.clone() {
                let data = vec![chunk; CHUNK_BYTES as usize];
                if within("a write", guest.write(u64::from(chunk) * CHUNK_BYTES, &data, 0)).await.is_err() {
                    return chunk;
                }
            }
            guest.disconnect().await.expect("disconnected");
            chunks.end
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_pool_frees_nothing_that_the_newer_history_needs() {
        let mut site = with_full_older_history().await;
        site.spawn(1);
        (1..=3).for_each(|host| site.wait_for_problem(host, "METADATA_DIVERGED"));
        site.kill(&[1, 2, 3]);
        site.recover(&[2, 1, 3], &["--keep-history-of", "h1", "--accept-data-loss"]);
        site.start(&[2, 1, 3]);
        site.wait_for_problem(1, "To use an older copy of a disk");
        [2, 3].into_iter().for_each(|host| site.accept_disk(host));
        let mut guest = within("it opens", connect(&site.dir(1), "big")).await.expect("opened");
        for chunk in 0..BIG_CHUNKS {
            let read = within("a read", guest.read(u64::from(chunk) * CHUNK_BYTES, CHUNK_BYTES)).await;
            assert!(read.expect("read") == vec![chunk; CHUNK_BYTES as usize], "chunk {chunk}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn writes_that_kept_garbage_has_stopped_continue_as_health_advises() {
        let site = with_full_older_history().await;
        assert!(site.run(2, &["volume", "trash"]).stdout.contains("trashed"), "a purge frees nothing");
        site.wait_for_problem(2, "deleting frees no space now");
        assert_eq!(site.ok(2, &["cluster", "confirm-history", "--yes"])["nodes"][0], "h1");
        assert!(!site.run(3, &["health"]).stdout.contains("HISTORY_UNCONFIRMED"));
        assert_eq!(site.write_chunks(2, "more", 0..MORE_CHUNKS).await, MORE_CHUNKS);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_with_two_histories_halt_and_continue_with_the_chosen_one() {
    let (mut site, kept) = with_newer_history_on_host_1(["--replicas", "3"]).await;
    site.kill(&[1]);
    site.restore(2);
    site.start(&[2, 3]);
    site.fill(2, 3).await;

    site.spawn(1);
    (1..=3).for_each(|host| site.wait_for_problem(host, "METADATA_DIVERGED"));
    let image = name(&site.path("v.raw"));
    for command in [&["volume", "create", "late", "--size", "1MiB"][..], &["volume", "export", "v", &image, "--live"]] {
        let refused = site.run(1, command);
        assert!(refused.code != 0 && refused.stderr.contains("METADATA_DIVERGED"), "{refused:?}");
    }
    site.kill(&[1, 2, 3]);
    site.spawn(3);
    site.wait_for_problem(3, "METADATA_DIVERGED");
    site.kill(&[3]);

    site.spawn_recover(2, &["--accept-data-loss"]);
    [1, 3].into_iter().for_each(|host| site.spawn_participant(host, 2));
    site.wait_for_stderr(2, "`--keep-history-of h1`");
    let histories = site.text("err2");
    assert!(histories.contains("last dated event of its own: 2") && !histories.contains("idle"), "{histories}");
    site.commands.drain(..).for_each(|mut command| assert!(!command.wait().expect("ended").success()));
    let plan = site.recover(&[2, 1, 3], &["--keep-history-of", "h1", "--accept-data-loss"]);
    assert_eq!((&plan["source"], &plan["discarded"][0]["volumes"][0]), (&"h1".into(), &"v".into()), "{plan}");
    site.start(&[2, 1, 3]);
    [2, 3].into_iter().for_each(|host| site.accept_disk(host));
    assert!(site.read(2, "v").await == kept);
    ["v", "new", "idle"].into_iter().for_each(|volume| drop(site.ok(1, &["volume", "clear-suspect", volume])));
    site.wait_until_healthy(1);
    // Shards of the discarded history must not have passed for copies.
    site.kill(&[1]);
    assert!(site.read(3, "v@s2").await == kept);
}
