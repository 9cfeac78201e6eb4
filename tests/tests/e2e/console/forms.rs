//! What the forms keep, confirm and say.

use super::{Browser, act, log_in, submit};
use serde_json::json;
use xsan_tests::receiver::Receiver;
use xsan_tests::{Cluster, Hosts};

/// A browser that is logged in to a cluster with these volumes.
fn session(volumes: &[&str]) -> Option<(Browser, Cluster)> {
    let cluster = Cluster::started();
    volumes.iter().for_each(|name| cluster.create_volume(name, "16MiB"));
    let mut browser = Browser::start(&cluster.home())?;
    log_in(&mut browser, || cluster.log());
    Some((browser, cluster))
}

#[test]
fn a_refused_form_keeps_its_secrets_and_names_the_wrong_field() {
    let Some((mut browser, _cluster)) = session(&[]) else { return };
    let receiver = Receiver::start();
    browser.open("/settings");
    let url = receiver.url("/hook");
    let fields = [("name", "ops"), ("kind", "json"), ("url", &url), ("secret", "s3cr3t"), ("delay", "soon")];
    browser.press("a[href^='/actions/add-target']");
    fields.iter().for_each(|(name, text)| browser.fill(name, text));
    browser.press("#submit");
    assert_eq!(
        browser.evaluate("['#url', '#secret'].map(it => document.querySelector(it).value)"),
        json!([url, "s3cr3t"])
    );
    assert!(browser.text("#notice").contains("Delay"), "{}", browser.text("main"));
    browser.fill("delay", "5s");
    browser.press("#submit");
    browser.wait_for("#notice", "--secret-file FILE --delay 5s");

    browser.open("/backups");
    let nas = tempfile::tempdir().expect("a directory");
    act(&mut browser, "add-repository", &[("name", "nas"), ("place", &nas.path().display().to_string())], "add nas");
    submit(&mut browser, "create-schedule", &[("name", "daily")], "schedule set daily");
    let error = browser.text("#notice");
    assert!(error.contains("needs volumes") && !error.contains("--"), "{error}");
}

#[test]
fn a_snapshot_is_locked_only_after_a_confirmation_of_the_end() {
    let Some((mut browser, cluster)) = session(&["vm1"]) else { return };
    cluster.ok(&["snapshot", "create", "vm1", "--name", "first"]);
    let is_locked = || !cluster.ok(&["snapshot", "list", "vm1"])[0]["locked_until_millis"].is_null();
    browser.open("/actions/lock-snapshot?volume=vm1&snapshot=first&time=3000d");
    assert!(browser.text("#loss").contains("Until 20"), "{}", browser.text("main"));
    browser.fill("confirm", "vm1");
    browser.press("#submit");
    assert!(!is_locked());
    browser.fill("confirm", "first");
    browser.press("#submit");
    assert!(is_locked());
}

#[test]
fn selected_volumes_are_deleted_like_a_single_one_and_said_to_be_in_the_trash() {
    let Some((mut browser, cluster)) = session(&["a", "b", "c"]) else { return };
    for (selected, confirmation) in [("[value=a]", "a"), ("[name=volume]", "2 volumes")] {
        browser.open("/volumes");
        browser.wait_for("#list .search", if confirmation == "a" { "3 volumes" } else { confirmation });
        browser.evaluate(&format!("document.querySelectorAll('{selected}').forEach(it => it.click())"));
        browser.press("[formaction^='/actions/delete-volume']");
        browser.fill("confirm", confirmation);
        browser.press("#submit");
        assert!(browser.text("#notice").contains("moved to the trash"), "{}", browser.text("main"));
    }
    assert_eq!(cluster.ok(&["volume", "list"]), json!([]));
}

#[test]
fn the_tables_of_backups_fit_1024_pixels_and_a_volume_is_restored_instantly() {
    let volume = "accounting-database-of-the-northern-branch-data";
    let Some((mut browser, cluster)) = session(&[volume]) else { return };
    let nas = cluster.home().join("nas");
    std::fs::create_dir(&nas).expect("created");
    let nas = nas.display().to_string();
    cluster.ok(&["backup", "repository", "add", "nas", &nas]);
    cluster.ok(&["backup", "schedule", "set", "every-night", volume, "--to", &nas, "--every", "1d"]);
    browser.open("/backups");
    browser.wait_for("#schedules", "Verify now");
    browser.assert_accessible();
    browser.open("/backups/nas");
    browser.wait_for("#backups", volume);
    browser.assert_accessible();

    cluster.ok(&["job", "pause", "fetch"]);
    browser.press("a[href^='/actions/restore-backup']");
    browser.fill("name", "again");
    browser.evaluate("document.querySelector('[name=instant]').click()");
    browser.press("#submit");
    assert!(browser.text("#notice").contains("--instant"), "{}", browser.text("main"));
    assert!(cluster.ok(&["volume", "stat", "again"])["incomplete"].is_null());
}

#[test]
fn a_viewer_is_shown_no_address_that_may_refuse_clients() {
    let Some((mut browser, cluster)) = session(&["vm1"]) else { return };
    browser.press(".user button");
    browser.fill(
        "token",
        cluster.ok(&["api-token", "create", "guest", "--role", "viewer"])["token"].as_str().expect("a token"),
    );
    browser.press("button");
    browser.wait_for("h1", "Overview");
    browser.open("/volumes/vm1");
    let shown = browser.text("#libvirt");
    assert!(shown.contains("depend on its grants") && !shown.contains("nbd://"), "{shown}");
}

#[test]
fn a_muted_problem_looks_muted_and_its_mute_ends_with_its_node() {
    let mut hosts = Hosts::started(4);
    let Some(mut browser) = Browser::start(hosts.dir(1).parent().expect("the cluster's directory")) else { return };
    log_in(&mut browser, || hosts.log());
    hosts.kill(4);
    browser.wait_for("#problems", "NODE_DOWN");
    act(&mut browser, "mute-problem", &[], "xsan notify mute NODE_DOWN n4 --for 1d");
    browser.open("/");
    assert!(browser.text("#problems").contains("Muted until"), "{}", browser.text("main"));
    browser.assert_accessible();
    hosts.ok(1, &["node", "remove", "n4", "--accept-data-loss", "--yes"]);
    assert_eq!(hosts.ok(1, &["notify", "list"])["mutes"], json!([]));
}
