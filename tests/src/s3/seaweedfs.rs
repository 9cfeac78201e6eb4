//! Runs SeaweedFS, the second S3 server, on loopback.

use super::{BUCKET, socket, spawn};
use crate::cluster::outcome;
use crate::tools::tool;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};

pub(super) const ACCESS_KEY: &str = "test";
pub(super) const SECRET_KEY: &str = "secret";
/// The file that lists the sockets which the server creates outside its directory.
const SOCKETS: &str = "sockets";

pub(super) fn remove_sockets(dir: &Path) {
    let sockets = std::fs::read_to_string(dir.join(SOCKETS)).unwrap_or_default();
    sockets.lines().for_each(|path| drop(std::fs::remove_file(path)));
}

/// Starts the process and creates the bucket; `None` if it ended.
pub(super) fn run(program: &Path, dir: &Path) -> Option<Child> {
    let credentials = [serde_json::json!({ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY })];
    let identity = serde_json::json!({ "name": "test", "credentials": credentials, "actions": ["Admin"] });
    std::fs::write(dir.join("s3.json"), serde_json::json!({ "identities": [identity] }).to_string()).expect("written");
    let mut server = Command::new(program);
    server.current_dir(dir).args(["-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
    server.args(["-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=64"]);
    server.args(["-s3", "-s3.config=s3.json", "-s3.domainName=localhost", "-s3.port.iceberg=0"]);
    server.arg(format!("-s3.localSocket={}", socket(dir).display()));
    server.arg(format!("-filer.localSocket={}", dir.join("filer.sock").display()));
    let flags = ["master", "volume", "filer", "s3"].map(|part| [format!("-{part}.port"), format!("-{part}.port.grpc")]);
    let free = |flag| (flag, TcpListener::bind("127.0.0.1:0").expect("a free port"));
    // All are held at once, so that they differ.
    let ports: Vec<_> = flags.into_iter().flatten().map(free).collect();
    let mut sockets = Vec::new();
    for (flag, listener) in ports {
        let port = listener.local_addr().expect("its address").port();
        server.arg(format!("{flag}={port}"));
        sockets.extend(flag.strip_suffix(".port.grpc").map(|part| format!("/tmp/seaweedfs{part}-grpc-{port}.sock")));
    }
    std::fs::write(dir.join(SOCKETS), sockets.join("\n")).expect("written");
    let request = |method: &str, path: &str, body: &str| {
        let mut curl = tool("curl");
        curl.args(["--fail", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "--request", method]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--header", "content-type: text/plain"]);
        curl.args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}"), "--data", body, "--unix-socket"]).arg(socket(dir));
        outcome(curl.arg(format!("http://127.0.0.1/{BUCKET}{path}"))).code == 0
    };
    let mut has_bucket = false;
    spawn(&mut server, dir, || {
        has_bucket = has_bucket || request("PUT", "", "");
        has_bucket && request("PUT", "/ready", "yes") && request("DELETE", "/ready", "")
    })
}
