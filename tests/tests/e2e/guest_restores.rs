//! The job that restores a guest is interrupted. A script replaces `virsh`.

use crate::all_guests::Site;
use crate::recoveries::until;
use xsan_api::RestoreGuest;
use xsan_api::client::Client;
use xsan_env::OsRuntime;
use xsan_tests::eventually;

/// Returns the ID of a job that has copied the disks, and waits for libvirt.
async fn held_restore(site: &Site) -> String {
    ["holds", "held"].iter().for_each(|file| site.write(file, ""));
    let client = Client::new(OsRuntime::current(), site.cluster.dir().join("n1/admin.sock"));
    let backups = client.list_backups("nas").await.expect("a list");
    let request = RestoreGuest { name: Some("copy".into()), ..RestoreGuest::default() };
    let job = client.restore_guest("nas", &backups[0].guests[0].id, &request).await.expect("a job");
    eventually("it defines the guest", || (!site.read("held").is_empty()).ok_or_else(String::new));
    job.id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canceled_restore_can_be_repeated_and_one_whose_daemon_dies_is_completed() {
    let mut site = Site::with_libvirt_in(&["--processes", "--nodes", "1"]);
    site.define("web", &["web-root", "web-data"], "<uuid>11111111-1111-4111-8111-111111111111</uuid>", "");
    site.write("defines", "");
    site.ok(&format!("backup repository add nas {}", site.root.join("nas").display()));
    site.ok("virt backup web --to nas");

    let job = held_restore(&site).await;
    site.ok(&format!("job cancel {job}"));
    until(&site, "volume stat copy-data", |volume| volume["incomplete"]["running"] == false);
    assert!(site.health().contains("VOLUME_INCOMPLETE") && site.read("copy.xml").is_empty());

    let job = held_restore(&site).await;
    site.cluster.kill();
    site.remove("holds");
    site.cluster.start();
    assert_eq!(site.ok(&format!("job wait {job}"))["state"], "succeeded");
    assert!(site.read("copy.xml").contains("copy-data"));
    assert!(site.ok("volume stat copy-data")["incomplete"].is_null());
}
