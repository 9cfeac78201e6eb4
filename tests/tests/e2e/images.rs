//! Images become volumes, and volumes images: `xsan volume import` and `export`.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::tools::{installed, name, succeed, tool};
use xsan_tests::{Cluster, Outcome, Random, eventually};

const MIB: usize = 1 << 20;
const INVALID: i32 = 2;
const NOT_FOUND: i32 = 4;
const EXISTS: i32 = 5;
const NO_SPACE: i32 = 6;
const UNAVAILABLE: i32 = 7;
const CORRUPT: i32 = 9;
const INTERRUPTED: i32 = 10;

/// A file beside the cluster, which goes with it.
fn beside(cluster: &Cluster, name: &str) -> PathBuf {
    let folder = cluster.dir().with_extension("images");
    std::fs::create_dir_all(&folder).expect("a folder");
    folder.join(name)
}

/// A third of it is data; the rest are holes.
fn raw_image(cluster: &Cluster, bytes: usize) -> PathBuf {
    let mut random = Random::of_test();
    let path = beside(cluster, "disk.raw");
    let file = std::fs::File::create(&path).expect("a file");
    file.set_len(bytes as u64).expect("its size");
    for at in (0..bytes).step_by(3 * MIB) {
        let data: Vec<u8> = (0..MIB.min(bytes - at)).map(|_| random.below(256) as u8).collect();
        std::os::unix::fs::FileExt::write_all_at(&file, &data, at as u64).expect("written");
    }
    path
}

/// `xsan volume …` as a process, to be fed, read or ended.
fn volume(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.arg("--admin").arg(cluster.home().join("admin.sock")).args(["--output", "json", "volume"]).args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn end(child: Child) -> Outcome {
    let output = child.wait_with_output().expect("it ends");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Outcome { code: output.status.code().unwrap_or(-1), stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

fn interrupt(child: &Child, signal: &str) {
    succeed("kill", &[signal, &child.id().to_string()]);
}

/// It has this code, says this, and has made no volume.
fn assert_refused(cluster: &Cluster, outcome: &Outcome, code: i32, words: &str) {
    assert_eq!(outcome.code, code, "{outcome:?}");
    assert!(outcome.stderr.contains(words), "{words}: {outcome:?}");
    assert_eq!(cluster.run(&["volume", "stat", "new"]).code, NOT_FOUND, "no volume is left: {outcome:?}");
}

fn files(folder: &Path) -> Vec<String> {
    let files = std::fs::read_dir(folder).expect("a folder").map(|file| file.expect("a file").file_name());
    let mut names: Vec<String> = files.map(|name| name.to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn an_image_of_any_format_comes_back_as_it_went() {
    if !installed(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let cluster = Cluster::started();
    let raw = name(&raw_image(&cluster, 20 * MIB + 512));
    for format in ["raw", "qcow2", "vmdk", "vhdx", "vdi", "vpc"] {
        let (image, back) = (beside(&cluster, &format!("there.{format}")), beside(&cluster, &format!("back.{format}")));
        let (image, back) = (name(&image), name(&back));
        succeed("qemu-img", &["convert", "-f", "raw", "-O", format, &raw, &image]);
        cluster.ok(&["volume", "import", &image, format]);
        let made = cluster.ok(&["volume", "export", format, &back]);
        assert_eq!(made["format"], format);
        succeed("qemu-img", &["compare", "-f", "raw", "-F", format, &raw, &back]);
        let again = cluster.ok(&["volume", "import", &back, &format!("{format}2")]);
        assert_eq!(again["size"], made["size"], "{format}: the image has the size of the volume");
        let stored = made["stored_bytes"].as_u64().expect("bytes");
        assert!(stored < 14 << 20, "{format}: its holes take {stored}");
    }
}

#[test]
fn an_incomplete_image_is_refused() {
    if !installed(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let cluster = Cluster::started();
    let raw = name(&raw_image(&cluster, 20 * MIB));
    let refused = |image: &Path, code, words| {
        let import = cluster.run(&["volume", "import", &name(image), "new", "--trusted"]);
        assert_refused(&cluster, &import, code, words);
    };
    let open = |path: &Path| std::fs::File::options().write(true).open(path).expect("a file");
    for (format, options, file) in [
        ("qcow2", &[][..], "cut.qcow2"),
        ("qcow", &[], "cut.qcow"),
        ("vdi", &[], "cut.vdi"),
        ("vpc", &[], "cut.vpc"),
        ("vmdk", &[], "cut.vmdk"),
        ("vmdk", &["-o", "subformat=monolithicFlat"], "cut-flat.vmdk"),
    ] {
        let image = beside(&cluster, &format!("cut.{format}"));
        succeed("qemu-img", &[&["convert", "-f", "raw", "-O", format], options, &[&raw, &name(&image)]].concat());
        // Less than a cluster, which `qemu-img check` accepts.
        let file = open(&beside(&cluster, file));
        file.set_len(file.metadata().expect("a file").len() - 20_000).expect("cut");
        refused(&image, CORRUPT, "truncated");
    }

    // QEMU reads wrong bytes from a compressed cluster that is cut short.
    shell(&cluster, "seq 99999 >text.raw; truncate -s 576K text.raw; qemu-img convert -c -O qcow2 text.raw c.qcow2");
    cluster.ok(&["volume", "import", &name(&beside(&cluster, "c.qcow2")), "intact"]);
    shell(&cluster, "truncate -s -3000 c.qcow2");
    refused(&beside(&cluster, "c.qcow2"), CORRUPT, "the image needs at least");

    let child = beside(&cluster, "child.vhd");
    succeed("qemu-img", &["create", "-q", "-f", "vpc", &name(&child), "1M"]);
    std::os::unix::fs::FileExt::write_all_at(&open(&child), &[4], 63).expect("the disk type");
    refused(&child, INVALID, "differencing VHD");
}

#[test]
fn an_import_has_all_current_data_of_a_disk_or_names_the_file_that_does() {
    if !installed(&["qemu-img", "qemu-nbd", "qemu-io", "gzip"]) {
        return;
    }
    let cluster = Cluster::started();
    let import = |file: &str, more: &[&str]| {
        cluster.run(&[&["volume", "import", &name(&beside(&cluster, file))], more].concat())
    };
    shell(
        &cluster,
        "yes | head -c 1M >a.raw
         qemu-img convert -O vpc -o subformat=fixed,force_size=on a.raw a.vhd
         qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse a.raw vm.vmdk
         qemu-img create -q -f vmdk -b vm.vmdk -F vmdk vm-000001.vmdk
         qemu-io -c 'write -P 7 0 512' vm-000001.vmdk; qemu-img convert vm-000001.vmdk current.raw
         cp a.raw 4kn.raw; qemu-img create -q -f qcow2 -b 4kn.raw -F raw 4kn.qcow2",
    );
    let change = |file: &str, edit: &dyn Fn(&mut [u8])| {
        let mut bytes = std::fs::read(beside(&cluster, file)).expect("read");
        edit(&mut bytes);
        std::fs::write(beside(&cluster, file), bytes).expect("written");
    };
    // As Virtual PC writes it: with a disk geometry that is smaller than the disk.
    change("a.vhd", &|bytes| {
        let footer = &mut bytes[MIB..];
        footer[28..32].copy_from_slice(b"vpc ");
        footer[56..60].copy_from_slice(&[0, 30, 4, 17]);
        footer[64..68].fill(0);
        let sum: u32 = footer.iter().copied().map(u32::from).sum();
        footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    });
    assert_eq!(import("a.vhd", &["vhd"]).code, 0);
    assert_content(&cluster, "vhd", "a.raw");

    for file in ["vm.vmdk", "vm-s001.vmdk"] {
        assert_refused(&cluster, &import(file, &["new", "--trusted"]), INVALID, "vm-000001.vmdk");
    }
    assert_eq!(import("vm-000001.vmdk", &["current", "--trusted"]).code, 0);
    assert_content(&cluster, "current", "current.raw");
    shell(&cluster, "qemu-img create -q -f vmdk -b vm.vmdk -F vmdk vm-000002.vmdk; truncate -s 1MB decimal.raw");
    assert_refused(&cluster, &import("vm.vmdk", &["new", "--trusted"]), INVALID, "the snapshots branch");
    assert_eq!(import("decimal.raw", &["decimal"]).code, 0);
    assert_eq!(import("vm.vmdk", &["older", "--trusted", "--ignore-snapshots"]).code, 0);

    change("4kn.raw", &|bytes| {
        bytes[..8192].fill(0);
        bytes[450..459].copy_from_slice(&[0x83, 0, 0, 0, 1, 0, 0, 0, 255]);
        bytes[510..512].copy_from_slice(b"\x55\xaa");
        bytes[4096..4100].copy_from_slice(b"XFSB");
    });
    for options in [&["new"][..], &["new", "--format", "raw"], &["new", "--instant"]] {
        assert_refused(&cluster, &import("4kn.raw", options), INVALID, "4kn.qcow2");
    }
    for (file, option) in [("4kn.raw", "--ignore-snapshots"), ("4kn.qcow2", "--trusted")] {
        let imported = import(file, &[&file[4..], option]);
        assert!(imported.code == 0 && imported.stderr.contains("--sector-size 4096"), "{imported:?}");
    }
    shell(&cluster, "head -c 512K 4kn.raw >cut.raw; gzip -k cut.raw; qemu-img convert -O qcow2 cut.raw cut.qcow2");
    for file in ["cut.raw", "cut.raw.gz", "cut.qcow2"] {
        assert_refused(&cluster, &import(file, &["new"]), CORRUPT, "its last partition ends at 1048576");
    }
    assert_eq!(import("cut.qcow2", &["cut", "--format", "qcow2"]).code, 0);
}

#[test]
fn an_image_whose_check_is_incomplete_is_refused() {
    let cluster = Cluster::started();
    let ovf = r#"<Envelope xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"><References>
        <File ovf:id="a" ovf:href="a.raw"/></References><DiskSection><Disk ovf:fileRef="a"/></DiskSection></Envelope>"#;
    std::fs::write(beside(&cluster, "vm.ovf"), ovf).expect("written");
    shell(&cluster, "yes | head -c 1M >a.raw; sha256sum --tag vm.ovf >vm.mf; cp a.raw b.raw; ln -s b.qcow2 b.qcow2");
    for (file, option) in [("vm.ovf", "--skip-checksums"), ("b.raw", "--ignore-snapshots")] {
        let path = name(&beside(&cluster, file));
        assert_refused(&cluster, &cluster.run(&["volume", "import", &path, "new"]), INVALID, option);
        cluster.ok(&["volume", "import", &path, file, option]);
    }
}

#[test]
fn an_import_stops_before_it_fills_its_pool() {
    let mut cluster = Cluster::new(&["--device-size", "64MiB"]);
    cluster.start();
    let pool = cluster.ok(&["pool", "stat", "default"]);
    // It would fit, but leave less than 5 % free.
    let bytes = pool["free_bytes"].as_u64().expect("known") / 100 * 99 / 4096 * 4096;
    let image = beside(&cluster, "large.raw");
    std::fs::write(&image, vec![1; bytes as usize]).expect("written");
    assert_refused(&cluster, &cluster.run(&["volume", "import", &name(&image), "new"]), NO_SPACE, "--pool");
}

#[test]
fn raw_images_need_no_other_program_and_pass_through_pipes() {
    let cluster = Cluster::started();
    let raw = raw_image(&cluster, 20 * MIB);
    let run = |arguments: &[&str]| outcome(volume(&cluster, arguments).env("PATH", "/nowhere"));
    let back = beside(&cluster, "back.img");
    assert_eq!(run(&["import", &name(&raw), "vm1", "--size", "32MiB"]).json()["size"], 32 << 20);
    assert_eq!(run(&["export", "vm1", &name(&back)]).code, 0);
    let mode = std::fs::metadata(&back).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "nobody else reads it");
    let (mut there, back) = (std::fs::read(&raw).expect("read"), std::fs::read(&back).expect("read"));
    there.resize(32 * MIB, 0);
    assert!(there == back, "another content");

    let exported = volume(&cluster, &["export", "vm1", "-"]).spawn().expect("a process");
    let mut imported = volume(&cluster, &["import", "-", "vm2", "--size", "32MiB"]);
    let imported = outcome_of_pipe(exported, &mut imported);
    assert_eq!(imported.code, 0, "{imported:?}");
    assert!(imported.stderr.contains(&format!("read {} bytes", 32 << 20)), "{imported:?}");
    let mut bytes = Vec::new();
    let mut exported = volume(&cluster, &["export", "vm2", "-"]).spawn().expect("a process");
    exported.stdout.take().expect("its output").read_to_end(&mut bytes).expect("read");
    assert!(end(exported).code == 0 && there == bytes, "another content");

    let qcow2 = beside(&cluster, "x.qcow2");
    std::fs::write(&qcow2, b"QFI\xfb\0\0\0\x03").expect("written");
    assert_refused(&cluster, &run(&["import", &name(&qcow2), "new"]), NOT_FOUND, "qemu-utils");
    assert_refused(&cluster, &run(&["export", "vm1", &name(&beside(&cluster, "new.qcow2"))]), NOT_FOUND, "qemu-utils");
    std::fs::write(&qcow2, b"\xfd7zXZ\0").expect("written");
    assert_refused(&cluster, &run(&["import", &name(&qcow2), "new"]), NOT_FOUND, "apt install xz-utils");
    assert_eq!(files(&cluster.dir().with_extension("images")), ["back.img", "disk.raw", "x.qcow2"]);
}

/// Runs a shell script in the directory of the images.
fn shell(cluster: &Cluster, script: &str) {
    let outcome = outcome(tool("sh").args(["-ec", script]).current_dir(beside(cluster, "")));
    assert_eq!(outcome.code, 0, "{script}: {outcome:?}");
}

/// The volume has the size and the content of a raw image.
fn assert_content(cluster: &Cluster, volume: &str, raw: &str) {
    let back = beside(cluster, "back.raw");
    cluster.ok(&["volume", "export", volume, &name(&back), "--force"]);
    assert!(
        std::fs::read(back).expect("read") == std::fs::read(beside(cluster, raw)).expect("read"),
        "{volume} is not {raw}"
    );
}

#[test]
fn a_compressed_image_is_imported_without_a_size_and_a_truncated_one_is_refused() {
    if !installed(&["qemu-img", "qemu-nbd", "gzip", "xz", "zstd", "pzstd", "bzip2", "lz4"]) {
        return;
    }
    let cluster = Cluster::started();
    shell(
        &cluster,
        "seq 50000 >a.raw; truncate -s 1M a.raw; gzip -k a.raw; xz -0k a.raw; pzstd -q a.raw; bzip2 -k a.raw; lz4 -q a.raw a.raw.lz4
         qemu-img convert -O qcow2 a.raw a.qcow2; xz -0 a.qcow2
         cp a.raw big.raw; truncate -s 70M big.raw; echo end >>big.raw; truncate -s 71M big.raw; zstd -q big.raw",
    );
    for file in ["a.raw.gz", "a.raw.xz", "a.raw.zst", "a.raw.bz2", "a.raw.lz4", "a.qcow2.xz"] {
        cluster.ok(&["volume", "import", &name(&beside(&cluster, file)), file]);
        assert_content(&cluster, file, "a.raw");
        shell(&cluster, &format!("head -c -3 {file} >cut.{file}"));
        let cut = cluster.run(&["volume", "import", &name(&beside(&cluster, &format!("cut.{file}"))), "new"]);
        assert_refused(&cluster, &cut, CORRUPT, "truncated");
    }
    for (file, raw) in [("big.raw.zst", "big.raw"), ("a.qcow2.xz", "a.raw")] {
        let cat = tool("cat").arg(beside(&cluster, file)).stdout(Stdio::piped()).spawn().expect("a process");
        let imported = outcome_of_pipe(cat, &mut volume(&cluster, &["import", "-", raw]));
        assert_eq!(imported.code, 0, "{imported:?}");
        assert_content(&cluster, raw, raw);
    }
}

#[test]
fn all_disks_of_an_ova_are_imported_or_none() {
    if !installed(&["qemu-img", "qemu-nbd", "gzip", "tar"]) {
        return;
    }
    let cluster = Cluster::started();
    let ovf = r#"<?xml version="1.0"?><Envelope xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"><References>
        <File ovf:id="a" ovf:href="a.vmdk"/><File ovf:id="b" ovf:href="b.vmdk.gz" ovf:compression="gzip" ovf:chunkSize="2000"/>
        </References><DiskSection><Disk ovf:fileRef="a"/><Disk ovf:fileRef="b"/>
        <Disk ovf:capacity="2" ovf:capacityAllocationUnits="byte * 2^20"/></DiskSection></Envelope>"#;
    std::fs::write(beside(&cluster, "vm.ovf"), ovf).expect("written");
    shell(
        &cluster,
        "seq 50000 >a.raw; seq 7 9000 >b.raw; truncate -s 2M a.raw b.raw blank.raw
         for d in a b; do qemu-img convert -O vmdk -o subformat=streamOptimized $d.raw $d.vmdk; done
         gzip b.vmdk; split -b 2000 -d -a 9 b.vmdk.gz b.vmdk.gz.
         pack() { sha256sum --tag vm.ovf a.vmdk b.vmdk.gz.* >vm.mf; eval $2; tar -cf $1 vm.ovf vm.mf a.vmdk b.vmdk.gz.*; }
         pack vm.ova; head -c 30000 vm.ova >cut.ova
         pack changed.ova 'echo >>a.vmdk'
         rm b.vmdk.gz.*; qemu-img create -q -f qcow2 -b $PWD/a.raw -F raw b.vmdk.gz.000000000; pack backing.ova
         rm a.vmdk; ln -s $PWD/a.raw a.vmdk; pack link.ova",
    );
    let import =
        |file: &str, volume| cluster.run(&["volume", "import", &name(&beside(&cluster, file)), volume, "--trusted"]);
    assert_eq!(import("vm.ova", "vm").json()["other_volumes"][1]["name"], "vm-disk3");
    for (volume, raw) in [("vm", "a.raw"), ("vm-disk2", "b.raw"), ("vm-disk3", "blank.raw")] {
        assert_content(&cluster, volume, raw);
    }
    for (file, code, words) in [
        ("cut.ova", CORRUPT, "truncated"),
        ("changed.ova", CORRUPT, "does not match the checksum"),
        ("backing.ova", INVALID, "not self-contained"),
        ("link.ova", CORRUPT, "has no file"),
        ("vm.ovf", INVALID, "not a regular file"),
    ] {
        assert_refused(&cluster, &import(file, "new"), code, words);
    }
}

/// Starts an import from a pipe, and waits until it has written its first MiB.
fn begin_import(cluster: &Cluster, name: &str, data: &[u8]) -> Child {
    let mut importing =
        volume(cluster, &["import", "-", name, "--size", "4MiB"]).stdin(Stdio::piped()).spawn().expect("a process");
    importing.stdin.as_mut().expect("its input").write_all(&data[..MIB]).expect("written");
    eventually("the volume is being filled", || match cluster.run(&["volume", "stat", name]) {
        stat if stat.code == 0 && stat.json()["engine"]["writes"].as_u64() > Some(0) => Ok(()),
        stat => Err(format!("{stat:?}")),
    });
    importing
}

#[tokio::test]
async fn a_killed_import_leaves_a_volume_that_nobody_can_use_by_accident() {
    let cluster = Cluster::started();
    let raw = raw_image(&cluster, 4 * MIB);
    let data = std::fs::read(&raw).expect("read");
    for volume in ["vm1", "vm2"] {
        let mut importing = begin_import(&cluster, volume, &data);
        assert_eq!(cluster.run(&["volume", "accept", volume]).code, UNAVAILABLE, "it is still running");
        importing.kill().and_then(|()| importing.wait()).expect("it ends");
        eventually("it is abandoned", || match &cluster.ok(&["volume", "stat", volume])["incomplete"] {
            mark if mark["running"] == false => Ok(()),
            mark => Err(mark.to_string()),
        });
    }
    assert!(cluster.status()["problems"].to_string().contains("VOLUME_INCOMPLETE"));
    let refusal = cluster.connect("vm1").await.err().expect("refused");
    assert!(refusal.to_string().contains("incomplete"), "{refusal}");
    let (image, repository) = (name(&beside(&cluster, "vm1.raw")), name(&beside(&cluster, "")));
    for command in [
        &["snapshot", "create", "vm1"][..],
        &["volume", "export", "vm1", &image, "--live"],
        &["volume", "rename", "vm1", "other"],
        &["backup", "create", "vm1", "--to", &repository],
        &["virt", "attach", "guest", "vm1"],
    ] {
        let refused = cluster.run(command);
        assert!(refused.code == INVALID && refused.stderr.contains("incomplete"), "{command:?}: {refused:?}");
    }

    assert!(cluster.run(&["backup", "list", &repository]).stderr.contains("creates a repository"), "none exists yet");

    shell(&cluster, "truncate -s 4M other.raw; echo end >>other.raw; tail -c 4M other.raw >late.raw");
    cluster.ok(&["volume", "import", &name(&beside(&cluster, "late.raw")), "vm1", "--existing"]);
    assert_content(&cluster, "vm1", "late.raw");
    cluster.ok(&["volume", "accept", "vm2"]);
    assert!(cluster.guest("vm2").await.read(0, 4096).await.expect("a read") == data[..4096]);
}

#[tokio::test]
async fn an_import_is_running_before_it_has_connected() {
    let cluster = Cluster::started();
    let incomplete = Some(xsan_api::MarkIncomplete::new(7, "import", None));
    let request = xsan_api::CreateVolume { name: "vm1".into(), size: MIB as u64, incomplete, ..Default::default() };
    let client = xsan_api::client::Client::new(xsan_env::os::OsRuntime::current(), cluster.dir().join("admin.sock"));
    client.create_volume(&request).await.expect("created");
    let health = cluster.run(&["health"]).stdout;
    assert!(health.contains("VOLUME_IMPORTING") && !health.contains("VOLUME_INCOMPLETE"), "{health}");
    assert_eq!(cluster.ok(&["volume", "stat", "vm1"])["incomplete"]["running"], true);
}

#[test]
fn an_import_survives_a_crash_of_the_daemon() {
    let mut cluster = Cluster::started();
    let data = std::fs::read(raw_image(&cluster, 4 * MIB)).expect("read");
    let mut importing = begin_import(&cluster, "vm1", &data);
    interrupt(&importing, "-STOP");
    cluster.kill();
    cluster.start();
    let stat = cluster.run(&["volume", "stat", "vm1"]);
    interrupt(&importing, "-CONT");
    assert_ne!(stat.json()["incomplete"]["running"], false, "it has not reconnected yet, but is not abandoned");
    importing.stdin.take().expect("its input").write_all(&data[MIB..]).expect("written");
    let imported = end(importing);
    assert!(imported.code == 0 && imported.json()["incomplete"].is_null(), "{imported:?}");
    assert_content(&cluster, "vm1", "disk.raw");
}

#[test]
fn a_thin_volume_is_exported_and_checked_without_reading_its_holes() {
    let cluster = Cluster::started();
    // Reading the holes would take days.
    cluster.ok(&["volume", "import", &name(&raw_image(&cluster, MIB)), "vm1", "--size", "1PiB"]);
    assert_eq!(cluster.ok(&["volume", "lost", "vm1", "--read"])["unreadable"], serde_json::json!([]));
    if installed(&["qemu-img", "qemu-nbd"]) {
        let exported = cluster.ok(&["volume", "export", "vm1", &name(&beside(&cluster, "vm1.qcow2"))]);
        assert_eq!(exported["size"], 1u64 << 50);
    }
}

fn outcome_of_pipe(mut from: Child, to: &mut Command) -> Outcome {
    let to = to.stdin(from.stdout.take().expect("its output")).spawn().expect("a process");
    let outcome = end(to);
    assert_eq!(end(from).code, 0);
    outcome
}

#[test]
fn holes_and_zeroes_of_an_image_take_no_space() {
    let cluster = Cluster::started();
    let mut bytes = vec![0; 64 * MIB];
    bytes[5 * MIB..6 * MIB].fill(1);
    bytes[40 * MIB] = 1;
    let path = beside(&cluster, "zeroes.raw");
    std::fs::write(&path, &bytes).expect("written");
    let made = cluster.ok(&["volume", "import", &name(&path), "vm1"]);
    assert_eq!(made["engine"]["write_bytes"], MIB + 4096);
    let made = cluster.ok(&["volume", "export", "vm1", &name(&beside(&cluster, "back.raw"))]);
    assert!(made["stored_bytes"].as_u64().expect("bytes") <= 2 << 20, "{made}");
}

#[test]
fn an_image_cannot_fetch_other_files_of_the_host_into_a_volume() {
    if !installed(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let cluster = Cluster::started();
    let (secret, image) = (beside(&cluster, "secret"), beside(&cluster, "gift.qcow2"));
    std::fs::write(&secret, "secret".repeat(1000)).expect("written");
    let (secret, image) = (name(&secret), name(&image));
    succeed("qemu-img", &["create", "-q", "-f", "qcow2", "-b", &secret, "-F", "raw", &image, "1M"]);
    let import = |more: &[&str]| cluster.run(&[&["volume", "import", &image, "new"], more].concat());
    assert_refused(&cluster, &import(&[]), INVALID, &secret);
    assert_refused(&cluster, &import(&["--format", "qcow2"]), INVALID, "--trusted");

    let text = format!("# Disk DescriptorFile\nversion=1\ncreateType=\"monolithicFlat\"\nRW 8 FLAT \"{secret}\" 0\n");
    let vmdk = beside(&cluster, "gift.vmdk");
    std::fs::write(&vmdk, text).expect("written");
    assert_refused(&cluster, &cluster.run(&["volume", "import", &name(&vmdk), "new"]), INVALID, "extents");

    std::fs::rename(&secret, format!("{secret}.away")).expect("renamed");
    assert_refused(&cluster, &import(&["--trusted"]), NOT_FOUND, &secret);
    std::fs::rename(format!("{secret}.away"), &secret).expect("renamed");
    assert_eq!(import(&["--trusted"]).code, 0);
    let back = beside(&cluster, "back.raw");
    cluster.ok(&["volume", "export", "new", &name(&back)]);
    assert!(std::fs::read(back).expect("read").starts_with(b"secretsecret"), "who trusts it gets all of it");
}

#[test]
fn an_import_that_fails_leaves_things_as_they_were() {
    let cluster = Cluster::started();
    let run = |arguments: &[&str]| outcome(&mut volume(&cluster, arguments));
    let large = beside(&cluster, "large.raw");
    let mut random = Random::of_test();
    let data: Vec<u8> = (0..MIB).map(|_| random.below(256) as u8).collect();
    std::fs::write(&large, data.repeat(32)).expect("written");
    cluster.ok(&["volume", "create", "vm1", "--size", "64MiB", "--quota", "8MiB"]);
    let refused = run(&["import", &name(&large), "vm1"]);
    assert!(refused.code == EXISTS && refused.stderr.contains("--existing"), "{refused:?}");
    let full = run(&["import", &name(&large), "vm1", "--existing"]);
    assert!(full.code == NO_SPACE && full.stderr.contains("emptied again"), "{full:?}");
    let small = raw_image(&cluster, 4 * MIB);
    let filled = run(&["import", &name(&small), "vm1", "--existing"]);
    assert_eq!(filled.code, 0, "it was emptied again: {filled:?}");
    let again = run(&["import", &name(&small), "vm1", "--existing"]);
    assert!(again.code == INVALID && again.stderr.contains("not empty"), "{again:?}");

    let pipe = |size: &str| volume(&cluster, &["import", "-", "new", "--size", size]).stdin(Stdio::piped()).spawn();
    let mut importing = pipe("1MiB").expect("a process");
    let _ = importing.stdin.take().expect("its input").write_all(&data.repeat(3));
    assert_refused(&cluster, &end(importing), INVALID, "larger --size");

    let mut sizeless = volume(&cluster, &["import", "-", "new"]).stdin(Stdio::piped()).spawn().expect("a process");
    sizeless.stdin.take().expect("its input").write_all(&[1; 4096]).expect("written");
    assert_refused(&cluster, &end(sizeless), INVALID, "--size");
    let nothing = pipe("1MiB").expect("a process");
    assert_refused(&cluster, &end(nothing), INVALID, "standard input is empty");

    // The second one is what a dropped ssh session sends.
    for signal in ["-INT", "-HUP"] {
        let mut importing = pipe("8MiB").expect("a process");
        importing.stdin.as_mut().expect("its input").write_all(&data.repeat(3)).expect("written");
        eventually("the volume is being filled", || match cluster.run(&["volume", "stat", "new"]) {
            stat if stat.code == 0 && stat.json()["engine"]["writes"].as_u64() > Some(0) => Ok(()),
            stat => Err(format!("{stat:?}")),
        });
        let stdin = importing.stdin.take();
        interrupt(&importing, signal);
        assert_refused(&cluster, &end(importing), INTERRUPTED, "volume new was deleted");
        drop(stdin);
    }
}

#[tokio::test]
async fn an_image_of_a_volume_has_no_halves_of_writes() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &vec![1; 16 * MIB], 0).await.expect("a write");
    let file = beside(&cluster, "vm1.raw");
    let refused = cluster.run(&["volume", "export", "vm1", &name(&file)]);
    assert_eq!(refused.code, UNAVAILABLE, "{refused:?}");
    assert!(refused.stderr.contains("snapshot") && !file.exists(), "{refused:?}");
    cluster.ok(&["snapshot", "create", "vm1", "--name", "now"]);
    guest.write(0, &[2; 4096], 0).await.expect("a write");
    cluster.ok(&["volume", "export", "vm1@now", &name(&file)]);
    let image = std::fs::read(&file).expect("read");
    assert!(image.len() == 64 * MIB && image[..16 * MIB].iter().all(|byte| *byte == 1), "as it was then");
    cluster.ok(&["volume", "export", "vm1", &name(&file), "--live", "--force"]);
    assert_eq!(std::fs::read(&file).expect("read")[0], 2, "who wants it gets what is there");
    guest.disconnect().await.expect("goodbye");

    // More than a pipe holds: the export cannot end before this has been read.
    let mut exporting = volume(&cluster, &["export", "vm1", "-"]).spawn().expect("a process");
    exporting.stdout.as_mut().expect("its output").read_exact(&mut [0; 10]).expect("its beginning");
    let mut guest = cluster.guest("vm1").await;
    guest.write(0, &[2; 4096], 0).await.expect("a write");
    guest.disconnect().await.expect("goodbye");
    let mut rest = Vec::new();
    exporting.stdout.take().expect("its output").read_to_end(&mut rest).expect("read");
    let outcome = end(exporting);
    assert!(outcome.code == UNAVAILABLE && outcome.stderr.contains("a client wrote"), "{outcome:?}");
}

#[test]
fn an_export_makes_a_whole_file_or_none() {
    let cluster = Cluster::started();
    let raw = raw_image(&cluster, 20 * MIB);
    cluster.ok(&["volume", "import", &name(&raw), "vm1"]);
    let file = beside(&cluster, "vm1.img");
    std::fs::write(&file, "older").expect("written");
    let export = ["export", "vm1", &name(&file)];
    let refused = outcome(&mut volume(&cluster, &export));
    assert!(refused.code == EXISTS && refused.stderr.contains("--force"), "{refused:?}");

    // Too few are left to read anything: it waits.
    for node in ["n1", "n2", "n3"] {
        cluster.ok(&["node", "stop", node]);
    }
    let forced = [&export[..], &["--force"]].concat();
    let exporting = volume(&cluster, &forced).spawn().expect("a process");
    let folder = cluster.dir().with_extension("images");
    eventually("a file beside it", || match files(&folder) {
        files if files.iter().any(|name| name.ends_with(".part")) => Ok(()),
        files => Err(format!("{files:?}")),
    });
    interrupt(&exporting, "-INT");
    assert_eq!(end(exporting).code, INTERRUPTED);
    assert_eq!(files(&folder), ["disk.raw", "vm1.img"]);
    assert_eq!(std::fs::read(&file).expect("read"), b"older");

    for node in ["n1", "n2", "n3"] {
        cluster.ok(&["node", "start", node]);
    }
    // The reads of the first one end, too.
    eventually("nobody uses the volume", || match &cluster.ok(&["volume", "stat", "vm1"])["clients"] {
        clients if clients == 0 => Ok(()),
        clients => Err(clients.to_string()),
    });
    let exported = outcome(&mut volume(&cluster, &forced));
    assert_eq!(exported.code, 0, "{exported:?}");
    assert!(std::fs::read(&file).expect("read") == std::fs::read(&raw).expect("read"), "another content");
    assert_eq!(files(&folder), ["disk.raw", "vm1.img"]);
}

#[test]
fn an_image_that_a_guest_changes_is_not_imported() {
    if !installed(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    let cluster = Cluster::started();
    for format in ["raw", "qcow2"] {
        let (image, socket) = (beside(&cluster, format), beside(&cluster, &format!("{format}.sock")));
        succeed("qemu-img", &["create", "-q", "-f", format, &name(&image), "1M"]);
        let mut guest = tool("qemu-nbd");
        guest.args(["-t", "-f", format, "-k", &name(&socket), &name(&image)]).stdin(Stdio::null());
        let mut guest = guest.spawn().expect("a process");
        eventually("it has the image", || if socket.exists() { Ok(()) } else { Err("no socket".into()) });
        let refused = cluster.run(&["volume", "import", &name(&image), "new"]);
        guest.kill().and_then(|()| guest.wait()).expect("it ends");
        assert_refused(&cluster, &refused, UNAVAILABLE, "in use");
    }
}

#[test]
fn what_is_no_image_or_no_volume_is_told_in_words() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "64MiB");
    let file = |name: &str, begin: &[u8]| {
        let path = beside(&cluster, name);
        std::fs::write(&path, [begin, &[0; 4096]].concat()).expect("written");
        path.to_str().expect("text").to_owned()
    };
    let raw = file("disk.raw", b"");
    let (missing, other) = (name(&beside(&cluster, "no.raw")), name(&beside(&cluster, "new.raw")));
    let folder = name(&cluster.dir());
    let (page, footless) = (file("page.qcow2", b"<html>"), file("fixed.vhd", b""));
    let partitioned = [&[0; 450][..], &[0x83, 0, 0, 0, 1, 0, 0, 0, 99], &[0; 51], b"\x55\xaa"].concat();
    let table: &[(&[&str], i32, &str)] = &[
        (&["import", &file("a.zip", b"PK\x03\x04"), "new"], INVALID, "`unzip "),
        (&["import", &file("a.ovf", b"<?xml"), "new"], INVALID, "not valid XML"),
        (&["import", &file("page.img", b"<!DOCTYPE html>"), "new"], INVALID, "web page"),
        (&["import", &file("cut.img", &partitioned), "new"], CORRUPT, "its last partition ends at"),
        (&["import", &file("vzdump", b"VMA\0"), "new"], INVALID, "Proxmox VE backup"),
        (&["import", &file("vm.bak", &[1; 512]), "new"], INVALID, "no known image format"),
        (&["import", &file("odd.raw", b"1"), "new"], CORRUPT, "end within a sector"),
        (&["import", &page, "new"], INVALID, "--format raw"),
        (&["import", &footless, "new"], INVALID, "--format raw"),
        (&["import", &missing, "new"], NOT_FOUND, "no.raw"),
        (&["import", &folder, "new"], INVALID, "is a directory"),
        (&["import", &raw, "new", "--size", "1B", "--pool", "nope"], INVALID, "larger than --size"),
        (&["import", &raw, "new", "--pool", "nope"], NOT_FOUND, "nope"),
        (&["export", "nope", &other], NOT_FOUND, "nope"),
        (&["export", "vm1@monday", &other], NOT_FOUND, "vm1@monday"),
        (&["export", "vm1", &name(&beside(&cluster, "new"))], INVALID, "--format"),
        (&["export", "vm1", "/dev/null", "--force", "--format", "raw"], INVALID, "- > /dev/null"),
        (&["export", "vm1", "-", "--format", "qcow2"], INVALID, "standard output"),
    ];
    for (arguments, code, words) in table {
        assert_refused(&cluster, &outcome(&mut volume(&cluster, arguments)), *code, words);
    }
    cluster.ok(&["volume", "import", &page, "page", "--format", "raw"]);
    cluster.ok(&["volume", "import", &file("esx-flat.vmdk", b""), "esx"]);
}

#[test]
fn how_far_it_is_stands_on_terminals_only() {
    if !installed(&["script"]) {
        return;
    }
    let cluster = Cluster::started();
    let raw = raw_image(&cluster, 4 * MIB);
    let quiet = cluster.run(&["volume", "import", &name(&raw), "vm1"]);
    assert!(quiet.code == 0 && quiet.stderr.is_empty(), "{quiet:?}");
    let socket = name(&cluster.home().join("admin.sock"));
    let import = format!(
        "(cat {}; sleep 1) | {} --admin {socket} volume import - vm2 --size 4MiB",
        name(&raw),
        name(&program())
    );
    let seen = outcome(tool("script").args(["-qec", &import, "/dev/null"]));
    assert!(seen.code == 0 && seen.stdout.contains("4 MiB done, "), "{seen:?}");
}
