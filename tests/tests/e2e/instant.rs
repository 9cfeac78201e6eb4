//! Volumes that are used while they are restored or imported (docs/use/instant.md).

use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Child;
use xsan_tests::{Cluster, Hosts, eventually, tools, wait};

const MIB: usize = 1 << 20;

fn words(text: &str) -> Vec<&str> {
    text.split(' ').collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

/// Runs `qemu-io` on a volume, through the node in `dir`. Returns whether all commands have succeeded.
fn io(dir: &Path, volume: &str, commands: &[&str]) -> bool {
    let uri = format!("nbd+unix:///{volume}?socket={}", dir.join("nbd.sock").display());
    let arguments = commands.iter().flat_map(|command| ["-c", command]).chain(["-f", "raw", &uri]);
    tools::tool("qemu-io").args(arguments).output().expect("qemu-io runs").status.success()
}

/// A raw image whose first 8 MiB are filled with 1 to 8, followed by a hole and 512 bytes of 9.
fn image(dir: &Path) -> PathBuf {
    use std::os::unix::fs::FileExt;
    let path = dir.join("disk.raw");
    let file = std::fs::File::create(&path).expect("created");
    file.write_all_at(&(1..=8).flat_map(|byte| vec![byte; MIB]).collect::<Vec<u8>>(), 0).expect("written");
    file.write_all_at(&[9; 512], 64 << 20).expect("written");
    path
}

/// The content of [`image`] from its fifth MiB on.
const REST: [&str; 4] = ["read -P 5 4M 1M", "read -P 8 7M 1M", "read -P 0 8M 56M", "read -P 9 64M 512"];

/// Waits for a health problem, and returns its message.
fn problem(status: impl Fn() -> Value, code: &str, part: &str) -> String {
    let mut found = String::new();
    eventually(code, || {
        let problems = status()["problems"].clone();
        let mut all = problems.as_array().into_iter().flatten();
        let problem = all.find(|it| it["code"] == code && text(&it["message"]).contains(part));
        problem.map(|it| found = text(&it["message"]).to_owned()).ok_or_else(|| problems.to_string())
    });
    found
}

/// An nbdkit that fails two kinds of reads while the file `gate` exists: all of 7M to 7M + 64k, and those of several blocks where the
/// test writes, which keeps these blocks unfetched for a while.
struct Server(Child);

impl Server {
    fn start(socket: &Path, image: &Path, gate: &Path) -> Self {
        let (image, gate) = (image.display(), gate.display());
        let size = format!("get_size=stat -c %s {image}");

        let read = format!(
            "pread=from=$(($4 >> 10)) to=$((($3 + $4) >> 10)); meets() {{ [ $to -gt $1 ] && [ $from -lt $2 ]; }}; \
             if [ -e {gate} ] && {{ meets 7168 7232 || {{ [ $3 -gt 4096 ] && {{ meets 5120 5312 || meets 6144 6148; }}; }}; }}; \
             then echo EIO >&2; exit 1; fi; \
             dd if={image} skip=$4 count=$3 iflag=count_bytes,skip_bytes bs=1M status=none"
        );
        Self::run("nbdkit", socket, &["--exit-with-parent", "-r", "-U", &tools::name(socket), "eval", &size, &read])
    }

    fn run(program: &str, socket: &Path, arguments: &[&str]) -> Self {
        let _ = std::fs::remove_file(socket);
        let server =
            Self(tools::tool(program).args(arguments).stderr(std::process::Stdio::null()).spawn().expect("it runs"));
        eventually("the server listens", || socket.exists().then_some(()).ok_or_else(String::new));
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn writes_to_an_imported_export_survive_a_failover_and_the_loss_of_the_source() {
    if !tools::installed(&["qemu-io", "nbdkit"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    let home = hosts.dir(1).parent().expect("a parent").to_owned();
    let (image, socket, gate) = (image(&home), home.join("source.sock"), home.join("gate"));
    std::fs::write(&gate, "").expect("created");
    let server = Server::start(&socket, &image, &gate);
    let uri = format!("nbd+unix:///?socket={}", socket.display());
    let volume = hosts.ok(1, &["volume", "import", &uri, "vm", "--instant", "--size", "128MiB"]);
    let job = text(&volume["source"]["job"]);
    // Host 2 reads the source through host 1.
    let changes = ["write -P 20 5M 64k", "discard 5184k 64k", "write -z 5248k 64k", "write -P 21 6291968 512"];
    assert!(io(&hosts.dir(2), "vm", &[&changes[..], &["read -P 1 0 1M", "read -P 0 100M 1M"]].concat()));
    let written = ["read -P 20 5M 64k", "read -P 0 5184k 128k", "read -P 7 6M 512", "read -P 21 6291968 512"];
    problem(|| hosts.status(3), "VOLUME_FETCH_WAITS", "up to 64 KiB of the source cannot be read");
    assert!(!io(&hosts.dir(2), "vm", &["read 7M 64k"]), "a damaged part is no hole");
    let refused = hosts.run(3, &words("snapshot create vm"));
    assert!(refused.code != 0 && refused.stderr.contains(&format!("job wait {job}")), "{}", refused.stderr);

    drop(server);
    hosts.kill(2);
    eventually("host 3 serves it", || io(&hosts.dir(3), "vm", &written).then_some(()).ok_or_else(String::new));
    problem(|| hosts.status(3), "VOLUME_FETCH_WAITS", "source.sock: ");
    let blocked = std::thread::spawn({
        let dir = hosts.dir(3);
        move || io(&dir, "vm", &["read -P 8 7M 4k"])
    });
    problem(|| hosts.status(3), "VOLUME_WAITS", "source");
    let other = home.join("other.raw");
    std::fs::File::create(&other).and_then(|file| file.set_len((64 << 20) + 512)).expect("created");
    assert!(hosts.run(3, &["volume", "source", "set", "vm", &other.display().to_string()]).stderr.contains("differs"));
    hosts.ok(3, &["volume", "source", "set", "vm", &image.display().to_string()]);
    assert_eq!(hosts.ok(1, &["job", "wait", job])["state"], "succeeded");
    assert!(blocked.join().expect("no panic"), "the read has waited for the source");
    std::fs::remove_file(&image).expect("removed");
    assert!(io(&hosts.dir(1), "vm", &[&written[..], &REST, &["read -P 6 5312k 832k"]].concat()));
    assert!(hosts.ok(1, &words("volume stat vm"))["source"].is_null());
    hosts.ok(3, &words("snapshot create vm"));
}

#[test]
fn an_export_is_reconnected_after_an_error_needs_no_map_and_must_outlast_its_first_client() {
    if !tools::installed(&["qemu-io", "qemu-nbd", "nbdkit"]) {
        return;
    }
    let cluster = Cluster::started();
    let (dir, socket) = (cluster.dir(), cluster.dir().join("source.sock"));
    let [image, session, at] = [&image(&dir), &dir.join("session"), &socket].map(|path| tools::name(path));
    let import =
        |name: &str| cluster.run(&["volume", "import", &format!("nbd+unix:///?socket={at}"), name, "--instant"]);
    let _once = Server::run("qemu-nbd", &socket, &["-r", "-f", "raw", "-k", &at, &image]);
    let refused = import("no");
    assert!(refused.code == 2 && refused.stderr.contains("--persistent"), "{refused:?}");

    // As with nbdkit's ssh plugin, a connection fails for good when its session has ended.
    std::fs::write(&session, "1").expect("written");
    let (open, size) = (format!("open=cat {session}"), format!("get_size=stat -c %s {image}"));
    let read = format!(
        "pread=[ $2 = $(cat {session}) ] || exit 1; dd if={image} skip=$4 count=$3 iflag=count_bytes,skip_bytes bs=1M status=none"
    );
    let arguments = ["--exit-with-parent", "-r", "-U", &at, "eval", &open, &size, &read, "extents=exit 1"];
    let _server = Server::run("nbdkit", &socket, &arguments);
    cluster.ok(&words("job pause fetch"));
    let job = import("vm").json()["source"]["job"].clone();
    assert!(!cluster.ok(&words("virt xml vm")).to_string().contains("physical_block_size"), "it is not empty");
    assert!(io(&dir, "vm", &["read -P 1 0 4k"]));
    std::fs::write(&session, "2").expect("written");
    assert!(io(&dir, "vm", &REST[..2]));
    cluster.ok(&words("job resume fetch"));
    cluster.ok(&["job", "wait", text(&job)]);
    assert!(io(&dir, "vm", &REST));
}

#[test]
fn a_changed_image_fails_until_it_is_given_up() {
    if !tools::installed(&["qemu-io", "qemu-img", "qemu-nbd"]) {
        return;
    }
    let cluster = Cluster::started();
    let (dir, raw) = (cluster.dir(), image(&cluster.home()));
    let [raw, qcow2] = [raw.clone(), raw.with_extension("qcow2")].map(|path| path.display().to_string());
    tools::succeed("qemu-img", &["convert", "-O", "qcow2", &raw, &qcow2]);
    let job = cluster.ok(&["volume", "import", &qcow2, "whole", "--instant"]);
    assert!(io(&dir, "whole", &REST));
    if let Some(job) = job["source"]["job"].as_str() {
        cluster.ok(&["job", "wait", job]);
    }
    assert!(io(&dir, "whole", &REST));
    tools::succeed("gzip", &["-k", &qcow2]);
    assert!(cluster.run(&["volume", "import", &format!("{qcow2}.gz"), "no", "--instant"]).stderr.contains("in place"));

    cluster.ok(&words("job pause fetch"));
    let job = cluster.ok(&["volume", "import", &raw, "vm", "--instant"])["source"]["job"].clone();
    assert!(io(&dir, "vm", &["read -P 1 0 64k", "write -P 20 1M 64k"]));
    tools::succeed("qemu-io", &["-f", "raw", "-c", "write -P 30 6100k 4k", &raw]);
    assert!(!io(&dir, "vm", &["read 4M 4k"]));
    cluster.ok(&words("job resume fetch"));
    problem(|| cluster.status(), "VOLUME_FETCH_WAITS", "has changed");
    assert!(cluster.run(&["volume", "source", "set", "vm", &raw]).stderr.contains("has changed"));
    assert_eq!(cluster.run(&words("volume source give-up vm")).error_code(), "would_lose_data");
    cluster.ok(&words("volume source give-up vm --accept-data-loss"));
    wait::for_canceled_job(|arguments| cluster.run(arguments), text(&job));
    assert!(io(&dir, "vm", &["read -P 20 1M 64k", "read -P 0 4M 60M"]));
    assert!(cluster.ok(&words("volume stat vm"))["suspect"].is_string());
}

#[test]
fn a_backup_that_is_pruned_during_its_instant_restore_is_restored_whole() {
    if !tools::installed(&["qemu-io"]) {
        return;
    }
    let mut cluster = Cluster::started();
    let (dir, nas) = (cluster.dir(), cluster.home().join("nas"));
    let run = |cluster: &Cluster, text: &str| cluster.ok(&words(&text.replace("NAS", &nas.display().to_string())));
    std::fs::create_dir(&nas).expect("created");
    run(&cluster, &format!("volume import {} old", image(&cluster.home()).display()));
    let backup = run(&cluster, "backup create old --to NAS")["id"].clone();
    run(&cluster, "job pause fetch");
    let restore =
        |name| run(&cluster, &format!("backup restore old {name} --from NAS --instant"))["source"]["job"].clone();
    let (job, purged) = (restore("vm"), restore("purged"));
    run(&cluster, &format!("backup prune NAS {} --yes", text(&backup)));
    assert!(io(&dir, "vm", &["write -P 20 1M 64k", "write -z 2M 64k", "flush"]));
    run(&cluster, "volume delete purged --yes --now");
    wait::for_canceled_job(|arguments| cluster.run(arguments), text(&purged));
    let free = run(&cluster, "pool stat default")["free_bytes"].as_u64().expect("a number");
    run(&cluster, &format!("volume create hog --size {}MiB --space-reservation 100", (free >> 20) * 96 / 100));
    cluster.kill();
    cluster.start();
    let content = [&["read -P 20 1M 64k", "read -P 0 2M 64k", "read -P 3 2112k 960k"][..], &REST].concat();
    assert!(io(&dir, "vm", &content[..4]));
    problem(|| cluster.status(), "VOLUME_FETCH_WAITS", "less than 5 % free");
    run(&cluster, "job resume fetch");
    run(&cluster, "volume delete hog --yes --now");
    assert_eq!(run(&cluster, &format!("job wait {}", text(&job)))["state"], "succeeded");
    run(&cluster, "backup prune NAS --yes");
    let files = tools::succeed("find", &[&nas.display().to_string(), "-type", "f", "-size", "+0"]);
    assert_eq!(files.lines().count(), 1, "only the head is left: {files}");
    assert!(io(&dir, "vm", &content));
}
