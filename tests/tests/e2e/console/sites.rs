//! Replication in the consoles of two sites.

use super::{Browser, act, log_in};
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
