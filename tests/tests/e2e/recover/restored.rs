//! Hosts that return from an image, by docs/recover/restored-host.md.

use super::{SECONDS, Site, VOLUME_BYTES, state_of};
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
        eventually(SECONDS, words, || match self.run(host, &["health"]) {
            health if health.stdout.contains(words) => Ok(()),
            health => Err(format!("{health:?}")),
        });
    }

    fn accept_disk(&self, host: usize) {
        self.wait_for_problem(host, &format!("xsan device add {} --accept-data-loss", self.disk(host)));
        self.ok(host, &["device", "add", &self.disk(host), "--accept-data-loss"]);
    }

    /// Overwrites the volume, and seals that with a snapshot. Two histories that do so use the same segment names.
    async fn fill(&self, host: usize, byte: u8) -> Vec<u8> {
        let data = vec![byte; VOLUME_BYTES as usize];
        let mut guest = within(SECONDS, "the volume opens", connect(&self.dir(host), "v")).await.expect("opened");
        within(SECONDS, "a write", guest.write(0, &data, 0)).await.expect("written");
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

/// Host 3 is stopped, and host 2 has an image. Both lack the volume `new` and the snapshot `v@s2`, whose data is returned.
async fn with_newer_history_on_host_1(scheme: [&str; 2]) -> (Site, Vec<u8>) {
    let mut site = Site::new(3, scheme);
    eventually(SECONDS, "all hosts vote", || match site.run(3, &["node", "list"]).stdout {
        nodes if nodes.contains("learner") => Err(nodes),
        _ => Ok(()),
    });
    site.ok(1, &["volume", "create", "idle", "--size", "1MiB"]);
    site.fill(2, 1).await;
    // This closes the volume. Its journal could otherwise be on hosts 1 and 2, and the older history could not open it.
    succeed("kill", &["-TERM", &site.daemons[&2].id().to_string()]);
    site.daemons.remove(&2).expect("it runs").wait().expect("it stops");
    site.start(&[2]);
    site.wait_until_healthy(1);
    site.kill(&[3]);
    site.take_image(2);
    let kept = site.fill(1, 2).await;
    site.ok(1, &["volume", "create", "new", "--size", "1MiB"]);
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
        eventually(SECONDS, "health explains the kept garbage", || match site.run(2, &["health"]).stdout {
            health if health.contains("may have newer metadata") => Ok(()),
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
