//! What all threads share: the cluster, the current failure, the pace, and the record of steps and findings.

use crate::Options;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use xsan_benches::cluster::Cluster;
use xsan_benches::process::{self, Result};

/// The last one is encrypted.
pub const POOLS: [&str; 3] = ["default", "mirror", "safe"];
/// For every request, command and wait. It is meant to find hangs, also with a debug build on a loaded machine.
pub const TIME_LIMIT: Duration = Duration::from_secs(300);
/// Idle daemons use CPU time too, so the pace may be unattainable.
const PACE_WAIT_MAX: Duration = Duration::from_secs(10);
/// A host records a disconnect within about a second.
const RECORDED_WITHIN: Duration = Duration::from_secs(3);
const LAST_STEPS: usize = 12;

pub fn key_file(dir: &Path) -> PathBuf {
    dir.join("cluster.key")
}

pub struct World {
    pub program: PathBuf,
    pub dir: PathBuf,
    /// The nodes that serve volumes. A witness comes after them.
    pub hosts: usize,
    /// The NBD port of each host.
    pub nbd_addresses: Vec<std::net::SocketAddr>,
    host_dirs: Vec<PathBuf>,
    cores: Option<f64>,
    keeps_going: bool,
    cluster: Mutex<Cluster>,
    /// It never fails.
    second_site: Mutex<Option<Cluster>>,
    /// No failure begins while it is read.
    calm: RwLock<()>,
    state: Mutex<State>,
}

struct State {
    began: Instant,
    duration: Duration,
    cpu_seconds_before: f64,
    pids: Vec<u32>,
    /// The host that is stopped or frozen.
    offline: Option<usize>,
    /// The host that the operator is to fail next, for as long as it is named here.
    doomed: Option<usize>,
    /// Clients begin no new step.
    is_held: bool,
    /// When the cluster recovered from the last failure; `None` during one.
    calm_since: Option<Instant>,
    /// When a guest last disconnected from each export.
    disconnects: BTreeMap<String, Instant>,
    /// The exports whose host may have failed before it recorded a disconnect.
    unrecorded: BTreeSet<String>,
    disk_faults: Vec<DiskFault>,
    log: std::fs::File,
    counts: BTreeMap<&'static str, u64>,
    findings: Vec<String>,
}

/// It lasts until the cluster has recovered.
struct DiskFault {
    host: usize,
    /// What that host has logged meanwhile.
    log_bytes: std::ops::Range<u64>,
    ended: Option<Instant>,
}

impl World {
    pub fn new(options: &Options, dir: &Path, cluster: Cluster) -> Result<Self> {
        let state = State {
            began: Instant::now(),
            duration: Duration::MAX,
            cpu_seconds_before: 0.0,
            pids: cluster.pids(),
            offline: None,
            doomed: None,
            is_held: false,
            calm_since: Some(Instant::now()),
            disconnects: BTreeMap::new(),
            unrecorded: BTreeSet::new(),
            disk_faults: Vec::new(),
            log: std::fs::File::create(dir.join("steps.log"))?,
            counts: BTreeMap::new(),
            findings: Vec::new(),
        };
        Ok(Self {
            program: options.program.path.clone(),
            dir: dir.to_owned(),
            hosts: options.hosts(),
            nbd_addresses: cluster.nbd_addresses.clone(),
            host_dirs: (0..cluster.pids().len()).map(|host| cluster.dir(host)).collect(),
            cores: options.cores,
            keeps_going: options.keep_going,
            cluster: Mutex::new(cluster),
            second_site: Mutex::default(),
            calm: RwLock::default(),
            state: Mutex::new(state),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts, stops or signals daemons.
    pub fn with_cluster<T>(&self, change: impl FnOnce(&mut Cluster) -> T) -> T {
        let mut cluster = self.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut cluster);
        self.state().pids = cluster.pids();
        result
    }

    /// Pairs it with the cluster, under the name `far`.
    pub fn add_second_site(&self, site: Cluster) -> Result<()> {
        let invited = self.xsan("", 0, "replication invite far").run()?.json();
        site.xsan(0, &format!("replication accept near {}", invited["invitation"].as_str().unwrap_or_default()))?;
        *self.second_site.lock().unwrap_or_else(PoisonError::into_inner) = Some(site);
        Ok(())
    }

    /// The output of a command at the second site.
    pub fn at_second_site(&self, words: &str) -> Result<serde_json::Value> {
        let site = self.second_site.lock().unwrap_or_else(PoisonError::into_inner);
        site.as_ref().ok_or("there is no second site")?.xsan(0, words)
    }

    pub fn nodes(&self) -> usize {
        self.host_dirs.len()
    }

    /// The first hosts are restarted only at the beginning, so that their memory can be followed.
    pub fn lasting_hosts(&self) -> usize {
        self.hosts / 2
    }

    pub fn host_dir(&self, host: usize) -> &Path {
        &self.host_dirs[host]
    }

    pub fn pid(&self, host: usize) -> u32 {
        self.state().pids[host]
    }

    pub fn begin(&self, duration: Duration) {
        let used = self.cpu_seconds();
        let mut state = self.state();
        (state.began, state.duration, state.cpu_seconds_before) = (Instant::now(), duration, used);
    }

    pub fn is_time_up(&self) -> bool {
        let state = self.state();
        state.began.elapsed() >= state.duration
    }

    /// Of the daemons, the commands and this process, since the load began.
    fn cpu_seconds(&self) -> f64 {
        let state = self.state();
        let running: f64 =
            state.pids.iter().chain([&std::process::id()]).map(|&pid| xsan_benches::cpu_seconds(pid)).sum();
        running + process::ended_cpu_seconds() - state.cpu_seconds_before
    }

    /// Waits until the run is within its share of the CPUs.
    pub fn pace(&self) -> Result<()> {
        let (asked, began) = (Instant::now(), self.state().began);
        while self.cores.is_some_and(|cores| self.cpu_seconds() > cores * began.elapsed().as_secs_f64())
            && asked.elapsed() < PACE_WAIT_MAX
        {
            self.pause(Duration::from_millis(200))?;
        }
        self.check()
    }

    /// Keeps clients from beginning further steps, or lets them continue.
    pub fn hold_clients(&self, is_held: bool) {
        self.state().is_held = is_held;
    }

    pub fn are_clients_held(&self) -> bool {
        self.state().is_held
    }

    /// Fails once the run is to stop.
    pub fn check(&self) -> Result<()> {
        process::check_interrupted()?;
        if self.keeps_going || self.state().findings.is_empty() { Ok(()) } else { Err("stopped".into()) }
    }

    pub fn pause(&self, time: Duration) -> Result<()> {
        std::thread::sleep(time);
        self.check()
    }

    /// Repeats `look` until it returns nothing that is still missing.
    pub fn wait_for(&self, what: &str, mut look: impl FnMut() -> Result<Option<String>>) -> Result<()> {
        let began = Instant::now();
        while let Some(missing) = look()? {
            self.note("waiting", format_args!("for {what}: {missing:.600}"));
            if began.elapsed() > TIME_LIMIT {
                return Err(format!("waited {TIME_LIMIT:?} for {what}: {missing}").into());
            }
            self.pause((began.elapsed() / 4).clamp(Duration::from_millis(200), Duration::from_secs(3)))?;
        }
        Ok(())
    }

    /// Postpones the next failure, for a step that cannot be repeated. `None` during one.
    pub fn keep_calm(&self) -> Option<RwLockReadGuard<'_, ()>> {
        let guard = self.calm.read().unwrap_or_else(PoisonError::into_inner);
        self.state().calm_since.map(|_| guard)
    }

    pub fn set_offline(&self, host: Option<usize>) {
        let _exclusive = self.calm.write().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.state();
        (state.offline, state.calm_since) = (host, None);
        let recent =
            std::mem::take(&mut state.disconnects).into_iter().filter(|(_, at)| at.elapsed() < RECORDED_WITHIN);
        state.unrecorded.extend(recent.map(|(export, _)| export));
    }

    pub fn set_doomed(&self, host: Option<usize>) {
        self.state().doomed = host;
    }

    pub fn doomed(&self) -> Option<usize> {
        self.state().doomed
    }

    pub fn note_disconnect(&self, export: &str) {
        self.state().disconnects.insert(export.to_owned(), Instant::now());
    }

    /// Whether a failure explains that XSAN still waits for a client of this volume.
    pub fn may_await_client(&self, volume: &str) -> bool {
        self.state().unrecorded.iter().any(|export| export.split('#').next() == Some(volume))
    }

    pub fn set_recovered(&self) {
        self.state().calm_since = Some(Instant::now());
    }

    pub fn daemon_log(&self, host: usize) -> PathBuf {
        self.host_dir(host).join("xsan.log")
    }

    /// Returns whether this host has had one before.
    pub fn begin_disk_fault(&self, host: usize) -> Result<bool> {
        let (log_bytes, faults) = (self.daemon_log(host).metadata()?.len()..u64::MAX, &mut self.state().disk_faults);
        let is_repeated = faults.iter().any(|fault| fault.host == host);
        faults.push(DiskFault { host, log_bytes, ended: None });
        Ok(is_repeated)
    }

    pub fn end_disk_fault(&self, host: usize) -> Result<()> {
        if let Some(fault) = self.state().disk_faults.last_mut() {
            (fault.log_bytes.end, fault.ended) = (self.daemon_log(host).metadata()?.len(), Some(Instant::now()));
        }
        Ok(())
    }

    pub fn has_disk_fault_since(&self, moment: Instant) -> bool {
        self.state().disk_faults.last().is_some_and(|fault| fault.ended.is_none_or(|ended| ended > moment))
    }

    /// Whether a host had a disk fault when it wrote this byte of its log.
    pub fn had_disk_fault_at(&self, host: usize, offset: u64) -> bool {
        self.state().disk_faults.iter().any(|fault| fault.host == host && fault.log_bytes.contains(&offset))
    }

    pub fn is_offline(&self, host: usize) -> bool {
        self.state().offline == Some(host)
    }

    /// This host, or the next if it is offline.
    pub fn online(&self, host: usize) -> usize {
        if self.is_offline(host) { (host + 1) % self.hosts } else { host }
    }

    /// Whether a failure, or the recovery from it, overlaps the time from `moment` until now.
    pub fn has_failure_since(&self, moment: Instant) -> bool {
        self.state().calm_since.is_none_or(|calm| calm > moment)
    }

    /// Records what an actor does. The time of day is that of the daemons' logs.
    pub fn note(&self, actor: &str, text: impl Display) {
        let millis = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() % 86_400_000;
        let (hours, minutes, seconds) = (millis / 3_600_000, millis / 60_000 % 60, (millis % 60_000) as f64 / 1e3);
        let line = format!("{hours:02}:{minutes:02}:{seconds:06.3} {actor}: {text}\n");
        drop(self.state().log.write_all(line.as_bytes()));
    }

    pub fn count(&self, step: &'static str) {
        *self.state().counts.entry(step).or_default() += 1;
    }

    pub fn has_completed(&self, step: &str) -> bool {
        self.state().counts.contains_key(step)
    }

    /// Runs an actor, and reports its error.
    pub fn act(&self, actor: &str, work: impl FnOnce() -> Result<()>) {
        if let Err(error) = work() {
            self.report(actor, &error);
        }
    }

    /// Records a finding with the last steps of its actor and of the operator. Errors of a run that is stopping are only consequences.
    pub fn report(&self, actor: &str, finding: &dyn Display) {
        if self.check().is_err() && !self.findings().is_empty() {
            return;
        }
        let log = std::fs::read_to_string(self.dir.join("steps.log")).unwrap_or_default();
        let is_relevant = |line: &&str| [actor, "operator"].iter().any(|name| line.contains(&format!(" {name}: ")));
        let lines: Vec<&str> = log.lines().filter(is_relevant).collect();
        let steps = lines[lines.len().saturating_sub(LAST_STEPS)..].join("\n    ");
        self.note(actor, format_args!("FOUND: {finding}"));
        self.state().findings.push(format!("{actor}: {finding}\n  last steps:\n    {steps}"));
    }

    pub fn findings(&self) -> Vec<String> {
        self.state().findings.clone()
    }

    pub fn summary(&self) -> String {
        let cpu_seconds = self.cpu_seconds();
        let state = self.state();
        let counts: Vec<String> = state.counts.iter().map(|(step, count)| format!("{step} {count}")).collect();
        let seconds = state.began.elapsed().as_secs();
        format!("{seconds} s, {cpu_seconds:.0} s of CPU time. Steps: {}", counts.join(", "))
    }

    pub fn save_logs(&self, to: &Path) -> Result<()> {
        std::fs::create_dir_all(to)?;
        std::fs::copy(self.dir.join("steps.log"), to.join("steps.log"))?;
        for (host, dir) in self.host_dirs.iter().enumerate() {
            std::fs::copy(dir.join("xsan.log"), to.join(format!("n{host}.log")))?;
        }
        Ok(())
    }
}
