//! The web console in a real browser.

mod browser;
mod forms;
mod guests;
mod sites;

use browser::Browser;
use serde_json::json;
use std::process::Command;
use std::time::{Duration, Instant};
use xsan_tests::cluster::{outcome, program};
use xsan_tests::receiver::Receiver;
use xsan_tests::{Cluster, Hosts, eventually, tools};

const HOSTILE: &str = r#"<img id=injected src=x>'"; $(id)"#;

/// Follows the link that `xsan dev` has printed, and returns its token.
fn log_in(browser: &mut Browser, log: impl Fn() -> String) -> String {
    let link = || log().lines().find_map(|line| Some(line.trim().strip_prefix("console ")?.trim().to_owned()));
    eventually("the link is printed", || link().map(drop).ok_or_else(&log));
    let link = link().expect("printed");
    browser.open(&link);
    browser.wait_for("h1", "Overview");
    link.split_once("token=").expect("a token").1.to_owned()
}

/// Opens the form of an action, fills it in, checks its command and submits it.
fn submit(browser: &mut Browser, action: &str, fields: &[(&str, &str)], command: &str) {
    browser.press(&format!("a[href^='/actions/{action}']"));
    fields.iter().for_each(|(name, text)| browser.fill(name, text));
    browser.wait_for("#command", command);
    // Without a daemon the command cannot succeed, but it asks or connects only if its arguments are valid.
    let shown = browser.text("#command pre");
    let script = format!(r#"xsan() {{ "$0" --admin /dev/null/admin.sock "$@"; }}; {shown}"#);
    let parsed = outcome(Command::new("sh").args(["-c", &script]).arg(program()));
    let is_valid = ["cannot reach", "confirmation is required", "cannot read FILE"]
        .iter()
        .any(|text| parsed.stderr.contains(text));
    assert!(is_valid || shown.contains("injected"), "{shown}: {parsed:?}");
    browser.press("#submit");
}

fn act(browser: &mut Browser, action: &str, fields: &[(&str, &str)], command: &str) {
    submit(browser, action, fields, command);
    assert!(browser.text("#notice[role=status]").contains(command), "{command}: {}", browser.text("main"));
}

/// Whether any badge or headline is green.
fn is_green(browser: &mut Browser) -> bool {
    let script =
        "[...document.querySelectorAll('.badge, .verdict .icon')].filter(one => one.checkVisibility()).some(one => {
        const [red, green, blue] = getComputedStyle(one).color.match(/\\d+/g).map(Number);
        return green > red + 30 && green > blue + 30; })";
    browser.evaluate(script) == true
}

#[test]
fn a_double_click_runs_an_action_once() {
    let cluster = Cluster::started();
    cluster.create_volume("vm1", "16MiB");
    let Some(mut browser) = Browser::start(&cluster.home()) else { return };
    log_in(&mut browser, || cluster.log());
    for snapshots in 1..=2 {
        browser.open("/actions/create-snapshot?volume=vm1");
        let script = "{ const form = document.querySelector('form.action');
            const body = new URLSearchParams(new FormData(form));
            Promise.all([1, 2].map(() => fetch(form.getAttribute('action'), { method: 'POST', body })))
                .then(all => all.every(one => one.ok && one.redirected)) }";
        assert_eq!(browser.evaluate(script), true);
        assert_eq!(cluster.ok(&["snapshot", "list", "vm1"]).as_array().map(Vec::len), Some(snapshots));
    }
}

#[test]
fn the_console_follows_a_failure_and_is_never_green_when_stale() {
    let mut hosts = Hosts::started(3);
    let Some(mut browser) = Browser::start(hosts.dir(1).parent().expect("the cluster's directory")) else { return };
    let browser = &mut browser;
    let token = log_in(browser, || hosts.log());
    let history = browser.call("Page.getNavigationHistory", json!({})).to_string();
    assert!(!history.contains(&token), "{history}");
    assert_eq!(browser.evaluate("document.cookie"), "");

    browser.press("nav a[href='/volumes']");
    act(browser, "create-volume", &[("name", "vm1"), ("size", "1 GiB")], "xsan volume create vm1 --size '1 GiB'");
    let uri = hosts.ok(1, &["volume", "stat", "vm1"])["uri"].as_str().expect("a URI").to_owned();
    tools::succeed("qemu-io", &["-f", "raw", "-c", "write 0 4M", &uri]);
    act(browser, "create-snapshot", &[("name", "first")], "xsan snapshot create vm1 --name first");
    assert_eq!(hosts.ok(1, &["snapshot", "list", "vm1"])[0]["name"], "first");
    browser.wait_for("#timeline", "first");
    browser.wait_for("#libvirt", "<disk");

    browser.open("/hosts/n1");
    act(browser, "begin-maintenance", &[("time", "1h")], "xsan node maintenance n1 --for 1h");
    act(browser, "end-maintenance", &[], "xsan node maintenance n1 --end");
    browser.press("a[href^='/actions/drain']");
    assert_eq!(browser.text("h1"), "Not possible", "two nodes cannot hold a pool of 2+1");
    browser.open("/hosts");
    browser.evaluate("['n2', 'n3'].forEach(node => document.querySelector(`[value=${node}]`).click())");
    browser.wait_for("#what-if", "Without n2, n3, the cluster is not fully available");

    // A loaded machine may miss the limit once, but a console that is too slow misses it every time.
    browser.open("/");
    let is_quick = (0..3).any(|_| {
        browser.wait_for("#summary", "The data survives 1 node failure");
        browser.wait_for("#health", "Healthy");
        hosts.kill(3);
        let killed = Instant::now();
        browser.wait_for("#health", "Degraded");
        let delay = killed.elapsed();
        println!("degraded after {delay:.1?}");
        browser.wait_for("#summary", "The data does not survive another node failure");
        browser.wait_for("#summary h2", "Node n3: ");
        browser.wait_for("#problems", "Next step: restart the node");
        let shown = browser.text("#problems");
        assert!(shown.split_whitespace().count() < 120 && !shown.contains("--accept-data-loss"), "{shown}");
        browser.assert_accessible();
        hosts.restart(3);
        delay <= Duration::from_secs(5)
    });
    assert!(is_quick, "the failure is shown within 5 s");
    browser.wait_for("#health", "Healthy");
    assert!(is_green(browser));

    // A frozen host accepts connections and never responds.
    hosts.signal(1, "STOP");
    browser.wait_for("#stale", "This page is stale");
    assert!(!is_green(browser) && !browser.text("#health").contains("Healthy"));
    browser.assert_accessible();
    hosts.signal(1, "CONT");
    browser.wait_for("#health", "Healthy");

    hosts.kill(2);
    hosts.kill(3);
    browser.wait_for("#stale", "no quorum");
    assert!(!is_green(browser));
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn the_console_changes_only_what_a_permitted_user_has_confirmed() {
    let cluster = Cluster::started();
    let Some(mut browser) = Browser::start(&cluster.dir()) else { return };
    let browser = &mut browser;
    log_in(browser, || cluster.log());
    let volumes = || cluster.ok(&["volume", "list"]).as_array().expect("a list").len();

    browser.open("/pools");
    act(browser, "create-pool", &[("name", "second")], "xsan pool create second --ec");
    act(browser, "create-policy", &[("name", "gold"), ("max-iops", "10k")], "xsan policy create gold --max-iops 10k");
    act(browser, "change-policy", &[("compress", "on")], "xsan policy set gold --compress");
    act(browser, "set-pool-policy?of-pool=second", &[("policy", "gold")], "xsan pool set second --policy gold");
    act(browser, "delete-pool?of-pool=second", &[("confirm", "second")], "xsan pool delete second");
    browser.open("/volumes");
    act(browser, "create-volume", &[("name", "vm1"), ("size", "2G")], "xsan volume create vm1 --size 2G");
    act(browser, "set-address", &[], "xsan volume set-address vm1 --none");
    act(browser, "set-volume-policy", &[("policy", "gold")], "xsan volume set vm1 --policy gold");
    act(browser, "create-snapshot", &[("name", "first")], "xsan snapshot create vm1 --name first");
    act(browser, "resize-volume", &[("size", "1G"), ("confirm", "vm1")], "xsan volume resize vm1 --size 1G --shrink");
    act(browser, "roll-back", &[("confirm", "vm1")], "xsan snapshot rollback vm1@first");
    assert_eq!(cluster.ok(&["volume", "stat", "vm1"])["size"], 2u64 << 30);
    act(browser, "clone-volume?volume=vm1&source=first", &[("name", "vm2")], "xsan volume clone vm1@first vm2");
    submit(browser, "delete-volume", &[("confirm", "vm1")], "xsan volume delete vm2");
    assert_eq!((browser.text("#notice").contains("Not confirmed"), volumes()), (true, 2));
    browser.assert_accessible();
    browser.open("/volumes/vm2");
    act(browser, "delete-volume", &[("confirm", "vm2")], "xsan volume delete vm2");
    browser.open("/trash");
    act(browser, "restore-volume", &[("name", "vm3")], "xsan volume restore vm2 --as vm3");
    act(browser, "delete-volume", &[("confirm", "vm3")], "xsan volume delete vm3");
    browser.open("/trash");
    // While the form is open, another volume takes over the name in the trash.
    browser.press("a[href^='/actions/purge-volume']");
    browser.fill("confirm", "vm3");
    cluster.ok(&["volume", "create", "vm3", "--size", "1M"]);
    browser.wait_for("#page", "also has the name vm3");
    cluster.ok(&["volume", "delete", "vm3", "--yes"]);
    browser.wait_for("#command", "xsan volume delete vm3-2 --now");
    assert_eq!(browser.evaluate("document.querySelector('#confirm').value"), "vm3", "an error keeps the input");
    browser.press("#submit");
    assert!(browser.text("#notice").contains("Not confirmed"), "{}", browser.text("main"));
    browser.open("/trash");
    act(browser, "purge-volume", &[("confirm", "vm3")], "xsan volume delete vm3 --now");

    // Hostile text reaches the command, the API's error and the audit log.
    browser.open("/volumes/vm1");
    submit(browser, "create-snapshot", &[("name", HOSTILE)], "--name \"<img id=injected");
    assert_eq!(browser.evaluate("[document.querySelector('#name').value, !!window.injected]"), json!([HOSTILE, false]));
    browser.open("/audit");
    browser.wait_for("#list", "<img id=injected src=x>");
    assert_eq!(browser.evaluate("!!window.injected"), false);

    // A refresh adds a row, and keeps the focus and the typed text.
    browser.open("/volumes");
    browser.fill("q", "vm");
    cluster.create_volume("vm0", "1GiB");
    browser.wait_for("#list", "vm0");
    assert_eq!(browser.evaluate("document.activeElement.value"), "vm");

    cluster.ok(&["volume", "label", "vm0", "team=db"]);
    browser.fill("q", "team=db");
    browser.wait_for("#list", "1 volume");

    // The address of a webhook is a secret.
    let receiver = Receiver::start();
    browser.open("/settings");
    let target = [("name", "chat"), ("kind", "slack"), ("url", &receiver.url("/s3cr3t"))];
    submit(browser, "add-target", &target, "xsan notify add-webhook chat --format slack --url-file FILE");
    act(browser, "test-target", &[], "xsan notify test chat");
    assert_eq!(receiver.at("/s3cr3t").len(), 1);
    assert_eq!(browser.evaluate("document.documentElement.outerHTML.includes('s3cr3t')"), false);
    browser.assert_accessible();

    let pages = ["/", "/hosts?lose=n1", "/hosts/n1", "/volumes", "/volumes/vm1", "/trash", "/pools", "/events"];
    for page in pages.into_iter().chain(["/audit", "/actions/create-pool", "/login"]) {
        browser.open(page);
        browser.assert_accessible();
    }

    let create = |csrf: &str| {
        format!(
            "fetch('/actions/create-volume', {{method: 'POST', body: new URLSearchParams({{name: 'x', size: '1G', csrf: {csrf}}})}})
                .then(response => response.status)"
        )
    };
    browser.open("/");
    assert_eq!(browser.evaluate(&create("'wrong'")), 403);
    browser.press(".user button");
    browser.open("/volumes");
    let viewer = cluster.ok(&["api-token", "create", "guest", "--role", "viewer"]);
    browser.fill("token", viewer["token"].as_str().expect("a token"));
    browser.press("button");
    browser.wait_for("h1", "Volumes");
    for page in pages.into_iter().chain(["/backups", "/sites", "/guests", "/jobs", "/settings"]) {
        browser.open(page);
        assert_eq!(browser.text(".role"), "viewer");
        assert_eq!(browser.evaluate("document.querySelectorAll('[href^=\"/actions\"], #notice').length"), 0, "{page}");
    }
    assert_eq!(browser.evaluate(&create("document.querySelector('[name=csrf]').value")), 403);
    assert_eq!(volumes(), 2);
    cluster.ok(&["api-token", "revoke", "guest"]);
    browser.wait_for("main", "Your session has ended");
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
fn an_admin_secures_backs_up_and_restores_a_volume_and_replaces_another_hosts_disk() {
    let hosts = Hosts::started(3);
    let Some(mut browser) = Browser::start(hosts.dir(1).parent().expect("the cluster's directory")) else { return };
    let browser = &mut browser;
    let [key, nas, disk] =
        ["keys/cluster", "nas", "disk"].map(|name| hosts.dir(1).with_file_name(name).display().to_string());
    hosts.ok(1, &["key", "generate", &key]);
    (1..=3)
        .for_each(|node| crate::encryption::add_setting(&hosts.dir(node), &format!("key_file = {key:?} # a comment")));
    std::fs::create_dir(&nas).expect("created");
    let capacity = hosts.status(1)["nodes"][1]["capacity"].as_u64().expect("a size");
    std::fs::File::create(&disk).and_then(|file| file.set_len(capacity)).expect("created");
    log_in(browser, || hosts.log());

    browser.open("/access");
    act(browser, "set-default-access", &[], "xsan grant default deny");
    act(browser, "create-tenant", &[("name", "acme"), ("quota", "1T")], "xsan tenant create acme --quota 1T");
    browser.assert_accessible();
    browser.press("a[href^='/actions/create-client']");
    browser.fill("name", "hv1");
    browser.press("#submit");
    browser.wait_for("main", "client-key.pem");
    browser.open("/backups");
    act(
        browser,
        "add-repository",
        &[("name", "nas"), ("place", &nas), ("key-file", &key)],
        &format!("--key-file {key}"),
    );

    hosts.ok(1, &["volume", "create", "db", "--size", "16MiB", "--encrypt", "--description", HOSTILE]);
    browser.open("/volumes");
    browser.wait_for("#list", "db");
    browser.evaluate("document.querySelector('[value=db]').click()");
    browser.press("[formaction='/actions/add-grant']");
    browser.press("#submit");
    browser.wait_for("#access", "Client hv1");
    browser.wait_for("#details", HOSTILE);
    act(browser, "back-up", &[], "xsan job backup db --to nas");
    browser.wait_for("#timeline", "sent to nas");
    act(browser, "restore-backup", &[("name", "again")], "again --from nas");
    browser.wait_for("#requested tbody tr", "Succeeded");
    browser.assert_accessible();
    assert_eq!(hosts.ok(1, &["volume", "stat", "again"])["encryption"]["state"], "encrypted");

    browser.open("/hosts/n2");
    let old = hosts.ok(1, &["node", "show", "n2"])["device"].as_str().expect("an id").to_owned();
    submit(browser, "replace-disk", &[("path", &disk)], &format!("{disk} --node n2"));
    // A late probe ends the connection that carries the request, which may have taken effect.
    if browser.text("main").contains("does not respond") {
        let added = hosts.run(2, &["device", "add", &disk]);
        assert!(added.code == 0 || added.stderr.contains("already device"), "{added:?}");
        hosts.ok(2, &["device", "remove", &old, "--yes"]);
    } else {
        assert!(browser.text("#notice[role=status]").contains(&disk), "{}", browser.text("main"));
    }
    eventually("only the new disk is left", || match &hosts.status(1)["nodes"][1]["devices"] {
        devices if devices[0]["path"] == disk && devices[1].is_null() => Ok(()),
        devices => Err(devices.to_string()),
    });
    assert!(std::fs::read_to_string(hosts.dir(2).join("xsan.toml")).expect("read").contains("# a comment"));

    browser.open("/hosts");
    submit(browser, "shut-down", &[("confirm", "shutdown")], "xsan cluster shutdown");
    browser.wait_for("#report", "the cluster is shut down");
    assert_eq!(browser.errors, [""; 0]);
}

mod soak {
    use super::*;
    use xsan_mapper::mapping::{Mapping, Source};
    use xsan_mapper::server;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_operator_unfences_a_certificate() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
        let mut cluster = Cluster::new(&["--device-size", "2GiB", "--listen", &address.to_string()]);
        cluster.start();
        cluster.create_volume("vm1", "16MiB");
        let dir = cluster.home().join("app");
        cluster.ok(&["client", "create", "app", "--dir", &dir.display().to_string()]);
        cluster.ok(&["grant", "add", "vm1", "--client", "app"]);
        let (env, name) = (xsan_env::OsRuntime::current(), "vm1".parse().expect("a name"));
        let source = Source::Network { address: address.to_string(), tls_dir: Some(dir) };
        let identity = server::identify(&env, &source, &name).await.expect("it exists");
        let mapping = Mapping { source, identity, read_only: false, automatic: false };
        let connect = async || server::connect(&env, &name, &mapping, &[]).await.ok();
        let _connection = connect().await.expect("it has a grant");
        cluster.kill();
        cluster.start();
        cluster.ok(&["volume", "fence", "vm1", "--yes"]);

        let Some(mut browser) = Browser::start(&cluster.home()) else { return };
        // The log also has the link of the first start.
        log_in(&mut browser, || cluster.log().lines().rev().collect::<Vec<_>>().join("\n"));
        browser.open("/volumes/vm1");
        act(&mut browser, "unfence-clients", &[("confirm", "vm1")], "xsan volume unfence vm1");
        assert!(connect().await.is_some(), "it is still fenced");
    }

    #[test]
    fn an_admin_confirms_the_history_after_a_restart_without_a_host() {
        let mut hosts = Hosts::started(3);
        let Some(mut browser) = Browser::start(hosts.dir(1).parent().expect("the cluster's directory")) else { return };
        log_in(&mut browser, || hosts.log());
        [3, 2].into_iter().for_each(|node| hosts.kill_as_in_reboot(node));
        hosts.restart(2);
        let is_kept = || hosts.run(1, &["health"]).stdout.contains("HISTORY_UNCONFIRMED");
        eventually("garbage is kept", || if is_kept() { Ok(()) } else { Err("not yet".into()) });
        browser.open("/");
        browser.wait_for("main", "Confirm history");
        submit(&mut browser, "confirm-history", &[("confirm", "confirm")], "xsan cluster confirm-history");
        browser.wait_for("#report", "kept for n3");
        assert!(!is_kept());
    }
}
