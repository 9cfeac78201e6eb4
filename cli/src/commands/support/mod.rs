//! `xsan support-bundle`: one archive with what is needed to diagnose a problem on this host.
//!
//! Only the items named here are collected, so a new file in the node's directory cannot leak. Devices and the metadata
//! replica, which holds the key of the cluster's CA, are never opened.

mod redact;

use self::redact::Redactor;
use super::{Failure, Output, log, output, refused};
use crate::version::VERSION;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::op;
use xsan_api::operation::Rule;
use xsan_api::text::time_of;
use xsan_cluster::error::ClusterError;
use xsan_env::{Env, os};
use xsan_host::join::identity::Identity;
use xsan_host::settings;

/// How long the daemon and each tool may take. They run concurrently.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Of a longer file, only the end is collected.
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The credentials that the systemd unit passes to the daemon.
const S3_ENV: &str = "/etc/xsan/s3.env";

const REQUESTS: [(&str, Rule); 5] = [
    ("status.json", op::status().rule),
    ("events.json", op::recent_events().rule),
    ("policies.json", op::list_policies().rule),
    ("snapshots.json", op::list_snapshots().rule),
    ("tiers.json", op::list_tiers().rule),
];

const TOOLS: [(&str, &str); 6] = [
    ("journal.log", "journalctl --no-pager --utc -o short-iso-precise -n 50000 -u xsan -u xsan-guests"),
    ("kernel.log", "journalctl --no-pager --utc -o short-iso-precise -n 5000 -k -p warning"),
    ("system/uname.txt", "uname -a"),
    ("system/disks.txt", "lsblk -o NAME,SIZE,TYPE,ROTA,LOG-SEC,MODEL,FSTYPE,MOUNTPOINT"),
    ("system/file-systems.txt", "df -hTl"),
    ("system/network.txt", "ip -s address"),
];

#[derive(Debug, Args)]
pub(super) struct SupportArgs {
    /// The archive to create. Default: xsan-support-DATE-TIME.tar.gz in the current directory.
    file: Option<PathBuf>,
}

/// The result of the command, and `summary.json` in the archive.
#[derive(Serialize)]
struct Summary {
    file: String,
    version: &'static str,
    created: String,
    collected: Vec<&'static str>,
    missing: Vec<Missing>,
}

#[derive(Serialize)]
struct Missing {
    name: &'static str,
    reason: String,
}

enum Content {
    Text(String),
    Json(Value),
}

/// A name in the archive, with its content or the reason why there is none.
type Item = (&'static str, Result<Content, String>);

/// `socket` is the admin socket, which is in the node's directory. The daemon need not run.
pub(super) async fn run(args: SupportArgs, socket: Option<PathBuf>, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let socket = socket.unwrap_or_else(|| Path::new(super::node_dir::DIR).join("admin.sock"));
    let dir = socket.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let now = env.wall_millis();
    let created = time_of(now);
    let name = format!("xsan-support-{}", created.replace(['-', ':', 'Z'], "").replace(' ', "-"));
    let file = args.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let cannot_write = || ClusterError::io(format!("cannot write {}", file.display()));
    if file.symlink_metadata().is_ok() {
        return Err(refused("exists", format!("{} already exists", file.display()), "choose another file name"));
    }
    // Only its owner can read it, and it gets its name when it is complete.
    let archive = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new("."))).map_err(cannot_write())?;

    if output == Output::Text {
        output::remark(&format!("collecting status, settings, events and logs (up to {} s)", TIMEOUT.as_secs()));
    }
    let redactor = redactor(dir);
    let mut summary = Summary {
        file: file.display().to_string(),
        version: VERSION,
        created,
        collected: Vec::new(),
        missing: Vec::new(),
    };
    let mut members = Vec::new();
    for (name, content) in collect(&env, &socket, dir).await {
        match content {
            Ok(content) => {
                summary.collected.push(name);
                members.push((name, content.redacted(&redactor)));
            }
            Err(reason) => summary.missing.push(Missing { name, reason: redactor.text(&reason) }),
        }
    }
    members.push(("summary.json", format!("{:#}\n", json!(summary))));
    write_archive(archive.as_file(), &name, now / 1000, &members).map_err(cannot_write())?;
    archive.persist_noclobber(&file).map_err(|error| cannot_write()(error.error))?;

    let mut lines: Vec<String> =
        summary.missing.iter().map(|Missing { name, reason }| format!("not collected: {name}: {reason}")).collect();
    lines.push(format!("created {} with {} files", summary.file, members.len()));
    lines.push("It contains names and addresses of hosts and volumes. Review it before you publish it.".to_owned());
    output::done(output, &summary, &lines.join("\n"));
    Ok(())
}

impl Content {
    fn redacted(self, redactor: &Redactor) -> String {
        match self {
            Self::Text(text) => redactor.text(&text),
            Self::Json(mut value) => {
                redactor.json(&mut value);
                format!("{value:#}\n")
            }
        }
    }
}

/// A redactor that knows the node's key and the S3 credentials of the daemon and of this process.
fn redactor(dir: &Path) -> Redactor {
    let mut redactor = Redactor::default();
    if let Ok(Some(identity)) = Identity::read(dir) {
        redactor.add_key(&identity.key);
    }
    let daemon = log::tail(&dir.join("pid"), 0, FILE_BYTES_MAX).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
    let environments = [S3_ENV.to_owned(), "/proc/self/environ".to_owned()];
    for path in environments.into_iter().chain(daemon.map(|pid| format!("/proc/{pid}/environ"))) {
        redactor.add_environment(&log::tail(Path::new(&path), 0, FILE_BYTES_MAX).unwrap_or_default());
    }
    redactor
}

async fn collect(env: &Env, socket: &Path, dir: &Path) -> Vec<Item> {
    let client = &Client::new(env.clone(), socket.to_owned());
    let requests = REQUESTS.map(|(name, rule)| async move {
        let answer = async {
            let bytes = client.send(rule.method, rule.path, Vec::new()).await.map_err(|error| error.to_string())?;
            serde_json::from_slice(&bytes).map_err(|error| error.to_string())
        };
        (name, in_time(env, answer).await.map(Content::Json))
    });
    let tools = TOOLS.map(|(name, line)| async move { (name, in_time(env, run_tool(line)).await.map(Content::Text)) });
    let (mut items, tools) = futures::join!(join_all(requests), join_all(tools));
    items.extend(tools);

    let file = |name: &'static str, path: PathBuf| {
        (
            name,
            log::tail(&path, 0, FILE_BYTES_MAX)
                .map(Content::Text)
                .map_err(|error| format!("cannot read {}: {error}", path.display())),
        )
    };
    items.push(file("system/os-release.txt", "/etc/os-release".into()));
    items.push(file("system/memory.txt", "/proc/meminfo".into()));
    items.push(file(settings::FILE, dir.join(settings::FILE)));
    // A daemon that systemd starts writes no log file.
    let logs = [log::FILE, "xsan.log.old"].into_iter().filter(|name| dir.join(name).exists());
    items.extend(logs.map(|name| file(name, dir.join(name))));
    items.push(("node.json", node(dir)));
    items
}

async fn in_time<T>(env: &Env, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    env.timeout(TIMEOUT, work).await.unwrap_or_else(|| Err(format!("no response within {} s", TIMEOUT.as_secs())))
}

async fn run_tool(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let program = words.next().unwrap_or_default();
    let mut command = tokio::process::Command::new(program);
    command.args(words).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let ended = command.output().await.map_err(|error| format!("cannot run {program}: {error}"))?;
    // journalctl succeeds, with a remark on stderr, if it may read only a part of the journal.
    let remarks = String::from_utf8_lossy(&ended.stderr);
    if !ended.status.success() && ended.stdout.is_empty() {
        return Err(format!("{program} failed ({}): {}", ended.status, remarks.trim()));
    }
    Ok(format!("{remarks}{}", String::from_utf8_lossy(&ended.stdout)))
}

/// The public part of the node's identity.
fn node(dir: &Path) -> Result<Content, String> {
    // The parser's message could quote the key.
    let identity = Identity::read(dir).map_err(|error| match error {
        ClusterError::Invalid(_) => "the identity file is damaged".to_owned(),
        error => error.to_string(),
    })?;
    let Identity { cluster, node, peers, .. } = identity.ok_or_else(|| format!("{} holds no node", dir.display()))?;
    Ok(Content::Json(json!({ "cluster": cluster.to_string(), "node": node, "peers_at_join": peers })))
}

fn write_archive(file: &std::fs::File, dir: &str, modified: u64, members: &[(&str, String)]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, text) in members {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(modified);
        archive.append_data(&mut header, format!("{dir}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?.sync_all()
}
