//! What a person needs to get help: versions, the support bundle and the command reference.

use serde_json::Value;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use xsan_tests::Hosts;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::tools::{name, succeed};

/// Planted without a name beside it, so only its value identifies it.
const S3_SECRET: &str = "planted/s3+credential";

fn printed(arguments: &[&str]) -> String {
    let run = outcome(Command::new(program()).args(arguments));
    assert_eq!(run.code, 0, "{run:?}");
    run.stdout
}

#[test]
fn the_command_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/commands.md");
    let reference = printed(&["generate", "reference"]);
    if std::env::var_os("XSAN_GOLDEN").is_some_and(|wish| wish == "write") {
        std::fs::write(&path, &reference).expect("written");
    }
    let is_current = std::fs::read_to_string(&path).is_ok_and(|stored| stored == reference);
    assert!(is_current, "docs/reference/commands.md is stale: run this test with XSAN_GOLDEN=write");
}

#[test]
fn each_host_reports_the_version_and_commit_that_it_runs() {
    let version = printed(&["--version"]);
    let version = version.trim().strip_prefix("xsan ").expect("the program's name");
    let commit = version.split_once(" (").and_then(|(_, commit)| commit.strip_suffix(')')).expect("a commit");
    if Path::new(env!("CARGO_MANIFEST_DIR")).join("../.git").exists() {
        let digits = commit.trim_end_matches("-dirty");
        assert!(digits.len() >= 7 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()), "{version}");
    }

    let hosts = Hosts::started(3);
    let nodes = hosts.ok(1, &["node", "list"]);
    assert!(nodes[0]["version"] == version && nodes[2]["version"] == version, "{nodes}");
    let table = printed(&["--admin", &name(&hosts.dir(1).join("admin.sock")), "node", "list"]);
    for node in ["n1", "n3"] {
        assert!(table.lines().any(|row| row.contains(node) && row.contains(version)), "{table}");
    }
}

/// Creates a bundle at node 1. Returns the command's result and the contents of all files.
fn bundle(hosts: &Hosts, file: &str) -> (Value, String) {
    let file = hosts.dir(1).join(file);
    let mut command = Command::new(program());
    command.env("XSAN_ADMIN", hosts.dir(1).join("admin.sock")).env("AWS_SECRET_ACCESS_KEY", S3_SECRET);
    let run = outcome(command.args(["--output", "json", "support-bundle"]).arg(&file));
    assert_eq!(run.code, 0, "{run:?}");
    assert_eq!(file.metadata().expect("an archive").permissions().mode() & 0o777, 0o600);
    assert_eq!(outcome(&mut command).code, 5, "an existing file is not replaced");
    (run.json(), succeed("tar", &["-xzOf", &name(&file)]))
}

fn append(path: &Path, text: &str) {
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path).expect("opened");
    file.write_all(text.as_bytes()).expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_support_bundle_has_no_secrets_and_needs_neither_quorum_nor_daemon() {
    let mut hosts = Hosts::with_devices_of(3, "256MiB");
    hosts.ok(1, &["volume", "create", "vm1", "--size", "64MiB"]);
    let mut guest = hosts.connect(1, "vm1").await.expect("served");
    guest.write(0, &b"planted-by-guest".repeat(256), 0).await.expect("a write");
    guest.flush().await.expect("a flush");
    guest.disconnect().await.expect("a disconnect");

    let dir = hosts.dir(1);
    let token = hosts.ok(1, &["cluster", "token"])["token"].as_str().expect("a token").to_owned();
    let identity = std::fs::read(dir.join("identity.json")).expect("an identity");
    let identity: Value = serde_json::from_slice(&identity).expect("JSON");
    let key_line = identity["key"].as_str().and_then(|key| key.lines().nth(2)).expect("a PEM key");
    let log = format!(
        "an ordinary line\nxsan node join {token}\n{key_line}\nthe server rejected {S3_SECRET}\n\
         <AWSAccessKeyId>planted-id</AWSAccessKeyId>\nGET https://user:planted-password@s3.invalid/?X-Amz-Signature=planted\n\
         -----BEGIN EC PRIVATE KEY-----\nplanted\n-----END EC PRIVATE KEY-----\nthe last line\n"
    );
    append(&dir.join("xsan.log.old"), &log);
    append(&dir.join("xsan.toml"), "# AWS_SESSION_TOKEN = \"planted in the settings\"\n");
    append(&dir.join("backup.key"), "planted-backup-key");

    let check = |hosts: &Hosts, file: &str, daemon_runs: bool| {
        let (result, text) = bundle(hosts, file);
        for secret in ["planted", key_line, &token[token.len() - 32..]] {
            assert_eq!(text.lines().find(|line| line.contains(secret)), None, "{file}");
        }
        for kept in ["an ordinary line", "the last line", "s3.invalid", "name = \"n1\"", "peers_at_join"] {
            assert!(text.contains(kept), "{file} lacks {kept}: {result}");
        }
        for item in ["status.json", "events.json"] {
            assert_eq!(result["collected"].to_string().contains(item), daemon_runs, "{result}");
            assert_eq!(result["missing"].to_string().contains(item), !daemon_runs, "{result}");
        }
        assert_eq!(text.contains("\"name\": \"vm1\""), daemon_runs, "{file}");
    };
    check(&hosts, "healthy.tar.gz", true);
    hosts.kill(2);
    hosts.kill(3);
    check(&hosts, "no-quorum.tar.gz", true);
    hosts.kill(1);
    check(&hosts, "down.tar.gz", false);
}
