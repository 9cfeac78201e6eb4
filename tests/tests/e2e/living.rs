//! Hosts as people set them up: addresses that are guessed, wrong or change, hosts that were taken out, daemons that systemd starts.

use std::collections::BTreeMap;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;
use xsan_tests::cluster::{Outcome, outcome, program};
use xsan_tests::tools::{LoopDevice, installed, skipped, succeed};
use xsan_tests::{Cluster, Hosts, Network, eventually};

/// Hosts of a network that are no nodes yet. Counted from 1.
struct Site {
    network: Network,
    directory: Cluster,
    daemons: BTreeMap<usize, Child>,
}

impl Site {
    fn new(hosts: usize) -> Option<Self> {
        let network = Network::new(hosts).map_err(|error| skipped(&format!("no network namespaces here: {error}")));
        Some(Self { network: network.ok()?, directory: Cluster::new(&[]), daemons: BTreeMap::new() })
    }

    fn dir(&self, host: usize) -> PathBuf {
        self.directory.dir().join(format!("h{host}"))
    }

    /// Makes a host a node; its daemon does not run yet.
    fn enter(&self, host: usize, how: &[&str]) -> Outcome {
        self.enter_with(host, how, &["--device-size", "1GiB"])
    }

    fn enter_with(&self, host: usize, how: &[&str], disk: &[&str]) -> Outcome {
        let (name, mut command) = (format!("h{host}"), self.network.on(host, &program()));
        command.args(["--output", "json"]).args(how).args(["--name", &name, "--host", &name, "--dir"]);
        outcome(command.arg(self.dir(host)).args(disk).arg("--no-start"))
    }

    fn ask(&self, host: usize, question: &[&str]) -> Outcome {
        let mut command = self.network.on(host, &program());
        outcome(command.args(["--output", "json", "--admin"]).arg(self.dir(host).join("admin.sock")).args(question))
    }

    fn start(&mut self, host: usize, manager: Option<&Path>) {
        let mut command = self.network.on(host, &program());
        command.args(["node", "run", "--config"]).arg(self.dir(host).join("xsan.toml"));
        if let Some(manager) = manager {
            command.env("NOTIFY_SOCKET", manager);
        }
        let daemon = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.daemons.insert(host, daemon.expect("the program starts"));
        eventually("the daemon answers", || match self.ask(host, &["status"]) {
            // It cannot serve without a pool, and says so.
            reported if [0, 3].contains(&reported.code) => Ok(()),
            reported => Err(reported.stderr),
        });
    }

    fn stop(&mut self, host: usize) {
        let mut daemon = self.daemons.remove(&host).expect("it runs");
        let sent = std::process::Command::new("kill").arg(daemon.id().to_string()).status();
        assert!(sent.is_ok_and(|status| status.success()), "SIGTERM");
        assert!(daemon.wait().expect("it ends").success());
    }

    fn wait_until(&self, at: usize, host: usize, wanted: &str) {
        eventually("a host's state is seen", || {
            let reported = self.ask(at, &["node", "show", &format!("h{host}")]);
            let is_so = reported.code == 0 && reported.json()["state"] == wanted;
            if is_so { Ok(()) } else { Err(format!("{reported:?}")) }
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for daemon in self.daemons.values_mut() {
            // Gone already, perhaps.
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}

fn set_address(dir: &Path, address: &str) {
    let path = dir.join("xsan.toml");
    let text = std::fs::read_to_string(&path).expect("settings");
    let lines = text.lines().map(|line| match line.starts_with("address = ") {
        true => format!("address = \"{address}\"\n"),
        false => format!("{line}\n"),
    });
    std::fs::write(&path, lines.collect::<String>()).expect("settings");
}

#[test]
fn a_host_whose_address_has_changed_comes_back_by_itself() {
    let mut hosts = match Hosts::in_network(3, "2+1") {
        Ok(hosts) => hosts,
        Err(error) => return skipped(&format!("no network namespaces here: {error}")),
    };
    hosts.signal(2, "TERM");
    hosts.reap(2);
    let ip = |arguments: &[&str]| {
        let changed = outcome(hosts.network().on(2, Path::new("ip")).args(arguments));
        assert_eq!(changed.code, 0, "{changed:?}");
    };
    ip(&["addr", "del", "10.77.0.2/24", "dev", "eth0"]);
    ip(&["addr", "add", "10.77.0.22/24", "dev", "eth0"]);
    set_address(&hosts.dir(2), "10.77.0.22:7400");
    // Now nobody can note the new address without the host that has it.
    hosts.kill(3);
    hosts.restart(2);
    eventually("its new address is known", || {
        let reported = hosts.run(1, &["node", "show", "n2"]);
        if reported.stdout.contains("10.77.0.22:7400") { Ok(()) } else { Err(format!("{reported:?}")) }
    });
    hosts.restart(3);
    hosts.wait_until_whole(1);
}

#[test]
fn a_join_that_cannot_end_says_why_and_can_be_repeated() {
    let Some(mut site) = Site::new(2) else { return };
    // There is no route to anywhere else: its only address is the one.
    let made = site.enter(1, &["cluster", "init"]);
    assert_eq!(made.code, 0, "{made:?}");
    let settings = std::fs::read_to_string(site.dir(1).join("xsan.toml")).expect("settings");
    assert!(settings.contains("address = \"10.77.0.1:7400\""), "{settings}");
    let token = made.json()["token"].as_str().expect("a token").to_owned();
    let join = ["node", "join", &token, "--peer", "10.77.0.1"];

    set_address(&site.dir(1), "127.0.0.1:7400");
    site.start(1, None);
    let refused = site.enter(2, &join);
    assert!(refused.code != 0 && refused.stderr.contains("127.0.0.1:7400"), "{refused:?}");
    site.stop(1);
    set_address(&site.dir(1), "10.77.0.1:7400");
    site.start(1, None);
    let joined = site.enter(2, &join);
    assert_eq!(joined.code, 0, "{joined:?}");
    site.start(2, None);
    site.wait_until(1, 2, "up");
    // It runs, and has its directory's lock.
    let again = site.enter(2, &join);
    assert_eq!(again.code, 5, "{again:?}");
    assert!(again.stderr.contains("identity.json"), "a host that was left out learns how to return: {again:?}");
}

#[test]
fn a_removed_host_that_is_started_again_says_that_it_was_removed() {
    let Some(mut site) = Site::new(2) else { return };
    let token = site.enter(1, &["cluster", "init"]).json()["token"].as_str().expect("a token").to_owned();
    site.start(1, None);
    assert_eq!(site.enter(2, &["node", "join", &token, "--peer", "10.77.0.1"]).code, 0);
    site.start(2, None);
    site.wait_until(1, 2, "up");
    site.stop(2);
    site.wait_until(1, 2, "down");
    let removed = site.ask(1, &["node", "remove", "h2", "--yes"]);
    assert_eq!(removed.code, 0, "{removed:?}");
    site.start(2, None);
    eventually("it says so", || {
        let health = site.ask(2, &["health"]);
        let codes: Vec<String> =
            health.json().as_array().into_iter().flatten().map(|one| one["code"].to_string()).collect();
        if codes == ["\"NODE_REMOVED\""] { Ok(()) } else { Err(format!("{health:?}")) }
    });
}

#[test]
fn systemd_is_told_when_the_daemon_serves_and_when_it_ends() {
    let Some(mut site) = Site::new(1) else { return };
    assert_eq!(site.enter(1, &["cluster", "init"]).code, 0);
    let path = site.directory.dir().join("notify");
    let manager = UnixDatagram::bind(&path).expect("a socket");
    manager.set_read_timeout(Some(Duration::from_secs(20))).expect("set");
    let heard = || {
        let mut message = [0; 256];
        let length = manager.recv(&mut message).expect("it is told in time");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    site.start(1, Some(&path));
    assert_eq!(heard(), "READY=1\nSTATUS=serving");
    site.stop(1);
    assert!(heard().starts_with("STOPPING=1\n"));
}

/// A name such as udev gives to disks.
struct DiskName(PathBuf);

impl DiskName {
    fn of(disk: &str) -> Self {
        Self::link(disk, Path::new("/dev/disk/by-id"), &format!("xsan-test-{}", std::process::id()))
    }

    fn link(disk: &str, names: &Path, name: &str) -> Self {
        std::fs::create_dir_all(names).expect("made");
        let name = names.join(name);
        // udev may have made it.
        let _ = std::fs::remove_file(&name);
        std::os::unix::fs::symlink(disk, &name).expect("named");
        Self(name)
    }
}

impl Drop for DiskName {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

#[test]
fn a_disk_is_noted_by_the_name_that_it_keeps() {
    if !installed(&["losetup"]) {
        return;
    }
    let Some(mut site) = Site::new(1) else { return };
    let disk = LoopDevice::new(site.directory.dir().with_file_name("disk"), 1 << 30);
    let name = DiskName::of(&disk.path);
    let made = site.enter_with(1, &["cluster", "init"], &["--device", &disk.path]);
    assert_eq!(made.code, 0, "{made:?}");
    let settings = site.dir(1).join("xsan.toml");
    let read = || std::fs::read_to_string(&settings).expect("settings");
    let (lasting, typed) = (format!("devices = [\"{}\"]", name.0.display()), format!("devices = [\"{}\"]", disk.path));
    assert!(read().contains(&lasting), "{}", read());
    // As a release before noted it.
    std::fs::write(&settings, read().replace(&lasting, &typed)).expect("settings");
    site.start(1, None);
    site.wait_until(1, 1, "up");
    assert!(read().contains(&lasting), "{}", read());
    let again = site.ask(1, &["device", "add", &disk.path]);
    assert!(again.code == 2 && again.stderr.contains("already"), "{again:?}");
    site.stop(1);
}

#[test]
fn disks_that_return_under_other_names_are_found_by_their_labels() {
    if !installed(&["losetup", "blkid"]) {
        return;
    }
    let Some(mut site) = Site::new(1) else { return };
    let place = |name: String| site.directory.dir().with_file_name(name);
    let disks = [0, 1].map(|number| LoopDevice::new(place(format!("disk{number}")), 64 << 20));
    let former = [0, 1].map(|at| DiskName::link(&disks[at].path, &place("former".into()), &at.to_string()));
    let paths = former.each_ref().map(|name| name.0.display().to_string());
    let made = site.enter_with(1, &["cluster", "init"], &["--device", &paths[0], "--device", &paths[1]]);
    assert_eq!(made.code, 0, "{made:?}");
    site.start(1, None);
    site.wait_until(1, 1, "up");
    site.stop(1);
    drop(former);
    let _links = disks.each_ref().map(|disk| {
        let uuid = succeed("blkid", &["--probe", "--match-tag", "UUID", "--output", "value", &disk.path]);
        DiskName::link(&disk.path, Path::new("/dev/disk/by-uuid"), uuid.trim())
    });
    site.start(1, None);
    eventually("both disks are served", || {
        let settings = std::fs::read_to_string(site.dir(1).join("xsan.toml")).expect("settings");
        let health = site.ask(1, &["health"]).stdout;
        if settings.contains("former") || health.contains("DEVICE_MISSING") { Err(settings + &health) } else { Ok(()) }
    });
    site.stop(1);
}
