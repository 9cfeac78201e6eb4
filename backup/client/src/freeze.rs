//! Freezes a guest's file systems, and thaws them whatever happens to the backup.
//!
//! A separate process, the *holder*, does both. It thaws when its standard input closes, which also happens when the backup is
//! killed, and after a time limit, in case the backup is stopped. If the holder itself dies, the backup thaws the guest. If both
//! die, the daemon finds the holder's [`FreezeRecord`] and thaws it.

pub use crate::os::FreezeRecord;
use crate::{Error, error, hypervisor, os};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use xsan_env::Env;
use xsan_types::ErrorKind::{Internal, Unavailable};

/// How long the snapshots may take while the guest is frozen.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// The holder thaws the guest after this time, even if the backup has not asked it to.
const FROZEN_MAX: Duration = Duration::from_secs(35);
/// How long the backup waits for a report. A freeze first writes all of the guest's dirty pages.
const REPORT_TIMEOUT: Duration = Duration::from_secs(180);
/// A thaw is retried for two minutes, which covers a restart of libvirt.
const THAW_ATTEMPTS: u32 = 60;
const THAW_INTERVAL: Duration = Duration::from_secs(2);

/// A line of the holder's output.
#[derive(Debug, Serialize, Deserialize)]
enum Report {
    Frozen,
    /// Nothing was frozen, for this reason. The holder exits.
    NotFrozen(String),
    /// The guest runs again. `held`: it stayed frozen until the backup asked for the thaw.
    Thawed {
        held: bool,
    },
    ThawFailed(String),
}

/// The holder: freezes a guest until standard input closes or `stop` completes, and reports on standard output.
pub async fn hold(env: &Env, domain: &str, stop: impl Future<Output = ()>) {
    report(&freeze_and_thaw(env, domain, stop).await);
}

/// As [`hold`], with a record in the node's directory for as long as the guest may be frozen.
pub async fn hold_recorded(env: &Env, domain: &str, node_dir: &Path, stop: impl Future<Output = ()>) {
    let record = match FreezeRecord::create(node_dir, domain, env.random()) {
        Ok(record) => record,
        Err(cause) => {
            return report(&Report::NotFrozen(format!("cannot record the freeze in {}: {cause}", node_dir.display())));
        }
    };
    let last = freeze_and_thaw(env, domain, stop).await;
    if !matches!(last, Report::ThawFailed(_)) {
        let _ = record.remove();
    }
    report(&last);
}

fn report(report: &Report) {
    // The backup may be gone, and the guest must be thawed anyway.
    let _ = writeln!(io::stdout(), "{}", serde_json::to_string(report).unwrap_or_default());
}

/// Returns the last report.
async fn freeze_and_thaw(env: &Env, domain: &str, stop: impl Future<Output = ()>) -> Report {
    let failure = match hypervisor::of_this_host().freeze(domain).await {
        Ok(Ok(0)) => return Report::NotFrozen("its guest agent found no file system to freeze".into()),
        Ok(Ok(_)) => None,
        Ok(Err(reason)) => return Report::NotFrozen(reason),
        // Some file systems may be frozen.
        Err(cause) => Some(cause),
    };
    let is_requested = failure.is_none() && {
        report(&Report::Frozen);
        tokio::select! {
            biased;
            () = stop => false,
            () = env.sleep(FROZEN_MAX) => false,
            is_closed = os::input_closed() => is_closed,
        }
    };
    match (thaw(env, domain).await, failure) {
        (Err(cause), _) => Report::ThawFailed(cause.to_string()),
        (Ok(_), Some(cause)) => Report::NotFrozen(format!("the freeze failed ({cause})")),
        // Windows thaws by itself after ten seconds.
        (Ok(thawed), None) => Report::Thawed { held: is_requested && thawed > 0 },
    }
}

/// Tries once to thaw a guest. Returns the number of file systems that were still frozen.
pub async fn try_thaw(domain: &str) -> Result<u32, Error> {
    hypervisor::of_this_host().thaw(domain).await
}

/// The command with which an administrator thaws a guest of this host.
pub fn thaw_command(domain: &str) -> String {
    hypervisor::of_this_host().thaw_command(domain)
}

/// As [`try_thaw`], with retries.
async fn thaw(env: &Env, domain: &str) -> Result<u32, Error> {
    for _ in 1..THAW_ATTEMPTS {
        if let Ok(count) = try_thaw(domain).await {
            return Ok(count);
        }
        env.sleep(THAW_INTERVAL).await;
    }
    try_thaw(domain).await
}

/// The backup's side of the holder. Dropping it thaws the guest too, but does not wait for that.
pub struct Freezer {
    pub(crate) env: Env,
    pub(crate) domain: String,
    command: Command,
    /// Where the holder records the freeze.
    node_dir: Option<PathBuf>,
    holder: Option<(Child, Lines<BufReader<ChildStdout>>)>,
}

impl Freezer {
    /// The holder is `xsan virt hold-frozen`, of the program that is running. It records the freeze in `node_dir`.
    pub fn of_this_program(env: Env, domain: &str, node_dir: Option<PathBuf>) -> Self {
        // This path still works after an upgrade has replaced the program.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("xsan").args(["virt", "hold-frozen", "--", domain]).args(&node_dir);
        // In its own process group, it and its `virsh` receive no signals from the terminal.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        Self { env, domain: domain.to_owned(), command, node_dir, holder: None }
    }

    /// Freezes the guest. Returns the reason if that is impossible. Call [`Self::thaw`] in every case.
    pub(crate) async fn freeze(&mut self) -> Result<Option<String>, Error> {
        let failed = |cause| error(Internal, format!("cannot start the process that freezes the guest: {cause}"), "");
        let mut child = self.command.spawn().map_err(failed)?;
        let stdout = child.stdout.take().ok_or_else(|| failed(io::ErrorKind::BrokenPipe.into()))?;
        self.holder = Some((child, BufReader::new(stdout).lines()));
        match self.next_report().await? {
            Some(Report::Frozen) => Ok(None),
            Some(Report::NotFrozen(reason)) => Ok(Some(reason)),
            _ => Err(error(Unavailable, "the process that freezes the guest has died", "run the command again")),
        }
    }

    /// Thaws the guest if it may be frozen, and waits for that. Returns whether it was frozen until now.
    pub async fn thaw(&mut self) -> Result<bool, Error> {
        while let Some((child, _)) = &mut self.holder {
            drop(child.stdin.take());
            match self.next_report().await? {
                Some(Report::Thawed { held }) => return Ok(held),
                Some(_) => {}
                None => {
                    let thawed = self.env.timeout(REPORT_TIMEOUT, thaw(&self.env, &self.domain)).await;
                    self.holder = None;
                    let thawed = thawed.ok_or_else(|| self.still_frozen("its guest agent does not respond"))?;
                    let count = thawed.map_err(|cause| self.still_frozen(&cause.to_string()))?;
                    self.remove_record().await;
                    return Ok(count > 0);
                }
            }
        }
        Ok(false)
    }

    /// Removes the record of a holder that has died. Otherwise the daemon might thaw a later freeze of another program.
    async fn remove_record(&mut self) {
        let (Some(dir), domain) = (self.node_dir.clone(), self.domain.clone()) else { return };
        let remove = move || {
            for record in FreezeRecord::abandoned(&dir).iter().filter(|record| record.domain == domain) {
                let _ = record.remove();
            }
        };
        self.env.blocking(remove).await;
    }

    /// `None`: the holder has died. After its last report, or a timeout, it is forgotten and continues on its own.
    async fn next_report(&mut self) -> Result<Option<Report>, Error> {
        let Some((_, lines)) = &mut self.holder else { return Ok(None) };
        let line = self.env.timeout(REPORT_TIMEOUT, lines.next_line()).await;
        let report = match line {
            Some(line) => line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()),
            None => Some(Report::ThawFailed("its guest agent does not respond".into())),
        };
        if !matches!(report, None | Some(Report::Frozen)) {
            self.holder = None;
        }
        match report {
            Some(Report::ThawFailed(cause)) => Err(self.still_frozen(&cause)),
            report => Ok(report),
        }
    }

    fn still_frozen(&self, cause: &str) -> Error {
        let next = format!("thaw it with `{}`", thaw_command(&self.domain));
        error(Unavailable, format!("guest {} may still be frozen: {cause}", self.domain), &next)
    }
}
