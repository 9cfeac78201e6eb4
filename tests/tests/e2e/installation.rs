//! Installation day: the first-cluster page, checks before `cluster init` and `node join`, changed settings, `device scan`.
//!
//! Each host has its own network, host name, `/var/lib`, `/dev` and list of block devices. Commands therefore run with their
//! defaults, and cannot see the disks or services of the real machine.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use xsan_tests::cluster::{Outcome, outcome, program};
use xsan_tests::tools::skipped;
use xsan_tests::{Cluster, Network, eventually};

const DISK_BYTES: u64 = 256 << 20;
const INIT: &str = "xsan cluster init --device /dev/sdb";
const RUN: &str = "timeout 60 xsan node run";
/// Arguments: the host's directory, its name, a command.
const ENTER: &str = r#"set -e
for node in null zero urandom; do mount --bind "/dev/$node" "$1/dev/$node"; done
mount --rbind "$1/dev" /dev
mount --bind "$1/block" /sys/class/block
mount --bind "$1/../hosts" /etc/hosts
if [ -d /run/systemd ]; then mount -t tmpfs none /run/systemd; fi
mount --bind "$1/lib" /var/lib
hostname "$2"
unset XSAN_ADMIN
PATH="$1/../bin:$PATH:/usr/sbin:/sbin" exec sh -c "$3""#;

/// Freshly installed hosts, each with a blank `/dev/sdb`. Counted from 1.
struct Site {
    network: Network,
    directory: Cluster,
    /// The host name of all, instead of h1, h2 and so on.
    cloned_name: Option<&'static str>,
}

impl Site {
    fn new(hosts: usize) -> Option<Self> {
        let network = Network::new(hosts).map_err(|error| skipped(&format!("no network namespaces here: {error}")));
        let site = Self { network: network.ok()?, directory: Cluster::new(&[]), cloned_name: None };
        let root = site.directory.dir();
        std::fs::create_dir_all(root.join("bin")).expect("created");
        std::os::unix::fs::symlink(program(), root.join("bin/xsan")).expect("linked");
        let names: String = (1..=hosts).map(|host| format!("{} h{host}\n", site.network.address(host))).collect();
        write(&root.join("hosts"), &names);
        for host in 1..=hosts {
            std::fs::create_dir_all(site.path(host, "lib")).expect("created");
            ["dev/null", "dev/zero", "dev/urandom"].iter().for_each(|node| write(&site.path(host, node), ""));
            site.add_disk(host, "sdb", DISK_BYTES, &[]);
        }
        Some(site)
    }

    fn path(&self, host: usize, inside: &str) -> PathBuf {
        self.directory.dir().join(format!("h{host}/{inside}"))
    }

    fn add_disk(&self, host: usize, name: &str, bytes: u64, content: &[(u64, &[u8])]) {
        write(&self.path(host, &format!("block/{name}/size")), &(bytes / 512).to_string());
        let disk = std::fs::File::create(self.path(host, &format!("dev/{name}"))).expect("created");
        disk.set_len(bytes).expect("sized");
        content.iter().for_each(|(offset, bytes)| disk.write_all_at(bytes, *offset).expect("written"));
    }

    fn run(&self, host: usize, command: &str) -> Outcome {
        let name = self.cloned_name.map_or_else(|| format!("h{host}"), str::to_owned);
        let mut shell = self.network.on(host, Path::new("unshare"));
        outcome(
            shell.args(["--mount", "--uts", "sh", "-c", ENTER, "sh"]).arg(self.path(host, "")).args([&name, command]),
        )
    }

    fn ok(&self, host: usize, command: &str) -> Outcome {
        let done = self.run(host, command);
        assert_eq!(done.code, 0, "h{host}# {command}: {done:?}");
        done
    }

    /// Returns the error.
    fn refused(&self, host: usize, command: &str, words: &[&str]) -> String {
        let done = self.run(host, command);
        let is_explained = words.iter().all(|word| done.stderr.contains(word));
        assert!([2, 4, 5].contains(&done.code) && is_explained, "h{host}# {command}: expected {words:?} in {done:?}");
        done.stderr
    }

    /// Creates the cluster on h1, and returns the join command that it prints.
    fn init(&self, options: &str) -> String {
        let printed = self.ok(1, &format!("{INIT} {options}")).stdout;
        printed.lines().last().expect("a command").replace("/dev/DISK", "/dev/sdb")
    }

    fn nodes(&self, field: &str) -> Vec<String> {
        let listed = self.ok(1, "xsan node list --output json").json();
        listed.as_array().expect("a list").iter().map(|node| node[field].as_str().expect("text").to_owned()).collect()
    }

    fn wait_for_nodes(&self, field: &str, wanted: &[&str]) {
        eventually(field, || match self.nodes(field) {
            found if found == wanted => Ok(()),
            found => Err(format!("{found:?}")),
        });
    }

    fn assert_unchanged(&self, host: usize) {
        assert!(!self.path(host, "lib/xsan/identity.json").exists(), "h{host} is a node");
        self.ok(host, "cmp -n 1048576 /dev/sdb /dev/zero");
    }

    fn edit(&self, host: usize, script: &str) {
        self.ok(host, &format!("sed -i '{script}' /var/lib/xsan/xsan.toml"));
    }

    fn start(&self, host: usize) {
        self.ok(host, "setsid xsan node run >>/var/lib/xsan/xsan.log 2>&1 </dev/null &");
        eventually("the daemon answers", || match self.run(host, "xsan node list") {
            listed if listed.code == 0 => Ok(()),
            listed => Err(listed.stderr),
        });
    }

    /// Ends the daemon that was started in the host's namespace.
    fn kill(&self, host: usize) {
        let path = self.path(host, "lib/xsan/pid");
        let Ok(pid) = std::fs::read_to_string(&path) else { return };
        // The number may be another process's by now.
        let mounts = || std::fs::read_to_string(format!("/proc/{}/mountinfo", pid.trim())).unwrap_or_default();
        let root = self.directory.dir();
        let own = root.parent().and_then(Path::file_name).expect("a name").to_string_lossy();
        if mounts().contains(&format!("{own}/")) {
            outcome(Command::new("kill").args(["-KILL", pid.trim()]));
            eventually("the daemon ends", || if mounts().is_empty() { Ok(()) } else { Err(pid.clone()) });
        }
        std::fs::remove_file(path).expect("removed");
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        (1..=self.network.hosts()).for_each(|host| self.kill(host));
    }
}

fn write(path: &Path, text: &str) {
    std::fs::create_dir_all(path.parent().expect("a directory")).expect("created");
    std::fs::write(path, text).expect("written");
}

#[test]
fn the_commands_of_the_first_cluster_page_work_as_printed() {
    let Some(site) = Site::new(3) else { return };
    let mut token = String::new();
    for line in include_str!("../../../docs/install/first-cluster.md").lines() {
        let prompt = line.trim().strip_prefix('h').and_then(|rest| rest.split_once("# "));
        let Some((Ok(host), command)) = prompt.map(|(host, command)| (host.parse(), command)) else { continue };
        let printed = site.ok(host, &command.replace("TOKEN", &token)).stdout;
        if let Some(new) = printed.split_whitespace().find(|word| word.starts_with("xsan1-")) {
            new.clone_into(&mut token);
        }
    }
    assert_eq!(site.nodes("name"), ["h1", "h2", "h3"]);
    assert_eq!(site.ok(1, "xsan volume stat vm1 --output json").json()["node"], "h2");
}

#[test]
fn cloned_machines_on_an_ipv6_only_network_form_a_cluster_with_the_defaults() {
    let Some(mut site) = Site::new(3) else { return };
    site.cloned_name = Some("debian");
    for host in 1..=3 {
        site.ok(host, &format!("ip -4 addr flush dev eth0 && ip addr add fd00:7::{host}/64 dev eth0 nodad"));
    }
    site.refused(1, &format!("{INIT} --listen 0.0.0.0:7400"), &["IPv6", "--listen"]);
    let join = site.init("");
    assert!(site.ok(2, &join).stderr.contains("--host"));
    site.ok(3, &format!("{join} --name third"));
    assert_eq!(site.nodes("name"), ["debian", "debian-fd00-7-2", "third"]);
    assert_eq!(site.nodes("host"), ["debian", "debian-fd00-7-2", "debian-fd00-7-3"]);
    site.ok(1, "xsan pool create --ec 2+1");
}

#[test]
fn a_join_checks_the_link_to_every_member_before_it_changes_anything() {
    let Some(site) = Site::new(3) else { return };
    let join = site.init("");
    site.ok(2, &join);
    let wrong_port = ["h1 cannot reach this host at 10.77.0.3:7401", "h2 cannot reach", "--address"];
    site.refused(3, &format!("{join} --address 10.77.0.3:7401"), &wrong_port);
    site.refused(3, &format!("{join} --address 10.77.0.2"), &["another program or host answers"]);
    site.ok(3, "ip route add unreachable 10.77.0.2");
    site.refused(3, &join, &["node h2: cannot reach 10.77.0.2:7400"]);
    site.ok(3, "ip route del unreachable 10.77.0.2");
    site.network.use_jumbo_frames();
    site.network.set_port_mtu(3, 1500);
    site.refused(3, &join, &["MTU"]);
    site.assert_unchanged(3);
    assert_eq!(site.nodes("name"), ["h1", "h2"]);
    site.network.set_port_mtu(3, 9000);
    site.ok(3, &join);
}

#[test]
fn a_daemon_that_cannot_start_is_reported_with_its_error_and_the_command_can_be_repeated() {
    let Some(site) = Site::new(2) else { return };
    site.refused(1, &format!("{INIT} --metrics-listen 0.0.0.0:7400"), &["already in use", "--metrics-listen"]);
    site.refused(1, &format!("{INIT} --listen 10.77.0.9:7400"), &["cannot listen on 10.77.0.9:7400"]);
    site.refused(1, &format!("{INIT} --address 10.77.0.1:7401"), &["not reachable at 10.77.0.1:7401"]);
    site.assert_unchanged(1);

    // No check looks for this.
    let obstacles = [1, 2].map(|host| site.path(host, "lib/xsan/nbd.sock"));
    obstacles.iter().for_each(|path| write(path, ""));
    let failure = ["failed to start", "nbd.sock", "run this command again"];
    site.refused(1, INIT, &failure);
    site.refused(1, &format!("{INIT} --rack r1"), &["an earlier attempt"]);
    std::fs::remove_file(&obstacles[0]).expect("removed");
    let join = site.init("--listen 0.0.0.0:7500");
    site.refused(1, INIT, &["already"]);
    site.refused(1, &format!("{join} --dir /var/lib/second --listen 0.0.0.0:7500"), &["already in use", "--listen"]);

    site.refused(2, &join, &failure);
    std::fs::remove_file(&obstacles[1]).expect("removed");
    site.ok(2, &format!("{join} --listen 0.0.0.0:7600"));
    assert_eq!(site.nodes("address"), ["10.77.0.1:7500", "10.77.0.2:7600"]);
}

#[test]
fn a_changed_setting_is_applied_or_refused() {
    let Some(site) = Site::new(2) else { return };
    let join = site.init("");
    site.ok(2, &format!("{join} --address 10.77.0.2:7401 --skip-network-checks --no-start"));
    site.edit(2, r#"s/:7401/:7400/; s/^name = .*/name = "edited"/"#);
    site.start(2);
    site.wait_for_nodes("state", &["up", "up"]);
    site.wait_for_nodes("name", &["h1", "edited"]);
    eventually("the name is recorded", || match site.run(2, "cat /var/lib/xsan/applied-name").stdout {
        name if name == "edited" => Ok(()),
        name => Err(name),
    });
    site.ok(1, "xsan node rename edited renamed");
    site.kill(2);

    site.ok(2, "cp /var/lib/xsan/xsan.toml /var/lib/good.toml");
    let changes = [
        (r#"s/^host = .*/host = "other"/"#, r#"restore `host = "h2"`"#),
        (r#"$a rack = "r1""#, "remove `rack`"),
        (r#"$a zone = "z1""#, "remove `zone`"),
        (r#"s/^name = .*/name = "h1"/"#, "another node has that name"),
        (r#"s/^address = .*/address = "[fd00::2]:7400"/"#, "IPv6"),
        (r#"$a socket_group = "no-such-group""#, "`socket_group`"),
        ("s/^workers = .*/workers = 100000/", "0 to 256"),
        ("$a wrokers = 2", "wrokers"),
    ];
    for (change, refusal) in changes {
        site.edit(2, change);
        site.refused(2, RUN, &[refusal]);
        site.ok(2, "cp /var/lib/good.toml /var/lib/xsan/xsan.toml");
    }
    site.refused(2, &format!("{RUN} --config /dev/zero"), &["1 MiB"]);
    write(&site.path(2, "lib/long.toml"), &"x".repeat(500_000));
    assert!(site.refused(2, &format!("{RUN} --config /var/lib/long.toml"), &["line 1"]).len() < 1000);

    // The unchanged file does not undo `node rename`.
    site.start(2);
    eventually("the outdated name is reported", || match site.run(2, "cat /var/lib/xsan/xsan.log").stdout {
        log if log.contains("the cluster has another name") => Ok(()),
        log => Err(log),
    });
    assert_eq!(site.nodes("name"), ["h1", "renamed"]);
}

#[test]
fn scan_and_init_agree_on_which_disks_are_usable() {
    let Some(site) = Site::new(1) else { return };
    let md: &[u8] = b"\xfc\x4e\x2b\xa9";
    let signed: [(&str, u64, &[u8], &str); 4] = [
        ("sdc", 65536, md, "RAID (md)"),
        ("sdd", 8192, md, "RAID (md)"),
        ("sde", 128 << 10, b"\x0c\xb1\xba", "ZFS"),
        ("sdf", 512, b"EFI PART", "backup GPT"),
    ];
    signed
        .iter()
        .for_each(|(name, from_end, magic, _)| site.add_disk(1, name, DISK_BYTES, &[(DISK_BYTES - from_end, magic)]));
    site.add_disk(1, "tiny", 1 << 20, &[]);
    for (name, attribute) in [("parted", "parted1/partition"), ("held", "holders/dm-0"), ("locked", "ro")] {
        site.add_disk(1, name, DISK_BYTES, &[]);
        write(&site.path(1, &format!("block/{name}/{attribute}")), "1");
    }
    let assert_scanned = |name: &str, state: &str, reason: &str| {
        let scanned = site.ok(1, "xsan device scan --output json").json();
        let disk = scanned.as_array().expect("a list").iter().find(|disk| disk["path"] == format!("/dev/{name}"));
        let is_right = |disk: &serde_json::Value| {
            disk["state"] == state
                && disk["usable"] == (state == "usable")
                && disk["reason"].to_string().contains(reason)
        };
        assert!(disk.is_some_and(is_right), "{name} should be {state}: {scanned}");
    };
    assert_scanned("sdb", "usable", "null");
    assert_scanned("tiny", "unsuitable", "smaller than");
    assert_scanned("locked", "unsuitable", "read-only");
    assert_scanned("parted", "not_blank", "parted1");
    assert_scanned("held", "in_use", "dm-0");
    for (name, .., what) in signed {
        assert_scanned(name, "not_blank", what);
        let error = site.refused(1, &format!("{INIT} --device /dev/{name}"), &[what]);
        site.ok(1, error.split('`').nth(1).expect("a command"));
        assert_scanned(name, "usable", "null");
    }
    site.ok(1, "ln -s sdb /dev/alias");
    site.refused(1, &format!("{INIT} --device /dev/sdb"), &["given twice"]);
    site.refused(1, &format!("{INIT} --device /dev/alias"), &["given twice", "/dev/sdb", "/dev/alias"]);
    site.assert_unchanged(1);

    site.ok(1, "xsan cluster init --device /dev/sdc --dir /var/lib/other --no-start");
    site.init("");
    assert_scanned("sdb", "this_cluster", "this cluster");
    assert_scanned("sdc", "other_cluster", "another XSAN cluster");
    site.refused(1, "xsan device add /dev/alias", &["already"]);
}
