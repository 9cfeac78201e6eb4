//! Jobs and repeated requests on real hosts that fail (docs/design/management.md).

use serde_json::{Value, from_value, json};
use std::path::Path;
use xsan_api::client::Client;
use xsan_env::OsRuntime;
use xsan_tests::{Hosts, S3Server, eventually, tools};

fn run(hosts: &Hosts, node: usize, words: &str) -> Value {
    hosts.ok(node, &words.split(' ').collect::<Vec<_>>())
}

fn io(hosts: &Hosts, volume: &str, commands: &[&str]) {
    let uri = format!("nbd+unix:///{volume}?socket={}", hosts.dir(1).join("nbd.sock").display());
    let arguments: Vec<&str> = commands.iter().flat_map(|command| ["-c", command]).chain(["-f", "raw", &uri]).collect();
    tools::succeed("qemu-io", &arguments);
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

/// Starts a job whose attempts fail, because the repository is not mounted.
fn start_without(hosts: &Hosts, node: usize, repository: &Path, words: &str) -> String {
    // A restore looks its backup up in the listing that the host has cached.
    run(hosts, node, "backup repository show nas");
    std::fs::rename(repository, repository.with_extension("away")).expect("moved");
    let id = run(hosts, node, &format!("{words} --no-wait"))["id"].clone();
    eventually("the job says why it waits", || {
        let jobs = run(hosts, 1, "job history");
        let is_waiting =
            jobs.as_array().into_iter().flatten().any(|job| job["id"] == id && job["waits_for"].is_string());
        is_waiting.then_some(()).ok_or_else(|| jobs.to_string())
    });
    text(&id).to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_and_repeated_requests_survive_the_host_that_received_them() {
    if !tools::installed(&["qemu-io"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    let nas = hosts.dir(1).with_file_name("nas");
    let mount = || std::fs::rename(nas.with_extension("away"), &nas).expect("moved");
    std::fs::create_dir(&nas).expect("created");
    run(&hosts, 1, &format!("backup repository add nas {}", nas.display()));
    run(&hosts, 1, "volume create db --size 16MiB");
    run(&hosts, 1, "volume create decoy --size 16MiB");
    io(&hosts, "db", &["write -P 1 0 4M"]);
    run(&hosts, 2, "job backup db --to nas");
    io(&hosts, "db", &["write -P 2 1M 64k"]);
    let backup = run(&hosts, 1, "job backup db --to nas")["result"].clone();
    let restore = format!("job restore {} again --from nas", text(&backup));

    let job = start_without(&hosts, 2, &nas, &restore);
    hosts.wait_for_problem(1, "VOLUME_IMPORTING", &[&format!(r#""job":"{job}""#), &format!("`xsan job cancel {job}`")]);
    assert!(hosts.run(1, &["volume", "delete", "again", "--yes"]).stderr.contains(&format!("job cancel {job}")));
    // The job does not mistake another volume with the same token for its own.
    let mark = json!({ "token": run(&hosts, 1, "volume stat again")["incomplete"]["token"], "operation": "restore" });
    let client = Client::new(OsRuntime::current(), hosts.dir(1).join("admin.sock"));
    client.mark_incomplete("decoy", &from_value(mark.clone()).expect("a request")).await.expect("marked");
    let copy = client
        .create_volume(&from_value(json!({ "name": "copy", "size": 1, "incomplete": mark })).expect("a request"))
        .await;
    assert!(copy.is_err_and(|error| error.to_string().contains("belongs to a restore")));
    run(&hosts, 1, &format!("job cancel {job}"));
    xsan_tests::wait::for_canceled_job(|arguments| hosts.run(3, arguments), &job);
    assert_eq!(hosts.run(3, &["volume", "stat", "again"]).code, 4);
    run(&hosts, 3, "volume stat decoy");
    mount();

    let clients = [3, 1]
        .map(|node| Client::new(OsRuntime::current(), hosts.dir(node).join("admin.sock")).with_idempotency_key("k"));
    let request = json!({ "volumes": ["db"] });
    let snapshot =
        json!(clients[0].create_snapshot(&from_value(request.clone()).expect("a request")).await.expect("created"));
    let job = start_without(&hosts, 3, &nas, &restore);
    hosts.kill(3);
    mount();
    assert_eq!(run(&hosts, 1, &format!("job wait {job}"))["state"], "succeeded");
    io(&hosts, "again", &["read -P 1 0 1M", "read -P 2 1M 64k", "read -P 1 2M 2M", "read -P 0 4M 12M"]);
    assert_eq!(
        json!(clients[1].create_snapshot(&from_value(request.clone()).expect("a request")).await.expect("replayed")),
        snapshot
    );
    assert_eq!(run(&hosts, 1, "volume stat db")["snapshots"], 2, "that one, and the base of the next backup");

    run(&hosts, 1, &format!("volume clone db@{} larger --size 32MiB", text(&snapshot["name"])));
    io(&hosts, "larger", &["read -P 2 1M 64k", "read -P 0 16M 16M", "write -P 3 31M 1M", "read -P 3 31M 1M"]);
}

#[test]
fn a_host_that_freezes_during_a_restore_from_s3_neither_blocks_nor_overwrites_a_guest() {
    let Some(server) = S3Server::start().filter(|_| tools::installed(&["qemu-io"])) else { return };
    let (mut hosts, proxy) = (Hosts::started(3), server.proxy());
    server.configure(&proxy, &mut hosts);
    run(&hosts, 1, &format!("backup repository add nas {}", server.place("jobs")));
    run(&hosts, 1, "volume create db --size 16MiB");
    io(&hosts, "db", &["write -P 1 0 16M"]);
    let backup = run(&hosts, 1, "job backup db --to nas")["result"].clone();
    run(&hosts, 1, "policy create slow --max-bandwidth 1MiB");
    let job = run(&hosts, 3, &format!("job restore {} again --from nas --policy slow --no-wait", text(&backup)));
    eventually("the restore writes", || match run(&hosts, 1, "volume stat again") {
        volume if volume["clients"].as_u64() > Some(0) || volume["incomplete"].is_null() => Ok(()),
        volume => Err(volume.to_string()),
    });
    hosts.signal(3, "STOP");
    eventually("a leader lifts the limit", || match hosts.run(1, &["volume", "set", "again", "--no-policy"]) {
        outcome if outcome.code == 0 => Ok(()),
        outcome => Err(outcome.stderr),
    });
    assert_eq!(run(&hosts, 1, &format!("job wait {}", text(&job["id"])))["state"], "succeeded");
    let volume = run(&hosts, 1, "volume stat again").to_string();
    assert!(!volume.contains("(pid "), "{volume}");
    io(&hosts, "again", &["read -P 1 0 16M", "write -P 2 0 16M"]);
    hosts.signal(3, "CONT");
    hosts.wait_until_whole(3);
    io(&hosts, "again", &["read -P 2 0 16M"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_of_one_volume_queue_on_all_hosts() {
    let hosts = Hosts::started(3);
    run(&hosts, 1, "volume create db --size 1MiB");
    let clients = [1, 2, 3].map(|node| Client::new(OsRuntime::current(), hosts.dir(node).join("admin.sock")));
    let grant = async |number: usize| {
        let grant = json!({ "grantee": { "kind": "network", "network": format!("10.0.{number}.0/24") } });
        clients[number % 3].add_grant("db", &from_value(grant.clone()).expect("a request")).await
    };
    futures::future::try_join_all((0..120).map(grant)).await.expect("all succeed");
    assert_eq!(run(&hosts, 1, "grant list db")["grants"].as_array().map(Vec::len), Some(120));

    run(&hosts, 1, "volume create log --size 1MiB");
    for volumes in [json!(["db"]), json!(["db", "log"])] {
        let snapshot = async |number: usize| {
            let name = format!("s{}-{number}", volumes.as_array().map_or(0, Vec::len));
            clients[number % 3]
                .create_snapshot(&from_value(json!({ "volumes": volumes, "name": name })).expect("a request"))
                .await
        };
        futures::future::try_join_all((0..30).map(snapshot)).await.expect("all succeed");
    }
}

#[tokio::test]
async fn a_cached_status_hides_no_new_volume() {
    let hosts = Hosts::started(2);
    let client = Client::new(OsRuntime::current(), hosts.dir(2).join("admin.sock"));
    for route in ["activity", "libvirt"] {
        client.overview().await.expect("the status");
        run(&hosts, 1, &format!("volume create {route} --size 1MiB"));
        client.send("GET", &format!("/v1/volumes/{route}/{route}"), Vec::new()).await.expect("found");
    }
}

#[test]
fn a_tenant_finds_only_its_own_backups_in_a_shared_repository() {
    let mut hosts = Hosts::started(3);
    let (address, nas, ca) =
        (crate::remote::enable_https(&mut hosts), hosts.dir(1).with_file_name("nas"), hosts.dir(1).join("ca.pem"));
    std::fs::write(&ca, text(&run(&hosts, 1, "api-token ca")["certificate"])).expect("written");
    std::fs::create_dir(&nas).expect("created");
    run(&hosts, 1, &format!("backup repository add nas {}", nas.display()));
    let others = ["other", "acme_former"].map(|name| {
        run(&hosts, 1, &format!("volume create {name} --size 1MiB"));
        run(&hosts, 1, &format!("job backup {name} --to nas"))["result"].clone()
    });
    run(&hosts, 1, "volume rename acme_former taken-away");
    run(&hosts, 1, "grant default deny --yes");
    run(&hosts, 1, "tenant create acme --quota 3MiB --repository nas");
    let token = run(&hosts, 2, "api-token create ci --role operator --tenant acme")["token"].clone();
    let tenant = |words: &str, code| {
        let mut command = std::process::Command::new(xsan_tests::cluster::program());
        command.env("XSAN_ADMIN_TOKEN", text(&token)).env("XSAN_ADMIN_CA", &ca).args(["--output", "json", "--admin"]);
        let outcome = xsan_tests::cluster::outcome(command.arg(format!("https://{address}")).args(words.split(' ')));
        assert_eq!(outcome.code, code, "{words}: {outcome:?}");
        outcome
    };
    tenant("volume create acme_db --size 1MiB", 0);
    let own = tenant("job backup acme_db --to nas", 0).json()["result"].clone();
    for list in ["backup repository show nas", "job history", "volume list", "snapshot list"] {
        assert_eq!(tenant(list, 0).json().as_array().map(Vec::len), Some(1), "{list}");
    }
    for other in &others {
        tenant(&format!("job restore {} acme_stolen --from nas", text(other)), 4);
    }
    let restore = format!("job restore {} acme_again --from nas", text(&own));
    tenant(&restore, 0);
    assert!(!tenant(&restore, 5).stderr.contains("exists_with_other_parameters"));
    assert_eq!(tenant("job backup acme_db --to nas", 2).error_code(), "quota_exceeded");
    assert!(tenant("grant add acme_again --local", 0).stderr.contains("admits the hosts of other tenants"));
    tenant("volume delete acme_again --yes", 0);
    tenant("volume restore acme_again", 0);
}

#[test]
fn a_failed_job_is_a_problem_with_events_on_every_host_until_it_is_repeated_or_dismissed() {
    let hosts = Hosts::started(3);
    let nas = hosts.dir(1).with_file_name("nas");
    std::fs::create_dir(&nas).expect("created");
    run(&hosts, 1, &format!("backup repository add nas {}", nas.display()));
    run(&hosts, 1, "volume create db --size 4MiB");
    run(&hosts, 1, "job backup db --to nas");
    let (marker, is_reported) = (nas.join("xsan-backups"), || hosts.run(2, &["health"]).stdout.contains("JOB_FAILED"));
    let intact = std::fs::read(&marker).expect("a repository");
    let fail = || {
        std::fs::write(&marker, "damaged").expect("written");
        let id = text(&run(&hosts, 1, "job backup db --to nas --no-wait")["id"]).to_owned();
        assert_ne!(hosts.run(1, &["job", "wait", &id]).code, 0);
        std::fs::write(&marker, &intact).expect("written");
        assert!(is_reported());
        id
    };
    let wait_for_event = |id: &str, kind: &str| {
        for node in 1..=3 {
            eventually(kind, || {
                let events = hosts.run(node, &["events"]).stdout;
                let parsed = events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
                let count = parsed.filter(|it| it["kind"] == kind && it["subject"] == id).count();
                (count == 1).then_some(()).ok_or(events)
            });
        }
    };
    let id = fail();
    wait_for_event(&id, "job_failed");
    wait_for_event(&id, "problem_began");
    run(&hosts, 3, &format!("job dismiss {id}"));
    assert!(!is_reported());
    wait_for_event(&id, "problem_ended");
    fail();
    run(&hosts, 1, "job backup db --to nas");
    assert!(!is_reported());

    run(&hosts, 1, &format!("backup schedule set nightly db --to {} --every 1d", nas.display()));
    run(&hosts, 1, "backup schedule run nightly --wait");
    let jobs = run(&hosts, 2, "job history");
    let is_scheduled = |job: &&Value| job["created_by"] == "schedule nightly" && job["state"] == "succeeded";
    let job = jobs.as_array().into_iter().flatten().find(is_scheduled).unwrap_or_else(|| panic!("{jobs}"));
    assert_eq!(run(&hosts, 3, &format!("job wait {}", text(&job["id"])))["subject"], "nightly");
}
