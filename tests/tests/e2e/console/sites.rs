//! Replication in the consoles of two sites.

use super::{Browser, act, log_in, submit};
use crate::all_guests::Site;
use serde_json::json;
use xsan_tests::Hosts;

/// A browser that is logged in to two sites, and the addresses of their consoles.
fn consoles(sites: [&Hosts; 2]) -> Option<(Browser, [String; 2])> {
    let mut browser = Browser::start(sites[0].dir(1).parent().expect("the cluster's directory"))?;
    let origins = sites.map(|site| {
        log_in(&mut browser, || site.log());
        browser.evaluate("location.origin").as_str().expect("an origin").to_owned()
    });
    Some((browser, origins))
}

/// Two sites, of which the second has a recovery point of the group `shop` with the volume `db`.
fn replicating() -> [Hosts; 2] {
    let [east, west] = [(); 2].map(|()| Hosts::started(1));
    crate::replication::pair(&east, &west);
    east.ok(1, &["volume", "create", "db", "--size", "16MiB"]);
    east.ok(1, &["replication", "create", "shop", "--to", "west", "--volume", "db", "--every", "1s"]);
    xsan_tests::eventually("the first point", || match west.run(1, &["replication", "show", "shop"]) {
        shown if shown.code == 0 && shown.json()["points"][0].is_object() => Ok(()),
        shown => Err(format!("{shown:?}")),
    });
    [east, west]
}

#[test]
fn a_silent_site_is_on_the_overview_at_once_with_the_next_step() {
    let [mut east, west] = replicating();
    let Some((mut browser, _)) = consoles([&east, &west]) else { return };
    east.ok(1, &["replication", "set", "shop", "--warn-after", "1d"]);
    browser.wait_for("#health", "Healthy");
    east.kill_all();
    browser.wait_for("#problems", "Cannot reach site east");
    browser.wait_for("#health", "Degraded");
    assert!(browser.text("#problems").contains("if it is lost, take over"), "{}", browser.text("main"));
    browser.assert_accessible();
    browser.press("#problems a[href^='/sites']");
    browser.wait_for("#groups", "Promote by force");
    browser.assert_accessible();
    east.start();
    browser.wait_for("#health", "Healthy");
}

#[test]
fn a_replica_offers_only_what_works_and_its_primary_warns_of_a_deletion() {
    let [east, west] = replicating();
    let Some((mut browser, [at_east, _])) = consoles([&east, &west]) else { return };
    browser.open("/volumes");
    browser.wait_for("#list", "db");
    assert!(browser.text("#list").contains("Replica"), "{}", browser.text("main"));
    browser.assert_accessible();
    browser.open("/volumes/db");
    browser.wait_for("#timeline", "Recovery point");
    let shown = browser.text("main");
    assert!(
        shown.contains("This volume is a replica")
            && ["nbd", "<disk", "is open to"].iter().all(|it| !shown.contains(it)),
        "{shown}"
    );
    let offered =
        "[...new Set([...document.querySelectorAll('[href^=\"/actions\"]')].map(it => it.pathname.slice(9)))].sort()";
    assert_eq!(
        browser.evaluate(offered),
        json!(["add-grant", "clone-volume", "lock-snapshot", "set-address", "set-volume-policy"])
    );
    browser.assert_accessible();
    act(&mut browser, "set-volume-policy", &[], "xsan volume set db --no-policy");
    act(&mut browser, "set-address", &[], "xsan volume set-address db --none");
    act(&mut browser, "lock-snapshot", &[("time", "1s"), ("confirm", &newest_point(&west))], "--for 1s");
    act(&mut browser, "clone-volume", &[("name", "copy")], "xsan volume clone db@");
    for action in ["delete-volume", "back-up", "snapshot-volumes", "resize-volume"] {
        browser.open(&format!("/actions/{action}?volume=db"));
        assert!(browser.text("main").contains("Volume db is a replica"), "{action}: {}", browser.text("main"));
    }
    browser.open(&format!("{at_east}/actions/delete-volume?volume=db"));
    assert!(browser.text("main").contains("replicated to site west in group shop"), "{}", browser.text("main"));
    browser.assert_accessible();
}

fn newest_point(site: &Hosts) -> String {
    let group = site.ok(1, &["replication", "show", "shop"]);
    group["points"].as_array().and_then(|all| all.last()?["name"].as_str()).expect("a point").to_owned()
}

#[test]
fn sites_are_paired_and_a_group_fails_over_and_back_without_a_shell() {
    let [mut east, west] = [(); 2].map(|()| Hosts::started(1));
    let Some((mut browser, [at_east, at_west])) = consoles([&east, &west]) else { return };
    let browser = &mut browser;
    let sites = |browser: &mut Browser, origin: &str| browser.open(&format!("{origin}/sites"));
    let group = |browser: &mut Browser, origin: &str| browser.open(&format!("{origin}/sites/shop"));
    for volume in ["db", "log"] {
        east.ok(1, &["volume", "create", volume, "--size", "16MiB", "--label", "app=shop"]);
    }

    sites(browser, &at_east);
    submit(browser, "invite-site", &[("name", "west")], "xsan replication invite west");
    let invitation = browser.text("#invitation");
    browser.assert_accessible();
    sites(browser, &at_west);
    act(
        browser,
        "accept-site",
        &[("name", "east"), ("invitation", &invitation)],
        "xsan replication accept east INVITATION",
    );
    act(browser, "change-site", &[("limit", "10MiB/s")], "xsan replication peer set east --limit 10MiB/s");
    browser.wait_for("#peers", "Connected");

    sites(browser, &at_east);
    let fields = [("name", "shop"), ("volumes", "db"), ("every", "1s")];
    act(browser, "create-group", &fields, "xsan replication create shop --to west --volume db --every 1s");
    sites(browser, &at_west);
    browser.wait_for("#groups", "Replicating");
    browser.assert_accessible();
    let first = newest_point(&west);
    group(browser, &at_east);
    act(
        browser,
        "change-group",
        &[("members", "label"), ("label", "app=shop")],
        "xsan replication set shop --label 'app=shop'",
    );
    group(browser, &at_west);
    browser.wait_for("#points", "db, log");
    act(browser, "change-group", &[("keep-days", "30")], "xsan replication set shop --keep-days 30");
    act(browser, "test-group", &[], "xsan replication test shop --suffix=-test");
    west.ok(1, &["volume", "stat", "log-test"]);
    browser.assert_accessible();

    // The first site is lost, and the second takes over at the point that has only one volume.
    east.kill_all();
    browser.wait_for("#problems", "Cannot reach site east");
    browser.press(&format!("a[href='/actions/force-group?id=shop&point={first}']"));
    browser.wait_for("#loss", "The volumes (db) get the data of");
    browser.assert_accessible();
    browser.fill("confirm", "shop");
    browser.press("#submit");
    browser.wait_for("#summary", "Role here\nprimary");
    assert_eq!(west.ok(1, &["replication", "show", "shop"])["volumes"], json!(["db"]));

    let earlier = east.log().len();
    east.start_processes();
    log_in(browser, || east.log().split_off(earlier));
    let at_east = browser.evaluate("location.origin").as_str().expect("an origin").to_owned();
    group(browser, &at_east);
    browser.wait_for(".page-head", "Conflict");
    browser.assert_accessible();
    act(browser, "demote-group", &[("confirm", "shop")], "xsan replication demote shop");
    browser.wait_for(".page-head", "Replicating");
    group(browser, &at_west);
    browser.wait_for("#summary", "east (replica)");
    act(browser, "demote-group", &[], "xsan replication demote shop");
    sites(browser, &at_east);
    act(browser, "promote-group", &[], "xsan replication promote shop");
    browser.wait_for("#summary", "Role here\nprimary");

    act(browser, "delete-group", &[("confirm", "shop")], "xsan replication delete shop");
    act(browser, "remove-site", &[("confirm", "west")], "xsan replication peer remove west");
    assert_eq!(east.ok(1, &["replication", "peer", "list"]), json!([]));
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn a_group_is_created_for_one_guest_or_for_all() {
    let [east, west] = [(); 2].map(|()| Site::with_libvirt_in(&["--processes", "--nodes", "1"]));
    let Some(mut browser) = Browser::start(&east.cluster.home()) else { return };
    let invited = east.ok("replication invite west");
    west.ok(&format!("replication accept east {}", invited["invitation"].as_str().expect("a text")));
    east.define("web", &["web-root"], "", "");
    east.ok("virt list");
    log_in(&mut browser, || east.cluster.log());
    browser.open("/sites");
    act(&mut browser, "create-group", &[("name", "shop"), ("members", "guest")], "create shop --to west --guest web");
    browser.wait_for("#summary", "web-root");
    browser.open("/sites");
    let fields = [("name", "all"), ("members", "guests"), ("exclude", "scratch")];
    act(&mut browser, "create-group", &fields, "create all --to west --all-guests --exclude scratch");
    act(&mut browser, "change-group", &[("exclude", "")], "xsan replication set all --exclude-none");
    assert_eq!(east.ok("replication show all")["excluded_guests"], json!([]));
    browser.assert_accessible();
}

#[test]
fn the_guests_of_a_lost_site_are_tested_taken_over_and_returned_without_a_shell() {
    let [mut east, west] = crate::recoveries::sites();
    let Some(mut browser) = Browser::start(&east.cluster.home()) else { return };
    let browser = &mut browser;
    let sites_page = |browser: &mut Browser, site: &crate::all_guests::Site, earlier_log_bytes: usize| {
        log_in(browser, || site.cluster.log().split_off(earlier_log_bytes));
        format!("{}/sites", browser.evaluate("location.origin").as_str().expect("an origin"))
    };
    let at_west = sites_page(browser, &west, 0);
    let succeeds = |browser: &mut Browser, state: &str| {
        browser.wait_for(".page-head", "Succeeded");
        browser.wait_for("#items", state);
        browser.assert_accessible();
    };
    browser.open(&at_west);
    act(
        browser,
        "change-site",
        &[("networks", "prod=dr, a=b")],
        "xsan replication peer set east --network 'prod=dr' --network 'a=b'",
    );
    act(browser, "schedule-drill", &[], "xsan drill schedule --every 1w");
    act(browser, "remove-drill-schedule", &[], "xsan drill schedule --remove");
    act(browser, "drill", &[("names", "dr-db")], "xsan drill run dr-db");
    succeeds(browser, "Booted in");

    east.cluster.kill();
    ["db", "web"].iter().for_each(|guest| east.remove(&format!("{guest}.runs")));
    browser.open("/");
    browser.wait_for("#problems", "Cannot reach site east");
    browser.assert_accessible();
    browser.press("#problems a[href^='/actions/fail-over']");
    browser.wait_for("#items", "Will start");
    browser.wait_for("#loss", "The data is up to");
    browser.assert_accessible();
    browser.fill("confirm", "failover");
    browser.press("#submit");
    succeeds(browser, "Started");
    assert!(west.root.join("web.runs").exists() && !west.root.join("old.runs").exists());
    browser.open("/guests");
    act(browser, "set-restarts", &[], "xsan virt ha enable --all-guests");
    browser.wait_for("#guests", "Blocked");
    browser.assert_accessible();

    let earlier = east.cluster.log().len();
    east.cluster.start();
    let at_east = sites_page(browser, &east, earlier);
    browser.open(&at_east);
    act(browser, "hand-over", &[], "xsan replication handover");
    succeeds(browser, "Done");
    crate::recoveries::until(&west, "virt show web", |it| it["protection"] == "protected");
    browser.open(&at_west);
    act(browser, "hand-over", &[], "xsan replication handover");
    succeeds(browser, "Done");
    browser.open(&at_east);
    browser.wait_for("#recoveries", "Failover");
    browser.assert_accessible();
    browser.press("#recoveries tbody a");
    succeeds(browser, "Started");
    assert!(east.root.join("web.runs").exists() && !west.root.join("web.runs").exists());
}
