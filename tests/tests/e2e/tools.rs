//! The tools that people put on a volume, on the real program: fio, libnbd, QEMU, a file system on a loop device.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{installed, name, succeed, tool};
use xsan_tests::{Cluster, Random, eventually};

const MIB: usize = 1 << 20;

fn uri(cluster: &Cluster, volume: &str) -> String {
    format!("nbd+unix:///{volume}?socket={}", cluster.dir().join("nbd.sock").display())
}

/// Data with holes, in a file beside the cluster.
fn image(cluster: &Cluster, random: &mut Random) -> PathBuf {
    let mut bytes = vec![0; 48 * MIB];
    for chunk in bytes.chunks_mut(MIB).step_by(3) {
        let length = random.between(1, MIB as u64) as usize;
        chunk[..length].fill_with(|| random.below(256) as u8);
    }
    let path = cluster.dir().with_extension("img");
    std::fs::write(&path, bytes).expect("an image");
    path
}

#[test]
fn fio_finds_what_it_wrote_while_nodes_come_and_go() {
    if !installed(&["fio"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "48MiB");
    let mut fio = tool("fio");
    fio.args(["--name=mix", "--ioengine=nbd", "--rw=randrw", "--rwmixread=30", "--iodepth=16", "--fsync=100"]);
    // As slow as a few nodes need to come and go.
    fio.args(["--bssplit=4k/60:16k/20:64k/20", "--size=48M", "--rate=8m", "--verify=crc32c", "--verify_fatal=1"]);
    fio.args([&format!("--uri={}", uri(&cluster, "vm1")), "--verify_backlog=500"]).current_dir(cluster.dir());
    let fio = std::thread::spawn(move || outcome(&mut fio));
    eventually("fio writes", || match cluster.ok(&["volume", "stat", "vm1"])["engine"]["writes"].as_u64() {
        Some(1..) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let mut under_load = 0;
    for nodes in [["n2", "n5"], ["n1", "n4"], ["n6", "n3"]].iter().cycle() {
        cluster.ok(&["node", "stop", nodes[0], "--crash"]);
        cluster.ok(&["node", "stop", nodes[1]]);
        under_load += usize::from(!fio.is_finished());
        nodes.iter().for_each(|node| drop(cluster.ok(&["node", "start", node])));
        cluster.wait_until_whole();
        if fio.is_finished() {
            break;
        }
    }
    let outcome = fio.join().expect("fio runs");
    assert_eq!(outcome.code, 0, "{outcome:?}");
    assert!(under_load > 0, "no node went while fio wrote");
}

#[test]
fn nbdsh_reads_any_bytes_it_wrote() {
    if !installed(&["nbdsh"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let script = r#"
import nbd, os
for structured in (True, False):
    h = nbd.NBD()
    h.set_request_structured_replies(structured)
    h.add_meta_context(nbd.CONTEXT_BASE_ALLOCATION)
    h.connect_uri(uri)
    assert h.get_structured_replies_negotiated() == structured
    disk = bytearray(h.pread(1 << 20, 0))
    # Beside blocks and sectors as well: who does not ask for block sizes may do so.
    for offset, length in ((3, 1), (510, 4), (4095, 2), (10000, 70001), (0, 4096), (300000, 262144)):
        data = os.urandom(length)
        h.pwrite(data, offset, nbd.CMD_FLAG_FUA if offset % 2 else 0)
        disk[offset:offset + length] = data
    for offset, length, flags in (
            (5, 3, 0), (8000, 9000, nbd.CMD_FLAG_NO_HOLE), (311296, 65536, nbd.CMD_FLAG_FAST_ZERO)):
        h.zero(length, offset, flags)
        disk[offset:offset + length] = bytes(length)
    h.flush()
    assert h.pread(1 << 20, 0) == disk
    assert h.pread(77, 9999) == disk[9999:10076]
    h.trim(1 << 19, 1 << 19)
    h.cache(1 << 19, 0)
    extents = []
    if structured:
        h.block_status(1 << 20, 0, lambda context, offset, found, error: extents.extend(found))
        assert sum(extents[::2]) == 1 << 20 and extents[-1] == nbd.STATE_HOLE | nbd.STATE_ZERO, extents
    for wrong in (lambda: h.pread(2, h.get_size() - 1), lambda: h.pwrite(b"xx", h.get_size() - 1)):
        h.set_strict_mode(0)
        try:
            wrong()
        except nbd.Error:
            continue
        raise AssertionError("beyond the end")
    h.shutdown()
"#;
    succeed("nbdsh", &["-c", &format!("uri = '{}'", uri(&cluster, "vm1")), "-c", script]);
}

#[test]
fn connections_over_tcp_share_a_volume_only_if_that_was_asked_for() {
    if !installed(&["nbdinfo"]) {
        return;
    }
    let port = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port").port();
    let address = format!("127.0.0.1:{port}");
    for (asked, code) in [(None, 2), (Some("--tcp-multi-conn"), 0)] {
        let options = ["--nodes", "1", "--device-size", "64MiB", "--listen", &address];
        let mut cluster = Cluster::new(&[&options[..], asked.as_slice()].concat());
        cluster.start();
        cluster.create_volume("vm1", "64MiB");
        cluster.ok(&["grant", "add", "vm1", "--network", "127.0.0.1"]);
        let can = |uri: &str| outcome(tool("nbdinfo").args(["--can", "multi-conn", uri])).code;
        assert_eq!(can(&format!("nbd://{address}/vm1")), code, "{asked:?}");
        assert_eq!(can(&uri(&cluster, "vm1")), 0, "on the unix socket always");
    }
}

#[test]
fn qemu_io_is_obeyed_with_all_its_flags() {
    if !installed(&["qemu-io"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let commands = [
        "write -P 1 0 8M",
        // Through to the disks.
        "write -f -P 2 1M 1M",
        "write -P 3 1537 513",
        "write -z 2M 1M",
        // It may be a hole.
        "write -z -u 3M 1M",
        // Only if it is fast.
        "write -z -n 4M 1M",
        "write -z -f 5242881 100",
        "discard 6M 1M",
        "flush",
        "aio_write -P 4 7M 64k",
        "aio_write -f -P 5 7236k 64k",
        "aio_write -z -u 7400k 64k",
        "aio_flush",
        "read -P 1 2050 1046526",
        "read -P 3 1537 513",
        "read -P 2 1M 1M",
        "read -P 0 2M 3M",
        "read -P 0 5242881 100",
        "read -P 1 5242981 1048475",
        "read -P 0 6M 1M",
        "read -P 4 7M 64k",
        "read -P 5 7236k 64k",
        "read -P 0 7400k 64k",
        "read -P 0 8M 56M",
        "map",
    ];
    let uri = uri(&cluster, "vm1");
    let run = |commands: &[&str]| {
        let arguments: Vec<&str> = commands.iter().flat_map(|command| ["-c", command]).collect();
        let reported = outcome(tool("qemu-io").args(["-f", "raw", &uri]).args(arguments));
        let is_well =
            reported.code == 0 && !["failed", "error", "rror:"].iter().any(|word| reported.stdout.contains(word));
        assert!(is_well && reported.stderr.is_empty(), "{reported:?}");
    };
    run(&commands);
    cluster.ok(&["node", "stop", "n2", "--crash"]);
    cluster.ok(&["node", "stop", "n5"]);
    let reads: Vec<&str> = commands.into_iter().filter(|command| command.starts_with("read")).collect();
    run(&reads);
}

#[test]
fn images_are_the_same_after_a_way_there_and_back() {
    if !installed(&["nbdcopy", "qemu-img"]) {
        return;
    }
    let cluster = Cluster::started();
    let image = image(&cluster, &mut Random::of_test());
    let (image, back) = (name(&image), name(&cluster.dir().with_extension("back")));
    let (image, back) = (image.as_str(), back.as_str());
    for volume in ["vm1", "vm2"] {
        cluster.create_volume(volume, "48MiB");
    }
    let (first, second) = (uri(&cluster, "vm1"), uri(&cluster, "vm2"));
    let compare = |one: &str, other: &str| succeed("qemu-img", &["compare", "-f", "raw", one, other]);

    succeed("nbdcopy", &["--flush", image, &first]);
    compare(image, &first);
    succeed("nbdcopy", &[&first, back]);
    succeed("cmp", &[image, back]);
    succeed("qemu-img", &["convert", "-n", "-f", "raw", "-O", "raw", &first, &second]);
    compare(image, &second);
    succeed("qemu-img", &["convert", "-f", "raw", "-O", "qcow2", &second, back]);
    succeed("qemu-img", &["compare", "-f", "raw", "-F", "qcow2", image, back]);
    let written = |volume| cluster.ok(&["volume", "stat", volume])["engine"]["write_bytes"].as_u64().expect("bytes");
    assert!(written("vm2") < 40 << 20, "holes stay holes: {}", written("vm2"));
}

/// A volume as a file, through FUSE, and a file system of it; both taken off at the end.
struct Mounted {
    fuse: PathBuf,
    files: PathBuf,
    server: Child,
}

impl Mounted {
    fn new(cluster: &Cluster, volume: &str) -> Self {
        let (fuse, files) = (cluster.dir().with_extension("fuse"), cluster.dir().with_extension("files"));
        for dir in [&fuse, &files] {
            std::fs::create_dir(dir).expect("a directory");
        }
        let mut nbdfuse = tool("nbdfuse");
        let server = nbdfuse.arg(fuse.join("disk")).arg(uri(cluster, volume)).stdin(Stdio::null()).spawn();
        let mounted = Self { fuse, files, server: server.expect("nbdfuse") };
        eventually("the volume is a file", || match mounted.disk().is_file() {
            true => Ok(()),
            false => Err("nothing there".into()),
        });
        mounted
    }

    fn disk(&self) -> PathBuf {
        self.fuse.join("disk")
    }

    fn mount(&self) {
        succeed("mount", &["-t", "ext4", "-o", "loop", &name(&self.disk()), &name(&self.files)]);
    }

    fn unmount(&self) {
        succeed("umount", &[&name(&self.files)]);
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        for dir in [&self.files, &self.fuse] {
            drop(outcome(tool("umount").arg(dir)));
        }
        // Ends by itself when its file is gone.
        drop(self.server.kill());
        drop(self.server.wait());
    }
}

#[test]
fn a_file_system_on_a_loop_device_keeps_its_files() {
    if !installed(&["nbdfuse", "mke2fs", "e2fsck", "mount", "/dev/fuse", "/dev/loop-control"]) {
        return;
    }
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mounted = Mounted::new(&cluster, "vm1");
    succeed("mke2fs", &["-q", "-t", "ext4", &name(&mounted.disk())]);
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let copy = mounted.files.join("docs");
    mounted.mount();
    succeed("cp", &["-r", &name(&source), &name(&copy)]);
    cluster.ok(&["node", "stop", "n3", "--crash"]);
    succeed("cp", &["-r", &name(&source), &name(&mounted.files.join("more"))]);
    mounted.unmount();
    cluster.ok(&["node", "stop", "n6"]);
    succeed("e2fsck", &["-fn", &name(&mounted.disk())]);
    mounted.mount();
    for copy in [copy, mounted.files.join("more")] {
        succeed("diff", &["-r", &name(&source), &name(&copy)]);
    }
    mounted.unmount();
}
