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

#[tokio::test(flavor = "multi_thread")]
async fn hosts_with_two_histories_halt_and_continue_with_the_chosen_one() {
    let mut site = Site::new(3, ["--replicas", "3"]);
    eventually(SECONDS, "all hosts vote", || match site.run(3, &["node", "list"]).stdout {
        nodes if nodes.contains("learner") => Err(nodes),
        _ => Ok(()),
    });
    site.fill(2, 1).await;
    site.kill(&[3]);
    site.take_image(2);
    let kept = site.fill(1, 2).await;
    site.ok(1, &["volume", "create", "new", "--size", "1MiB"]);
    site.kill(&[1]);
    site.restore(2);
    site.start(&[2, 3]);
    site.fill(2, 3).await;

    site.spawn(1);
    (1..=3).for_each(|host| site.wait_for_problem(host, "METADATA_DIVERGED"));
    site.kill(&[1, 2, 3]);
    site.spawn(3);
    site.wait_for_problem(3, "METADATA_DIVERGED");
    site.kill(&[3]);

    site.spawn_recover(2, &["--accept-data-loss"]);
    [1, 3].into_iter().for_each(|host| site.spawn_participant(host, 2));
    site.wait_for_stderr(2, "`--keep-history-of h1`");
    site.commands.drain(..).for_each(|mut command| assert!(!command.wait().expect("ended").success()));
    let plan = site.recover(&[2, 1, 3], &["--keep-history-of", "h1", "--accept-data-loss"]);
    assert_eq!((&plan["source"], &plan["discarded"][0]["volumes"][0]), (&"h1".into(), &"v".into()), "{plan}");
    site.start(&[2, 1, 3]);
    [2, 3].into_iter().for_each(|host| site.accept_disk(host));
    assert!(site.read(2, "v").await == kept);
    ["v", "new"].into_iter().for_each(|volume| drop(site.ok(1, &["volume", "clear-suspect", volume])));
    site.wait_until_healthy(1);
    // Shards of the discarded history must not have passed for copies.
    site.kill(&[1]);
    assert!(site.read(3, "v@s2").await == kept);
}
