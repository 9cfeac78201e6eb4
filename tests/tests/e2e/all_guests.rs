//! One schedule backs up all guests, and one command restores a guest (docs/design/guest-backups.md). A script replaces `virsh`,
//! and files and sockets replace Proxmox VE.

use crate::backups::{content, noise};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use xsan_tests::cluster::outcome;
use xsan_tests::{Cluster, Outcome, eventually};

const MIB: usize = 1 << 20;
const UUID: &str = "11111111-1111-4111-8111-111111111111";

/// Each guest is a file `NAME.xml`. It runs if `NAME.runs` exists, and is unreadable while `NAME.broken` exists. A
/// definition goes to the file `defined`, and also becomes a guest if `defines` exists. Before that, `kills` kills the
/// caller, and `holds` makes it wait.
const VIRSH: &str = r#"#!/bin/sh
cd "${0%/*}" || exit
case $1 in
  list) for file in *.xml; do [ -e "$file" ] && echo "${file%.xml}"; done; exit 0 ;;
  define)
    [ -e refuses ] && { echo 'error: it is refused' >&2; exit 1; }
    [ -e kills ] && { kill -s KILL "$PPID"; exit 1; }
    while [ -e holds ]; do echo held >held; sleep 0.1; done
    cat "$3" >defined
    [ -e defines ] && cp defined "$(sed -n 's/.*<name>\([^<]*\)<.*/\1/p' defined).xml"
    exit 0 ;;
esac
[ -e "$3.xml" ] || { echo "error: failed to get domain '$3'" >&2; exit 1; }
[ -e "$3.broken" ] && { echo 'error: it is broken' >&2; exit 1; }
case $1 in
  domstate) if [ -e "$3.runs" ]; then echo 'running (booted)'; else echo 'shut off (shutdown)'; fi ;;
  dumpxml) cat "$3.xml" ;;
  domrename) sed "s/<name>$3</<name>$5</" "$3.xml" >renamed && mv renamed "$5.xml" && rm "$3.xml" ;;
  domfsfreeze) echo "freeze $3" >>log; echo 'Froze 1 filesystem(s)' ;;
  domfsthaw) echo "thaw $3" >>log; echo 'Thawed 1 filesystem(s)' ;;
esac
"#;

/// A cluster whose hypervisor has its files under `root`.
pub(crate) struct Site {
    pub cluster: Cluster,
    pub root: PathBuf,
    environment: [(&'static str, String); 2],
}

impl Site {
    fn cluster(options: &[&str]) -> Cluster {
        Cluster::new(&[&["--device-size", "2GiB"], options].concat())
    }

    fn new(mut cluster: Cluster) -> Self {
        let root = cluster.dir().with_extension("root");
        let path = format!("{}:{}", root.display(), std::env::var("PATH").unwrap_or_default());
        let environment = [("PATH", path), ("XSAN_HYPERVISOR_ROOT", root.display().to_string())];
        cluster.set_environment(environment.clone());
        cluster.start();
        std::fs::create_dir_all(root.join("nas")).expect("a folder");
        Self { cluster, root, environment }
    }

    pub fn with_libvirt() -> Self {
        Self::with_libvirt_in(&[])
    }

    /// `options` are those of `xsan dev`.
    pub fn with_libvirt_in(options: &[&str]) -> Self {
        Self::with_libvirt_on(Self::cluster(options))
    }

    /// Starts the cluster.
    pub fn with_libvirt_on(cluster: Cluster) -> Self {
        let site = Self::new(cluster);
        site.write("virsh", VIRSH);
        std::fs::set_permissions(site.root.join("virsh"), PermissionsExt::from_mode(0o755)).expect("a program");
        site
    }

    pub fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        let path = self.root.join(file);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(path, content).expect("a file");
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.root.join(file)).unwrap_or_default()
    }

    pub fn remove(&self, file: &str) {
        std::fs::remove_file(self.root.join(file)).expect("a file");
    }

    pub fn run(&self, words: &str) -> Outcome {
        outcome(self.cluster.client().args(words.split(' ')).current_dir(&self.root).envs(self.environment.clone()))
    }

    pub fn ok(&self, words: &str) -> Value {
        let done = self.run(words);
        assert_eq!(done.code, 0, "{words}: {done:?}");
        done.json()
    }

    /// Defines a libvirt guest, and creates its volumes unless they exist.
    pub fn define(&self, name: &str, volumes: &[&str], head: &str, devices: &str) {
        let disk = |(volume, target): (&&str, &str)| {
            self.run(&format!("volume create {volume} --size 8MiB"));
            self.ok(&format!("virt xml {volume} --target {target}"))["xml"].as_str().expect("a disk").to_owned()
        };
        let disks: String = volumes.iter().zip(["vda", "vdb"]).map(disk).collect();
        let xml = format!("<domain><name>{name}</name>{head}<devices>{disks}{devices}</devices></domain>");
        self.write(&format!("{name}.xml"), xml);
    }

    /// Waits until no attempt of the schedule `all` runs or is about to.
    fn wait_for(&self, what: &str, holds: impl Fn(&Value) -> bool) {
        eventually(what, || match self.ok("backup schedule show all") {
            seen if seen["running"].is_null() && !seen["last_success"].is_null() && holds(&seen) => Ok(()),
            seen => Err(seen.to_string()),
        });
    }

    /// The guest of each backup, sorted.
    fn stored(&self) -> Vec<String> {
        let listed = self.ok("backup list nas --guests");
        let names = listed.as_array().expect("a list").iter().filter_map(|backup| backup["guest"].as_str());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        names
    }

    pub fn health(&self) -> String {
        self.run("health").stdout
    }
}

const RUN: &str = "backup schedule run all --wait";

#[test]
fn one_schedule_follows_all_guests_and_one_failure_stops_no_other() {
    let site = Site::with_libvirt();
    let file = "<disk type='file'><source file='/a.img'/><target dev='vdc'/></disk>";
    site.define("db", &["db"], "", file);
    site.define("old", &["old"], "", "");
    site.define("scratch", &["scratch"], "", "");
    site.define("plain", &[], "", file);
    site.write("db.runs", "");
    site.ok("backup schedule set all --all-guests --exclude scratch --to nas --every 1d --keep 2");
    site.wait_for("the first run", |_| true);
    assert_eq!((site.stored(), site.read("log")), (vec!["db".into(), "old".into()], "freeze db\nthaw db\n".into()));
    // Both guests lack vdc, but db has a backup of the rest and need not be excluded.
    let (health, advice) = (site.run("health"), "backup schedule set all --exclude scratch --exclude plain");
    let words = ["guest plain", "vdc", &format!("{advice}`")];
    assert!(health.has_problem("PROTECTION_GAP", "db", &["vdc"]), "{health:?}");
    assert!(health.has_problem("BACKUP_GUEST_SKIPPED", "all", &words), "{health:?}");
    site.ok(advice);

    site.remove("old.xml");
    site.define("new", &["new"], "", "");
    site.write("db.broken", "");
    assert!(site.run(RUN).stderr.contains("guest db: "));
    let health = site.health();
    assert!(health.contains("it is broken") && !health.contains("guest plain"), "{health}");
    assert_eq!(site.stored(), ["db", "new", "old"]);
    site.remove("db.broken");
    site.wait_for("the retry", |seen| seen["last_failure"].is_null());
    assert_eq!(site.stored(), ["db", "db", "new", "old"], "only the guest that failed is retried");

    site.ok(RUN);
    site.ok(RUN);
    assert_eq!(site.stored(), ["db", "db", "new", "new", "old"], "a deleted guest keeps its backup");
    let snapshots = |volume: &str| site.ok(&format!("snapshot list {volume}")).as_array().map(Vec::len);
    eventually("only the bases stay", || match ["db", "new", "old"].map(snapshots) {
        [Some(1), Some(1), Some(0)] => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

#[test]
fn guests_that_share_a_volume_each_get_their_own_instant_and_history() {
    let site = Site::with_libvirt();
    site.define("a", &["a", "both"], "", "");
    site.define("b", &["b", "both"], "", "");
    site.ok("backup schedule set all --all-guests --to nas --every 1d --keep 2");
    site.wait_for("both guests", |seen| [0, 1].iter().all(|&it| !seen["guests"][it]["last_success_millis"].is_null()));
    site.ok(RUN);
    site.ok(RUN);
    assert_eq!(site.stored(), ["a", "a", "b", "b"]);
    site.ok("backup verify nas");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_is_restored_and_defined_with_its_uefi_variables_and_tpm_state() {
    let site = Site::with_libvirt();
    let (variables, data) = ([noise(4096), vec![0; 3 * MIB]].concat(), noise(MIB));
    let head = format!("<uuid>{UUID}</uuid><os><nvram>{}/elsewhere.fd</nvram></os>", site.root.display());
    let devices = "<interface><mac address='52:54:00:00:00:01'/></interface><tpm><backend type='emulator'/></tpm>";
    site.define("web", &["web-root"], &head, devices);
    site.write("elsewhere.fd", &variables);
    let tpm = |uuid: &str| format!("var/lib/libvirt/swtpm/{uuid}/tpm2/tpm2-00.permall");
    site.write(&tpm(UUID), "keys");
    site.cluster.guest("web-root").await.write(0, &data, 0).await.expect("a write");
    for words in ["virt backup web --to nas", "backup schedule set one --guest web --to nas --every 1d"] {
        assert!(site.run(words).stderr.contains("--allow-plain"), "{words}");
    }
    site.ok("backup schedule set all --all-guests --to nas --every 1d");
    assert!(site.run(RUN).stderr.contains("--allow-plain") && site.stored().is_empty());
    site.ok("backup schedule set all --allow-plain");
    site.wait_for("the first run", |_| true);
    assert!(site.run("health").has_problem("BACKUP_UNENCRYPTED", "all", &["TPM", "guest web"]), "{}", site.health());

    assert_eq!(site.run("virt restore web --from nas --suffix=-2").code, 5, "the guest exists");
    assert_eq!(site.run("virt restore web --from nas --name ../x --suffix=-2").code, 2);
    assert_eq!(site.ok("virt restore web --from nas --name copy")["volumes"], json!(["copy-root"]));
    assert!(content(&site.cluster, "copy-root", MIB).await[..MIB] == data[..]);
    let (xml, nvram) = (site.read("defined"), site.root.join("var/lib/libvirt/qemu/nvram/copy_VARS.fd"));
    assert!(xml.contains("<name>copy</name>") && xml.contains("name='copy-root'"), "{xml}");
    assert!(xml.contains(&nvram.display().to_string()) && !xml.contains(UUID) && !xml.contains("52:54"), "{xml}");
    assert!(std::fs::read(&nvram).expect("the variables") == variables);
    let state = tpm(&xml.split_once("<uuid>").expect("a UUID").1[..UUID.len()]);
    assert_eq!(site.read(&state), "keys");
    let mode = |path: PathBuf| path.metadata().expect("a file").permissions().mode() & 0o777;
    assert_eq!([mode(nvram), mode(site.root.join(state))], [0o600; 2]);

    let manual = site.run("virt backup web --to nas");
    assert!(manual.stderr.contains("in plain text") && manual.json()["has_host_files"] == true, "{manual:?}");
    site.remove("web.xml");
    site.write(&tpm(UUID), "later keys");
    assert!(site.run("virt restore web --from nas --suffix=-2").stderr.contains("tpm2 already exists"));
    std::fs::remove_dir_all(site.root.join("var/lib/libvirt/swtpm").join(UUID)).expect("a folder");
    site.ok("virt restore web --from nas --suffix=-2");
    assert!(site.read("defined").contains("52:54") && site.read(&tpm(UUID)) == "keys");

    std::fs::remove_dir_all(site.root.join("nas/guest-files")).expect("a folder");
    assert_eq!(site.run("backup verify nas").code, 3);
    assert_eq!(site.run("backup schedule verify all --wait").code, 3);
    assert!(site.run("virt restore web --from nas --name third").stderr.contains("--skip-damaged"));
}

#[test]
fn a_backup_that_lacks_a_volume_of_its_guest_is_kept_but_fails() {
    let site = Site::with_libvirt();
    site.define("db", &["root", "data"], "", "");
    site.ok("volume rename data moved");
    let partial = site.run("virt backup db --to nas");
    assert!(partial.code == 2 && site.stored() == ["db"], "{partial:?}");
}

#[test]
fn only_an_encrypted_repository_has_the_password_of_a_console_and_no_restore_opens_it() {
    let site = Site::with_libvirt();
    site.define("db", &["db"], "", "<graphics type='vnc' passwdValidTo='2099-01-01T00:00:00' passwd='hunter2'/>");
    site.write("keyed/key", "a passphrase");
    site.ok("virt backup db --to keyed --key-file keyed/key");
    assert_eq!(site.ok("backup definition db --from keyed --key-file keyed/key")["xml"], site.read("db.xml"));
    site.ok("virt backup db --to nas");
    site.ok("virt restore db --from nas --name copy");
    let xml = site.read("defined");
    assert!(!xml.contains("hunter2") && !xml.contains("2099-") && xml.contains("passwdValidTo='1970-"), "{xml}");
}

#[test]
fn the_tpm_of_proxmox_needs_consent_as_a_bare_volume_and_stops_no_other_volume_of_a_schedule() {
    let site = Site::new(Site::cluster(&[]));
    for (volume, size) in [("t.vm-100-disk-0", "8MiB"), ("t.vm-100-disk-1", "4MiB"), ("t.vm-100-cloudinit", "4MiB")] {
        site.cluster.create_volume(volume, size);
    }
    for words in
        ["backup create t.vm-100-disk-1 --to nas", "backup schedule set all t.vm-100-disk-1 --to nas --every 1d"]
    {
        assert_eq!(site.run(words).code, 2, "{words}");
    }
    site.ok("backup schedule set all t.vm-100-disk-0 t.vm-100-cloudinit --to nas --every 1d");
    site.wait_for("the first run", |_| true);
    site.ok("volume rename t.vm-100-cloudinit t.vm-100-disk-2");
    assert_ne!(site.run(RUN).code, 0);
    let listed = site.ok("backup list nas");
    let count = |name: &str| listed.as_array().expect("a list").iter().filter(|it| it["volume"] == name).count();
    assert!(count("t.vm-100-disk-0") >= 2 && count("t.vm-100-disk-2") == 0, "{listed}");
    let health = site.health();
    assert!(health.contains("BACKUP_UNENCRYPTED") && health.contains("t.vm-100-disk-2"), "{health}");

    // A series that exists continues.
    site.ok("backup create t.vm-100-disk-1 --to nas --allow-plain");
    site.ok("backup create t.vm-100-disk-1 --to nas");
}

#[test]
fn no_volume_is_mapped_where_lvm_would_find_the_volume_groups_of_guests() {
    let site = Site::new(Site::cluster(&[]));
    site.write("lvmconfig", "#!/bin/sh\necho 'global_filter=\"a|.*|\"'\n");
    std::fs::set_permissions(site.root.join("lvmconfig"), PermissionsExt::from_mode(0o755)).expect("a program");
    assert_eq!(site.run("volume map missing").code, 2);
    let refused = site.run("proxmox --prefix t --storage tank --config-dir none activate vm-100-disk-0");
    assert!(refused.code == 2 && refused.stderr.contains("global_filter"), "{refused:?}");
    site.write("lvmconfig", "#!/bin/sh\necho 'global_filter=[\"a|.*|\",\"r|^/dev/nbd|\"]'\n");
    assert_eq!(site.run("volume map missing").code, 2, "the first pattern decides");
    site.write("lvmconfig", "#!/bin/sh\necho 'global_filter=\"r|^/dev/nbd|\"'\n");
    assert_eq!(site.run("volume map missing").code, 4, "only now is the volume looked for");
}

/// Serves QMP or the guest agent's protocol, and logs each command.
fn serve(socket: PathBuf, log: Arc<Mutex<Vec<String>>>) {
    let listener = UnixListener::bind(socket).expect("a socket");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(stream.try_clone().expect("a socket")).split(b'\n');
            for line in lines.map_while(Result::ok) {
                let request: Value = serde_json::from_slice(line.strip_prefix(&[0xff]).unwrap_or(&line)).expect("JSON");
                let command = request["execute"].as_str().expect("a command");
                let (prefix, result): (&[u8], _) = match command {
                    "guest-sync-delimited" => (b"{\"return\": 7}\n\xff", request["arguments"]["id"].clone()),
                    "guest-fsfreeze-status" => (b"", json!("thawed")),
                    "query-status" => (b"", json!({ "running": true })),
                    "qmp_capabilities" => (b"", json!({})),
                    _ => {
                        log.lock().expect("the log").push(command.to_owned());
                        (b"", json!(1))
                    }
                };
                let _ = stream.write_all(&[prefix, format!("{}\n", json!({ "return": result })).as_bytes()].concat());
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guests_of_proxmox_are_backed_up_and_restored_under_a_new_number() {
    let (site, data, log) = (Site::new(Site::cluster(&[])), noise(MIB), Arc::default());
    let admin = site.cluster.home().join("admin.sock");
    site.write("etc/pve/storage.cfg", format!("xsan: tank\n\txsan-prefix t\n\txsan-socket {}\n", admin.display()));
    site.write("etc/pve/priv/storage/tank.xsan-owner", "0123456789abcdef0123456789abcdef\n");
    for disk in ["100-disk-0", "100-disk-1", "100-disk-2", "100-disk-3", "101-disk-0"] {
        site.cluster.create_volume(&format!("t.vm-{disk}"), "8MiB");
    }
    site.cluster.guest("t.vm-100-disk-2").await.write(0, &data, 0).await.expect("a write");
    let config = "agent: 1\ncipassword: hunter2\nefidisk0: tank:vm-100-disk-0\nnet0: virtio=BC:24:11:00:00:01\nscsi0: tank:vm-100-disk-1\n\
                  scsi1: tank:vm-100-disk-3,backup=0\ntpmstate0: tank:vm-100-disk-2,version=v2.0\n\n[old]\nmemory: 1\n";
    site.write("etc/pve/qemu-server/100.conf", config);
    site.write("etc/pve/firewall/100.fw", "[OPTIONS]\n");
    site.write("etc/pve/qemu-server/101.conf", "lock: rollback\nscsi0: tank:vm-101-disk-0\n");
    site.write("etc/pve/lxc/102.conf", "rootfs: tank:vm-102-disk-0\n");
    site.write("run/qemu-server/100.pid", "");
    ["qmp", "qga"]
        .iter()
        .for_each(|kind| serve(site.root.join(format!("run/qemu-server/100.{kind}")), Arc::clone(&log)));

    site.ok("backup schedule set all --all-guests --to nas --every 1d --allow-plain");
    site.wait_for("the first run", |_| true);
    let health = site.health();
    assert!(health.contains("locked guest 101 (rollback)") && health.contains("102: it is a container"), "{health}");
    let listed = site.ok("backup list nas --guests");
    let targets = [0, 1, 2, 3].map(|disk| listed[0]["disks"][disk]["target"].as_str());
    assert_eq!(targets, [Some("efidisk0"), Some("scsi0"), Some("tpmstate0"), None], "{listed}");
    assert_eq!((&listed[0]["consistency"], &listed[1]), (&json!("frozen"), &Value::Null));
    assert_eq!(*log.lock().expect("the log"), ["guest-fsfreeze-freeze", "guest-fsfreeze-thaw"]);

    let shown = site.ok("virt show 100");
    assert_eq!((&shown["protection"], &shown["omissions"]), (&json!("partial"), &json!(["disk scsi1 has backup=0"])));
    assert!(!site.run("health").has_problem("PROTECTION_GAP", "100", &[]), "{}", site.health());

    assert_eq!(site.run("virt restore 100 --from nas").code, 5);
    assert_eq!(site.run("virt restore 100 --from nas --vmid 102").code, 5);
    assert_ne!(site.run("virt restore 100 --from nas --vmid 105 --pool none").code, 0);
    site.ok("virt restore 100 --from nas --vmid 105");
    assert!(content(&site.cluster, "t.vm-105-disk-2", MIB).await[..MIB] == data[..]);
    let new = site.read("etc/pve/qemu-server/105.conf");
    assert!(new.contains("\ntpmstate0: tank:vm-105-disk-2,version=v2.0\n") && new.contains("\n#scsi1"), "{new}");
    assert!(!new.contains("00:00:01") && !new.contains("[old]") && !new.contains("lock"), "{new}");
    assert!(!new.contains("hunter2"), "{new}");
    assert_eq!(site.read("etc/pve/firewall/105.fw"), "[OPTIONS]\n");
    let owned = site.run("volume list").json();
    let volume = owned.as_array().and_then(|all| all.iter().find(|volume| volume["name"] == "t.vm-105-disk-0"));
    assert!(volume.is_some_and(|volume| volume.to_string().contains("0123456789abcdef")), "{owned}");
}
