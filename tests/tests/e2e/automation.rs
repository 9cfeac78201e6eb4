//! Jobs and repeated requests on real hosts that fail (RFC 0085).

use serde_json::{Value, json};
use std::path::Path;
use xsan_api::client::Client;
use xsan_env::OsRuntime;
use xsan_tests::{Hosts, eventually, tools};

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
    eventually(60, "the job says why it waits", || {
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
    io(&hosts, "db", &["write -P 1 0 4M"]);
    run(&hosts, 2, "job backup db --to nas");
    io(&hosts, "db", &["write -P 2 1M 64k"]);
    let backup = run(&hosts, 1, "job backup db --to nas")["result"].clone();
    let restore = format!("job restore {} again --from nas", text(&backup));

    let job = start_without(&hosts, 2, &nas, &restore);
    run(&hosts, 1, &format!("job cancel {job}"));
    assert!(hosts.run(3, &["job", "wait", &job]).stderr.contains("was canceled"));
    assert_eq!(hosts.run(3, &["volume", "stat", "again"]).code, 4);
    mount();

    let clients = [3, 1]
        .map(|node| Client::new(OsRuntime::current(), hosts.dir(node).join("admin.sock")).with_idempotency_key("k"));
    let request = json!({ "volumes": ["db"] });
    let snapshot: Value = clients[0].post("/v1/snapshots", &request).await.expect("created");
    let job = start_without(&hosts, 3, &nas, &restore);
    hosts.kill(3);
    mount();
    assert_eq!(run(&hosts, 1, &format!("job wait {job}"))["state"], "succeeded");
    io(&hosts, "again", &["read -P 1 0 1M", "read -P 2 1M 64k", "read -P 1 2M 2M", "read -P 0 4M 12M"]);
    assert_eq!(clients[1].post::<Value>("/v1/snapshots", &request).await.expect("replayed"), snapshot);
    assert_eq!(run(&hosts, 1, "volume stat db")["snapshots"], 2, "that one, and the base of the next backup");

    run(&hosts, 1, &format!("volume clone db@{} larger --size 32MiB", text(&snapshot["name"])));
    io(&hosts, "larger", &["read -P 2 1M 64k", "read -P 0 16M 16M", "write -P 3 31M 1M", "read -P 3 31M 1M"]);
}

#[test]
fn a_restore_whose_host_dies_while_it_writes_leaves_no_client_behind() {
    if !tools::installed(&["qemu-io"]) {
        return;
    }
    let mut hosts = Hosts::started(3);
    let nas = hosts.dir(1).with_file_name("nas");
    std::fs::create_dir(&nas).expect("created");
    run(&hosts, 1, &format!("backup repository add nas {}", nas.display()));
    run(&hosts, 1, "volume create db --size 16MiB");
    io(&hosts, "db", &["write -P 1 0 16M"]);
    let backup = run(&hosts, 1, "job backup db --to nas")["result"].clone();
    run(&hosts, 1, "policy create slow --max-bandwidth 1MiB");
    let job = run(&hosts, 3, &format!("job restore {} again --from nas --policy slow --no-wait", text(&backup)));
    eventually(60, "the restore writes", || match run(&hosts, 1, "volume stat again") {
        volume if volume["clients"].as_u64() > Some(0) || volume["incomplete"].is_null() => Ok(()),
        volume => Err(volume.to_string()),
    });
    hosts.kill(3);
    eventually(60, "a leader lifts the limit", || match hosts.run(1, &["volume", "set", "again", "--no-policy"]) {
        outcome if outcome.code == 0 => Ok(()),
        outcome => Err(outcome.stderr),
    });
    assert_eq!(run(&hosts, 1, &format!("job wait {}", text(&job["id"])))["state"], "succeeded");
    let volume = run(&hosts, 1, "volume stat again").to_string();
    assert!(!volume.contains("(pid "), "{volume}");
    io(&hosts, "again", &["read -P 1 0 16M"]);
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
    tenant(&format!("job restore {} acme_again --from nas", text(&own)), 0);
    assert!(tenant("job backup acme_db --to nas", 2).stderr.contains("quota_exceeded"));
    tenant("grant add acme_again --local", 0);
    tenant("volume delete acme_again --yes", 0);
    tenant("volume restore acme_again", 0);
}
