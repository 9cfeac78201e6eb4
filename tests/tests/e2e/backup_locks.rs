//! Backups that cannot be deleted, on moto, because Garage has no Object Lock.

use crate::backup_serve::Served;
use crate::backups::{content, noise, place};
use crate::objects::objects;
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use xsan_tests::cluster::{outcome, programs_dir};
use xsan_tests::{Cluster, Outcome, S3Server, eventually, tools};

const MIB: usize = 1 << 20;
const DAY: u64 = 86_400_000;
const PLACE: &str = "s3://locked/a b";

struct Moto {
    child: Child,
    address: String,
}

impl Moto {
    /// Runs the one that `scripts/test` has installed, or else the one on the path.
    fn start() -> Option<Self> {
        let installed = programs_dir().parent()?.join("python/bin/moto_server");
        let program = installed.to_str().filter(|_| installed.is_file()).unwrap_or("moto_server");
        if !tools::installed(&[program]) {
            return None;
        }
        let mut command = tools::tool(program);
        command.args(["--host", "127.0.0.1", "--port", "0"]).env("MOTO_S3_DEFAULT_MAX_KEYS", "7");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs");
        let mut moto = Self { child, address: String::new() };
        let mut log = BufReader::new(moto.child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
        let port = log.find_map(|line| {
            Some(line.split_once("http://127.0.0.1:")?.1.chars().take_while(char::is_ascii_digit).collect::<String>())
        });
        moto.address = format!("127.0.0.1:{}", port.expect("it listens"));
        std::thread::spawn(move || log.count());
        Some(moto)
    }

    /// Whether a request succeeds. Moto checks no signature.
    fn request(&self, line: &str, header: &str, body: &str) -> bool {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        let signature = "AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, Signature=0";
        let head = format!("Host: {}\r\nAuthorization: {signature}\r\nConnection: close\r\n{header}", self.address);
        write!(stream, "{line} HTTP/1.1\r\n{head}Content-Length: {}\r\n\r\n{body}", body.len()).expect("sent");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        response.starts_with("HTTP/1.1 2")
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let fixed = [
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            ("AWS_SESSION_TOKEN", ""),
            ("AWS_CONFIG_FILE", "/dev/null"),
            ("AWS_PROFILE", "default"),
            ("no_proxy", "*"),
        ];
        let endpoint = ("AWS_ENDPOINT_URL_S3", format!("http://{}", self.address));
        fixed.map(|(name, value)| (name, value.to_owned())).into_iter().chain([endpoint]).collect()
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        drop(self.child.kill().and_then(|()| self.child.wait()));
    }
}

#[test]
fn an_instant_restore_names_the_daemons_settings_if_only_the_shell_reaches_the_bucket() {
    let Some(moto) = Moto::start() else { return };
    assert!(moto.request("PUT /locked", "", ""));
    let closed = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
    let mut cluster = Cluster::new(&[]);
    cluster.set_environment(moto.variables().into_iter().chain([("AWS_ENDPOINT_URL_S3", format!("http://{closed}"))]));
    cluster.start();
    cluster.create_volume("vm1", "8MiB");
    let run = |arguments: &[&str]| outcome(cluster.client().args(arguments).envs(moto.variables()));
    assert_eq!(run(&["backup", "create", "vm1", "--to", PLACE]).code, 0);
    let Outcome { code, stderr, .. } = run(&["backup", "restore", "vm1", "vm2", "--from", PLACE, "--instant"]);
    assert!(code != 0 && stderr.contains("/etc/xsan/s3.env"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_locked_backup_is_restored_after_everything_that_can_be_deleted_was() {
    let Some(moto) = Moto::start() else { return };
    assert!(moto.request("PUT /locked", "x-amz-bucket-object-lock-enabled: true\r\n", ""));
    let cluster = Cluster::started();
    let run = |arguments: &[&str]| outcome(cluster.client().args(arguments).envs(moto.variables()));
    let ok = |arguments: &[&str]| Some(run(arguments)).inspect(|it| assert_eq!(it.code, 0, "{it:?}")).expect("some");
    cluster.create_volume("vm1", "8MiB");
    let (mut guest, mut volume) = (cluster.guest("vm1").await, noise(8 * MIB));
    guest.write(0, &volume, 0).await.expect("a write");
    ok(&["backup", "create", "vm1", "--to", PLACE]);
    assert_eq!(ok(&["backup", "lock", PLACE, "--period", "30d", "--yes"]).json()["mode"], "compliance");

    // It needs the first backup's pack, which has no lock yet.
    volume[..MIB].fill(7);
    guest.write(0, &volume[..MIB], 0).await.expect("a write");
    let second = ok(&["backup", "create", "vm1", "--to", PLACE]).json();
    let listed = ok(&["backup", "list", PLACE]).json();
    let days = |backup: &Value| {
        Some((backup["locked_until_millis"].as_u64()? + DAY / 2 - backup["made_at_millis"].as_u64()?) / DAY)
    };
    assert_eq!([days(&listed[0]), days(&listed[1])], [None, Some(40)], "{listed}");
    assert_eq!(ok(&["backup", "lock", PLACE, "--check"]).json()["backups"], listed);

    let store = objects(PLACE, &moto.variables()).await;
    let versions = store.versions().expect("a bucket");
    let written = versions.list(String::new()).await.expect("versions").iter().map(|it| it.written_at).max();
    let before = xsan_api::text::time_of(written.expect("objects"));
    eventually("the next second", || {
        let now = xsan_api::text::time_of(xsan_env::OsRuntime::current().wall_millis());
        if now > before { Ok(()) } else { Err(now) }
    });
    let id = second["id"].as_str().expect("an ID");
    ok(&["backup", "prune", PLACE, id, "--yes"]);
    let earlier = format!("{PLACE}?as-of={before}");
    assert_eq!(ok(&["backup", "list", &earlier]).json(), unlocked(&listed), "the tombstone came later");
    let Outcome { code, stderr, .. } = run(&["backup", "create", "vm1", "--to", &earlier]);
    assert!(code == 2 && stderr.contains("can only be read"), "{stderr}");

    let mut refused = Vec::new();
    for version in versions.list(String::new()).await.expect("versions") {
        if !moto.request(&format!("DELETE /locked/a%20b/{}?versionId={}", version.name, version.id), "", "") {
            refused.push(version.name);
        }
    }
    let mut kinds: Vec<&str> = refused.iter().filter_map(|name| name.split('/').next()).collect();
    kinds.dedup();
    assert_eq!(kinds, ["backups", "index", "packs", "xsan-backups", "xsan-lock"], "no draft or mark is locked");
    store.delete(refused).await.expect("delete markers");
    for command in [&["backup", "create", "vm1", "--to", PLACE][..], &["backup", "list", PLACE]] {
        let Outcome { code, stderr, .. } = run(command);
        assert!(code != 0 && stderr.contains("was deleted at") && stderr.contains("?as-of="), "{stderr}");
    }

    assert_eq!(ok(&["backup", "list", &earlier]).json()[0]["id"], id);
    ok(&["backup", "restore", "vm1", "again", "--from", &earlier]);
    assert!(content(&cluster, "again", 8 * MIB).await == volume);
    let socket = format!("{}/s", place(&cluster));
    let served = Served::start(&["vm1", "--from", &earlier, "--socket", &socket], &moto.variables());
    assert!(served.connect().await.read(0, 8 << 20).await.expect("a read") == volume);
    assert!(run(&["backup", "prune", &earlier]).stderr.contains("read-only"));

    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                <Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    // Moto accepts a rule only for an empty bucket, and then no object with the checksum header that XSAN sends.
    assert!(moto.request("PUT /ruled", "x-amz-bucket-object-lock-enabled: true\r\n", ""));
    assert!(moto.request("PUT /ruled?object-lock", "", rule));
    let ruled = objects("s3://ruled/a", &moto.variables()).await.versions().expect("a bucket");
    assert!(ruled.locks_by_default().await.expect("a rule") && !versions.locks_by_default().await.expect("no rule"));

    let create = || ok(&["backup", "create", "again", "--to", "s3://locked/other"]).stderr;
    create();
    ok(&["backup", "lock", "s3://locked/other", "--period", "3d", "--governance", "--renew", "--yes"]);
    ok(&["backup", "lock", "s3://locked/other", "--off", "--yes"]);
    assert!(create().contains("was changed from 3 d in governance mode to off"));
}

/// A list of backups without their locks, which are not shown as of an earlier time.
fn unlocked(listed: &Value) -> Value {
    let mut listed = listed.clone();
    let backups = listed.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut);
    backups.for_each(|backup| backup.retain(|field, _| !field.starts_with("lock")));
    listed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_place_without_object_lock_is_refused_before_a_repository_is_created() {
    let Some(server) = S3Server::start_garage() else { return };
    let (proxy, place) = (server.proxy(), server.place("p"));
    let mut command = std::process::Command::new(xsan_tests::cluster::program());
    command.env_remove("XSAN_ADMIN").envs(server.variables(&proxy));
    let refused = outcome(command.args(["backup", "lock", &place, "--period", "30d", "--yes"]));
    assert!(refused.code == 2 && refused.stderr.contains("has no Object Lock"), "{refused:?}");
    assert_eq!(objects(&place, &server.variables(&proxy)).await.list(String::new()).await.expect("a listing"), []);
}

/// `scripts/soak` installs these servers, which date versions in their own ways.
mod soak {
    use super::*;
    use xsan_launcher::process::Background;

    /// Sends a signed request to the server of these variables, and returns whether it has succeeded.
    fn request(variables: &[(&str, String)], method: &str, path: &str, header: &str) -> bool {
        let of = |start: &str| &variables.iter().find(|(name, _)| name.starts_with(start)).expect("a setting").1;
        let mut curl = tools::tool("curl");
        curl.args([
            "--fail",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--request",
            method,
            "--data",
            "",
        ]);
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "content-type: text/plain", "-H", header]);
        curl.args(["--user", &format!("{}:{}", of("AWS_ACCESS_KEY_ID"), of("AWS_SECRET_ACCESS_KEY"))]);
        outcome(curl.arg(format!("{}/{path}", of("AWS_ENDPOINT_URL")))).code == 0
    }

    async fn restore_after_a_renewal_and_backdated_deletions(variables: &[(&'static str, String)]) {
        const PLACE: &str = "s3://locked/r";
        let create = || request(variables, "PUT", "locked", "x-amz-bucket-object-lock-enabled: true");
        eventually("the bucket is created", || create().ok_or_else(String::new));
        let (cluster, volume) = (Cluster::started(), noise(8 * MIB));
        let ok = |words: &str| {
            let outcome = outcome(cluster.client().args(words.split(' ')).envs(variables.to_vec()));
            assert_eq!(outcome.code, 0, "{words}: {outcome:?}");
        };
        cluster.create_volume("v", "8MiB");
        let mut guest = cluster.guest("v").await;
        guest.write(0, &volume, 0).await.expect("a write");
        ok(&format!("backup lock {PLACE} --period 1d --yes"));
        ok(&format!("backup create v --to {PLACE}"));
        let now = || xsan_api::text::time_of(xsan_env::OsRuntime::current().wall_millis()).replace(' ', "T");
        let before = now();
        eventually("the next second", || (now() > before).ok_or_else(String::new));
        guest.write(0, &[7; 4096], 0).await.expect("a write");
        ok(&format!("backup lock {PLACE} --period 2d --yes"));
        ok(&format!("backup create v --to {PLACE}"));
        for object in objects(PLACE, variables).await.list(String::new()).await.expect("a listing") {
            let path = format!("locked/r/{}", object.name);
            assert!(request(variables, "PUT", &path, "x-minio-source-mtime: 2020-01-01T00:00:00Z"), "{path}");
            assert!(request(variables, "DELETE", &path, &format!("x-minio-source-mtime: {before}")), "{path}");
        }
        // The later backup now has an empty version that seems to be old, so the first one is named.
        let earlier = format!("{PLACE}?as-of={before}");
        let listed = outcome(cluster.client().args(["backup", "list", &earlier]).envs(variables.to_vec())).json();
        ok(&format!("backup restore {} again --from {earlier}", listed[0]["id"].as_str().expect("a backup")));
        assert!(content(&cluster, "again", 8 * MIB).await == volume);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_locked_backup_is_restored_from_seaweedfs() {
        let Some(_) = std::env::var_os("XSAN_SEAWEEDFS") else { return tools::skipped("XSAN_SEAWEEDFS is not set") };
        let server = S3Server::start().expect("SeaweedFS");
        let proxy = server.proxy();
        restore_after_a_renewal_and_backdated_deletions(&server.variables(&proxy)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_locked_backup_is_restored_from_minio() {
        let Ok(program) = std::env::var("XSAN_MINIO") else { return tools::skipped("XSAN_MINIO is not set") };
        let (dir, key) = (tempfile::tempdir_in("/var/tmp").expect("a directory"), "test-test");
        let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
        let mut minio = tools::tool(&program);
        minio.args(["server", "--quiet", "--address", &address.to_string()]).arg(dir.path().join("data"));
        minio.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
        minio.envs([("MINIO_ROOT_USER", key), ("MINIO_ROOT_PASSWORD", key)]).env("HOME", dir.path());
        let _minio = Background::start(&mut minio, &dir.path().join("log")).expect("it runs");
        let variables = xsan_launcher::garage::variables(format!("http://{address}"), [key; 2]);
        restore_after_a_renewal_and_backdated_deletions(&variables).await;
    }
}
