//! Starts the daemon of a new node, and waits until it is up or has failed.

use crate::commands::node_dir::DIR;
use crate::commands::{Failure, log, node_dir, output};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use xsan_api::{ClusterStatus, command};
use xsan_env::Env;
use xsan_host::join::{Place, unfinished};
use xsan_host::settings;

/// How long a daemon may take to be up.
const START_FOR: Duration = Duration::from_secs(60);
/// After this time the command says what it is waiting for.
const REMARK_AFTER: Duration = Duration::from_secs(5);
/// How often systemd is asked. The unit restarts a failed daemon after a second.
const ASK_SYSTEMD_EVERY: Duration = Duration::from_millis(200);
/// How much of a log is searched for the daemon's error.
pub(in crate::commands) const LOG_TAIL_BYTES: u64 = 8 << 10;
const UNIT_DIRS: [&str; 4] =
    ["/etc/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// A daemon that this command has started.
enum Daemon {
    Unit { since_seconds: u64 },
    Process { child: Box<Child>, log: PathBuf, log_offset: u64 },
}

/// Starts the daemon through systemd if its unit is installed, and otherwise as a background process.
pub(in crate::commands) async fn start_daemon(env: &Env, Place { dir, settings, .. }: &Place) -> Result<(), Failure> {
    let name = &settings.name;
    let mut daemon = Daemon::start(env, dir).await?;
    // One that replaces a drained node is drained itself.
    let is_up = |status: &ClusterStatus| {
        status.nodes.iter().any(|node| node.name == *name && ["up", "draining"].contains(&node.state.as_str()))
    };
    let remark = async {
        env.sleep(REMARK_AFTER).await;
        output::remark(&format!("waiting up to {} s for {name} to come up", START_FOR.as_secs()));
        std::future::pending().await
    };
    let exit = tokio::select! {
        biased;
        how = daemon.exit(env) => Some(how),
        waited = wait_until(env, dir, is_up) => match waited {
            Ok(()) => {
                unfinished::clear(dir);
                return Ok(());
            }
            Err(_) => None,
        },
        never = remark => never,
    };
    let (message, advice) = match &exit {
        Some(how) => {
            let (error, advice) = last_error(&daemon.log_tail().await);
            (format!("the daemon of {name} failed to start ({how}): {error}"), advice)
        }
        None => (
            format!("{name} is not up after {} s", START_FOR.as_secs()),
            Some(format!("check that the other hosts are running and can reach {}", settings.address)),
        ),
    };
    let file = dir.join(settings::FILE);
    let then = if unfinished::is_marked(dir) {
        // The repeated command needs the directory's lock and the ports.
        daemon.stop(dir).await;
        "correct the cause and run this command again".to_owned()
    } else if exit.is_none() {
        format!("the daemon is still running; restart it if you change {}", file.display())
    } else if matches!(daemon, Daemon::Unit { .. }) {
        "correct the cause; systemd restarts the daemon".to_owned()
    } else {
        format!("correct the cause and start the daemon: `{}`", command!("node run --config {}", file.display()))
    };
    let steps: Vec<String> = advice.into_iter().chain([then]).collect();
    Err(Failure::usage(message, &format!("{}. Log: {}", steps.join("; "), daemon.log_name())))
}

impl Daemon {
    async fn start(env: &Env, dir: &Path) -> Result<Self, Failure> {
        let has_unit = UNIT_DIRS.iter().any(|units| Path::new(units).join("xsan.service").exists());
        if dir != Path::new(DIR) || !has_unit || !Path::new("/run/systemd/system").exists() {
            return Self::spawn(dir);
        }
        // A unit that was failing before, without settings, must not pass for a failure of this start.
        let _ = systemctl(&["stop", "xsan"]).await;
        let _ = systemctl(&["reset-failed", "xsan"]).await;
        let since_seconds = env.wall_millis() / 1000;
        systemctl(&["enable", "--now", "--no-block", "xsan"]).await?;
        Ok(Self::Unit { since_seconds })
    }

    fn spawn(dir: &Path) -> Result<Self, Failure> {
        let log = dir.join(log::FILE);
        let log_offset = std::fs::metadata(&log).map_or(0, |file| file.len());
        let child = daemon_command(dir)?.stdin(Stdio::null()).process_group(0).spawn();
        let child = child.map_err(Failure::io("cannot start the daemon"))?;
        Ok(Self::Process { child: Box::new(child), log, log_offset })
    }

    /// Completes when the daemon has exited, with its status.
    async fn exit(&mut self, env: &Env) -> String {
        if let Self::Process { child, .. } = self {
            return child.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        }
        loop {
            env.sleep(ASK_SYSTEMD_EVERY).await;
            let shown = systemctl(&["show", "xsan", "--property=SubState,ExecMainStatus"]).await;
            if let Some(how) = shown.ok().as_deref().and_then(unit_failure) {
                return how;
            }
        }
    }

    async fn log_tail(&self) -> String {
        match self {
            Self::Process { log, log_offset, .. } => log::tail(log, *log_offset, LOG_TAIL_BYTES).unwrap_or_default(),
            Self::Unit { since_seconds } => {
                let since = format!("--since=@{since_seconds}");
                let arguments = ["--unit=xsan", "--output=cat", "--lines=40", "--quiet", &since];
                let read = Command::new("journalctl").args(arguments).output().await;
                read.map(|read| String::from_utf8_lossy(&read.stdout).into_owned()).unwrap_or_default()
            }
        }
    }

    fn log_name(&self) -> String {
        match self {
            Self::Process { log, .. } => log.display().to_string(),
            Self::Unit { .. } => "`journalctl -u xsan`".to_owned(),
        }
    }

    /// Errors are ignored: it may have exited already, and the failed start is what gets reported.
    async fn stop(&mut self, dir: &Path) {
        match self {
            Self::Process { child, .. } => {
                let _ = child.kill().await;
                let _ = std::fs::remove_file(dir.join("pid"));
            }
            Self::Unit { .. } => drop(systemctl(&["stop", "xsan"]).await),
        }
    }
}

/// The command that runs the daemon in `dir`, with its output appended to the log there.
pub(in crate::commands) fn daemon_command(dir: &Path) -> Result<Command, Failure> {
    let log = dir.join(log::FILE);
    let open = || {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(&log);
        file.map_err(Failure::io(format!("cannot write {}", log.display())))
    };
    let mut command = Command::new(std::env::current_exe().map_err(Failure::io("cannot find the xsan program"))?);
    command.args(["node", "run", "--config"]).arg(dir.join(settings::FILE)).stdout(open()?).stderr(open()?);
    Ok(command)
}

async fn systemctl(arguments: &[&str]) -> Result<String, Failure> {
    let ran = Command::new("systemctl").args(arguments).output().await;
    let ran = ran.map_err(Failure::io("cannot run systemctl"))?;
    if !ran.status.success() {
        let error = String::from_utf8_lossy(&ran.stderr);
        let message = format!("`systemctl {}` failed: {}", arguments.join(" "), error.trim());
        return Err(Failure::usage(message, "see `systemctl status xsan`"));
    }
    Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
}

/// The daemon's exit status, if the output of `systemctl show` says that it has exited.
fn unit_failure(shown: &str) -> Option<String> {
    let value = |key: &str| shown.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    let state = value("SubState")?;
    (state == "failed" || state.starts_with("auto-restart"))
        .then(|| format!("exit status: {}", value("ExecMainStatus").unwrap_or("unknown")))
}

/// The error and the advice that a daemon printed when it exited. After a crash, the last lines of its log.
pub(in crate::commands) fn last_error(log: &str) -> (String, Option<String>) {
    let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
    // The line that announces readiness has the same prefix.
    let is_error = |line: &&str| line.starts_with("xsan: ") && !line.contains(" ready in ");
    match lines.iter().rposition(is_error) {
        Some(at) => {
            let advice = lines.get(at + 1).and_then(|line| line.strip_prefix("      "));
            (lines[at].trim_start_matches("xsan: ").to_owned(), advice.map(str::to_owned))
        }
        None if lines.is_empty() => ("it logged nothing".to_owned(), None),
        None => (lines[lines.len().saturating_sub(4)..].join("\n      "), None),
    }
}

/// Waits until the daemon in `dir` reports a status that is `wanted`.
pub(in crate::commands) async fn wait_until(
    env: &Env,
    dir: &Path,
    wanted: impl Fn(&ClusterStatus) -> bool,
) -> Result<(), Failure> {
    let client = node_dir::client(dir);
    let reported = async {
        loop {
            let asked = env.now();
            match client.status().await {
                Ok(status) if wanted(&status) => return,
                // A status involves every node. On a busy machine, frequent requests would keep them from starting.
                _ => env.sleep(Duration::from_millis(50) + 2 * env.now().since(asked)).await,
            }
        }
    };
    env.timeout(START_FOR, reported).await.ok_or_else(|| {
        let message = format!("the daemon in {} is not up after {} s", dir.display(), START_FOR.as_secs());
        Failure::usage(message, &format!("see {}", dir.join(log::FILE).display()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemons_own_error_is_found_in_the_journal() {
        let journal = "Starting xsan.service\nxsan: node h1 ready in 0.1 s (uring)\n      admin  a.sock\n\
                       xsan: it broke\n      repair it\nxsan.service: Failed with result 'exit-code'.\n";
        assert_eq!(last_error(journal), ("it broke".into(), Some("repair it".into())));
        assert_eq!(last_error("thread 'main' panicked\n"), ("thread 'main' panicked".into(), None));
        assert_eq!(unit_failure("ExecMainStatus=2\nSubState=auto-restart\n").as_deref(), Some("exit status: 2"));
        assert_eq!(unit_failure("ExecMainStatus=0\nSubState=start\n"), None);
    }
}
