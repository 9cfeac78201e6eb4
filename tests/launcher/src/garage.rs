//! Sets up Garage, a real S3 server, with one bucket in a directory of the caller.

use crate::process::{Result, run};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// The only bucket.
pub const BUCKET: &str = "backups";
/// The ID and the secret of a key that may read and write it.
pub const KEY: [&str; 2] =
    ["GK000000000000000000000001", "0000000000000000000000000000000000000000000000000000000000000001"];
const REGION: &str = "garage";

/// A command of the server in `dir`, such as `server` or `status`.
#[must_use]
pub fn command(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command.arg("--config").arg(dir.join("garage.toml"));
    command
}

/// Writes its settings. Clients reach it at `listen`, which is an address or the path of a socket.
pub fn configure(dir: &Path, listen: &str) -> Result<()> {
    let (root, secret, address) = (dir.display(), "5a".repeat(32), TcpListener::bind("127.0.0.1:0")?.local_addr()?);
    let settings = format!(
        r#"
metadata_dir = "{root}/meta"
data_dir = "{root}/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "{address}"
rpc_public_addr = "{address}"
rpc_secret = "{secret}"
[s3_api]
s3_region = "{REGION}"
root_domain = ".localhost"
api_bind_addr = "{listen}"
"#
    );
    Ok(std::fs::write(dir.join("garage.toml"), settings)?)
}

/// Creates the bucket and the key in a new server that is running.
pub fn create_bucket(program: &Path, dir: &Path) -> Result<()> {
    let garage = |words: &str| run(command(program, dir).args(words.split(' ')));
    let (node, [id, secret]) = (garage("node id -q")?, KEY);
    garage(&format!("layout assign -z here -c 10G {}", node.split('@').next().unwrap_or_default()))?;
    garage("layout apply --version 1")?;
    garage(&format!("bucket create {BUCKET}"))?;
    garage(&format!("key import --yes {id} {secret}"))?;
    garage(&format!("bucket allow --read --write {BUCKET} --key {id}")).map(drop)
}

/// The environment of a client that reaches a server at `url` with this key.
#[must_use]
pub fn variables(url: String, [id, secret]: [&str; 2]) -> [(&'static str, String); 8] {
    [
        ("AWS_ENDPOINT_URL_S3", url),
        ("AWS_REGION", REGION.to_owned()),
        ("AWS_ACCESS_KEY_ID", id.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
        ("AWS_SESSION_TOKEN", String::new()),
        // The developer's own profiles and proxies must not apply.
        ("AWS_CONFIG_FILE", "/dev/null".to_owned()),
        ("AWS_PROFILE", "default".to_owned()),
        ("no_proxy", "*".to_owned()),
    ]
}
