//! Restores guests in the console. A script replaces `virsh`.

use super::{Browser, log_in, submit};
use crate::all_guests::Site;
use serde_json::json;
use xsan_tests::{eventually, tools};

const NVRAM: &str = "var/lib/libvirt/qemu/nvram/web_VARS.fd";

fn io(site: &Site, volume: &str, command: &str) {
    let uri = site.ok(&format!("volume stat {volume}"))["uri"].as_str().expect("a URI").to_owned();
    tools::succeed("qemu-io", &["-f", "raw", "-c", command, &uri]);
}

/// Waits until the newest job of a guest shows `text`.
fn wait_for_job(browser: &mut Browser, guest: &str, text: &str) {
    eventually(text, || {
        browser.open("/jobs");
        let rows = browser.text("#requested tbody");
        let row = rows.split("Restore\t").find(|row| row.starts_with(&format!("guest {guest}\t")));
        if row.is_some_and(|row| row.contains(text)) { Ok(()) } else { Err(rows) }
    });
}

#[test]
fn a_guest_is_restored_on_a_chosen_host_as_itself_and_instantly_as_a_copy() {
    let site = Site::with_libvirt_in(&["--processes", "--nodes", "3"]);
    let Some(mut browser) = Browser::start(&site.cluster.home()) else { return };
    let browser = &mut browser;
    let head = format!(
        "<uuid>11111111-1111-4111-8111-111111111111</uuid><os><nvram>{}</nvram></os>",
        site.root.join(NVRAM).display()
    );
    site.define("web", &["web-root", "web-data"], &head, "<graphics type='vnc' passwd='hunter2'/>");
    site.write(NVRAM, "variables");
    site.write("defines", "");
    io(&site, "web-data", "write -P 7 0 1M");
    site.ok(&format!("backup repository add nas {}", site.root.join("nas").display()));
    site.ok("virt backup web --to nas");
    log_in(browser, || site.cluster.log());
    browser.open("/backups/nas?of=guests");
    browser.wait_for("#backups tbody", "web");
    browser.assert_accessible();

    // The original still exists.
    submit(browser, "restore-guest", &[("host", "n2")], "xsan virt restore");
    browser.assert_accessible();
    wait_for_job(browser, "web", "already exists");

    site.ok("job pause fetch");
    browser.open("/backups/nas?of=guests");
    browser.press("a[href^='/actions/restore-guest']");
    browser.fill("name", "copy");
    browser.fill("host", "n2");
    browser.evaluate("document.querySelector('[name=instant]').click()");
    browser.wait_for("#command", "--name copy --instant");
    browser.press("#submit");
    wait_for_job(browser, "copy", "The console is locked");
    browser.assert_accessible();
    let definition = site.read("copy.xml");
    assert!(
        definition.contains("copy-data") && definition.contains("/n2/") && !definition.contains("11111111-"),
        "{definition}"
    );
    assert!(site.ok("volume stat copy-data")["source"].is_object());
    io(&site, "copy-data", "read -P 7 0 1M");
    site.ok("job resume fetch");

    // The guest is lost. libvirt refuses it at first, and the repeated restore continues.
    ["web.xml", NVRAM].iter().for_each(|file| site.remove(file));
    site.write("refuses", "");
    browser.open("/backups/nas?of=guests");
    let fields = [("host", "n3"), ("suffix", "-new")];
    submit(browser, "restore-guest", &fields, "--suffix=-new");
    wait_for_job(browser, "web", "t is refused");
    site.remove("refuses");
    eventually("the volumes are left", || match site.ok("volume stat web-data-new")["incomplete"].clone() {
        mark if mark["running"] == false => Ok(()),
        mark => Err(mark.to_string()),
    });
    browser.open("/backups/nas?of=guests");
    submit(browser, "restore-guest", &fields, "--suffix=-new");
    wait_for_job(browser, "web", "Succeeded");
    let definition = site.read("web.xml");
    assert!(definition.contains("/n3/") && definition.contains("11111111-"), "{definition}");
    assert_eq!(
        (site.read(NVRAM), &site.ok("volume stat web-data-new")["source"]),
        ("variables".to_owned(), &json!(null))
    );
    io(&site, "web-data-new", "read -P 7 0 1M");
    assert_eq!(browser.errors, [""; 0]);
}
