//! A QEMU reaches only the disks of its own guest (docs/design/security.md#confinement). The test's process plays that QEMU, with
//! the files that libvirt would write. `scripts/test-migration` uses the real ones.

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use xsan_api::VolumeOffer;
use xsan_gateway::client::Negotiation;
use xsan_tests::cluster::outcome;
use xsan_tests::tools::{installed, name, skipped, tool};
use xsan_tests::{Cluster, eventually};

const QEMU_USER: u32 = 65_534;

fn run_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir().with_file_name("hypervisor").join("run/libvirt/qemu")
}

fn ok(cluster: &Cluster, command: &str) -> serde_json::Value {
    cluster.ok(&command.split(' ').collect::<Vec<_>>())
}

fn started(volumes: &[&str]) -> Option<Cluster> {
    if !rustix::process::geteuid().is_root() {
        skipped("only root can act as other users");
        return None;
    }
    let mut cluster = installed(&["qemu-io"]).then(|| Cluster::new(&["--device-size", "2GiB"]))?;
    fs::create_dir_all(run_dir(&cluster)).expect("a directory");
    cluster.set_environment([("XSAN_HYPERVISOR_ROOT", name(&cluster.dir().with_file_name("hypervisor")))]);
    cluster.start();
    volumes.iter().for_each(|volume| cluster.create_volume(volume, "16MiB"));
    Some(cluster)
}

/// Makes this process the QEMU of the guest `web1`, until the result is dropped.
fn start_guest(cluster: &Cluster, disks: &str) -> File {
    let status = format!("<domstatus><domain><name>web1</name><devices>{disks}</devices></domain></domstatus>");
    fs::write(run_dir(cluster).join("web1.xml"), status).expect("a file");
    let pid_file = File::create(run_dir(cluster).join("web1.pid")).expect("a file");
    fcntl_lock(&pid_file, FlockOperation::LockExclusive).expect("a lock");
    pid_file
}

fn source(cluster: &Cluster, export: &str) -> String {
    let socket = name(&cluster.dir().join("nbd.sock"));
    format!("<source protocol='nbd' name='{export}'><host transport='unix' socket='{socket}'/></source>")
}

fn disk(target: &str, content: &str) -> String {
    format!("<disk type='network' device='disk'>{content}<target dev='{target}'/></disk>")
}

/// The thread keeps its group, which is that of the sockets.
async fn as_qemu<T>(connect: impl Future<Output = T>) -> T {
    set_thread_res_uid(Uid::ROOT, Uid::from_raw(QEMU_USER), Uid::ROOT).expect("another user");
    let connected = connect.await;
    set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).expect("root again");
    connected
}

/// Whether the guest can write to an export; `None` if it is refused.
async fn writes(cluster: &Cluster, export: &str) -> Option<bool> {
    let mut disk = as_qemu(cluster.connect(export)).await.ok()?;
    let writes = disk.write(0, &[1; 4096], 0).await.is_ok();
    disk.disconnect().await.expect("it leaves");
    Some(writes)
}

fn another_process_reads(cluster: &Cluster, export: &str) -> bool {
    let uri = format!("nbd+unix:///{export}?socket={}", name(&cluster.dir().join("nbd.sock")));
    let read = outcome(tool("qemu-io").args(["-r", "-f", "raw", "-c", "read 0 512", &uri]).uid(QEMU_USER));
    assert!(read.code == 0 || read.stderr.contains("export not available"), "{read:?}");
    read.code == 0
}

#[tokio::test]
async fn a_qemu_gets_the_disks_of_its_guest_without_a_grant_and_nothing_else() {
    let Some(cluster) = started(&["own", "iso", "template", "virtio", "foreign", "other"]) else { return };
    for snapshot in ["own --name s", "template --name base", "template --name later", "other --name s"] {
        ok(&cluster, &format!("snapshot create {snapshot}"));
    }
    ok(&cluster, "grant default deny");
    ok(&cluster, "grant add other --local");
    let lower = format!("<backingStore type='network'>{}</backingStore>", source(&cluster, "template@base"));
    let element =
        |arguments: &str| ok(&cluster, &format!("virt xml {arguments}"))["xml"].as_str().expect("XML").to_owned();
    let disks = [
        disk("vda", &(source(&cluster, "own") + &lower)),
        element("iso --target vdb").replace("</disk>", "<readonly/></disk>"),
        element("virtio --target vdc --virtio"),
        disk("vdd", &source(&cluster, "foreign").replace("nbd.sock", "another/nbd.sock")),
    ];
    let _guest = start_guest(&cluster, &disks.concat());

    for (export, expected) in [("own", true), ("own@s", false), ("iso", false), ("template@base", false)] {
        assert_eq!(writes(&cluster, export).await, Some(expected), "{export}");
        assert!(!another_process_reads(&cluster, export), "{export}");
    }
    for export in ["template", "template@later", "foreign", "other", "other@s"] {
        assert_eq!(writes(&cluster, export).await, None, "{export}");
    }
    for (volume, expected) in [("virtio", true), ("other", false)] {
        let socket = cluster.dir().join("virtio/by-name").join(volume);
        let guest = xsan_gateway::vhost::client::Guest::new().expect("memory");
        assert_eq!(as_qemu(guest.connect(&socket)).await.is_ok(), expected, "{volume}");
    }
    let stream = as_qemu(tokio::net::UnixStream::connect(cluster.dir().join("nbd.sock"))).await.expect("a socket");
    let listed = Negotiation::start(stream, 3).await.expect("NBD").list().await.expect("a list");
    let volumes: Vec<&str> = listed.iter().map(|(name, _)| name.as_str()).filter(|name| !name.contains('@')).collect();
    assert_eq!(volumes, ["iso", "own", "virtio"]);
    cluster.wait_for_problem("CLIENT_REFUSED", &["guest web1", "xsan virt attach web1 other"]);
}

#[tokio::test]
async fn an_offered_volume_goes_to_one_process_which_keeps_it_across_a_restart() {
    let Some(mut cluster) = started(&["plugged", "named"]) else { return };
    let guest = start_guest(&cluster, "");
    let is_reported = |cluster: &Cluster| cluster.run(&["health"]).has_problem("CLIENT_REFUSED", "plugged", &["web1"]);
    assert_eq!(writes(&cluster, "plugged").await, None);
    eventually("the refusal is reported", || is_reported(&cluster).then_some(()).ok_or("no".into()));
    ok(&cluster, "virt xml plugged");
    let mut plugged = as_qemu(cluster.connect("plugged")).await.expect("it was offered");
    eventually("the warning ends", || (!is_reported(&cluster)).then_some(()).ok_or("no".into()));
    ok(&cluster, "virt xml plugged");
    assert!(!another_process_reads(&cluster, "plugged"));

    let admin = xsan_api::client::Client::new(xsan_env::OsRuntime::current(), cluster.dir().join("admin.sock"));
    let offer = VolumeOffer { guest: Some("web1".into()) };
    admin.offer_volume("named", &offer).await.expect("an offer");
    assert!(!another_process_reads(&cluster, "named"));
    let mut named = as_qemu(cluster.connect("named")).await.expect("it was offered");
    admin.withdraw_offer("named", &offer).await.expect("withdrawn");
    ok(&cluster, "grant default deny --yes");
    for disk in [&mut plugged, &mut named] {
        disk.write(0, &[1; 4096], 0).await.expect("a change of the grants leaves a guest its disks");
    }

    // Only its attachment is left, as for a process that an earlier release has admitted.
    drop(guest);
    cluster.kill();
    cluster.start();
    assert_eq!(writes(&cluster, "plugged").await, Some(true));
    assert!(!another_process_reads(&cluster, "named"));
}
