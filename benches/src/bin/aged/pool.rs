//! A pool with volumes, and what writes to them cost.

use std::collections::BTreeSet;
use std::time::Duration;
use xsan_benches::cluster::{items, number};
use xsan_benches::fio::{Done, fio};
use xsan_benches::process::{Result, Scratch, pause};
use xsan_benches::servers::{Layout, Xsan, counters, total_cpu};

pub const MIB: u64 = 1 << 20;
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// A volume notices within twice 10 s that it is idle.
const IDLE_NOTICED_WITHIN: Duration = Duration::from_secs(21);
/// A pass follows the checkpoint of the one before, which may wait for 5 s.
const BETWEEN_PASSES_MAX: Duration = Duration::from_secs(7);

pub struct Pool {
    xsan: Xsan,
    uris: Vec<String>,
    pub usable_mib: u64,
    pub volume_mib: u64,
    _dir: Scratch,
}

/// One run of fio.
pub struct Measured {
    pub done: Done,
    /// Of all daemons, for each write.
    pub cpu_us: f64,
    /// For each byte that guests wrote: what cleaning has copied, and what devices have written and read.
    pub copies: f64,
    pub device_bytes: f64,
    pub read_bytes: f64,
    /// The least of any device.
    pub free_percent: f64,
    /// The codes of the health problems.
    pub problems: BTreeSet<String>,
}

impl Measured {
    pub fn with_worst_of(mut self, other: Self) -> Self {
        self.done.max_ms = self.done.max_ms.max(other.done.max_ms);
        self.free_percent = self.free_percent.min(other.free_percent);
        self.problems.extend(other.problems);
        self
    }
}

/// Running totals of all daemons.
struct Totals {
    cpu_seconds: f64,
    written: f64,
    copied: f64,
    device_written: f64,
    device_read: f64,
}

impl Pool {
    pub fn start(layout: &Layout, disk_bytes: u64, live_percent: u64, volumes: u64) -> Result<Self> {
        let dir = Scratch::create(&layout.testbed.dir, "aged")?;
        let xsan = Xsan::start(layout, &dir, disk_bytes)?;
        let usable_mib = number(&xsan.run("status")?["pools"][0], "usable_bytes")? as u64 / MIB;
        let volume_mib = usable_mib * live_percent / 100 / volumes;
        let create = |number| {
            xsan.run(&format!("volume create v{number} --size {volume_mib}MiB"))?;
            Ok(xsan.uri(&format!("v{number}")))
        };
        let uris = (0..volumes).map(create).collect::<Result<_>>()?;
        Ok(Self { xsan, uris, usable_mib, volume_mib, _dir: dir })
    }

    fn totals(&self) -> Result<Totals> {
        let status = self.xsan.run("status")?;
        // A volume has no engine until a client opens it.
        let engines =
            |field: &str| items(&status["volumes"]).iter().filter_map(|volume| volume["engine"][field].as_f64()).sum();
        let devices = counters(&status)?;
        Ok(Totals {
            cpu_seconds: total_cpu(&self.xsan.pids),
            written: engines("write_bytes"),
            copied: engines("copied_bytes"),
            device_written: number(&devices, "device_write_bytes")?,
            device_read: number(&devices, "device_read_bytes")?,
        })
    }

    fn sample(&self, free_percent: &mut f64, problems: &mut BTreeSet<String>) -> Result<()> {
        let status = self.xsan.run("status")?;
        for device in items(&status["nodes"]).iter().flat_map(|node| items(&node["devices"])) {
            *free_percent = free_percent.min(100.0 * (1.0 - number(device, "used")? / number(device, "capacity")?));
        }
        let found = items(&status["problems"]).iter().filter(|problem| problem["severity"] != "notice");
        problems.extend(found.filter_map(|problem| problem["code"].as_str().map(str::to_owned)));
        Ok(())
    }

    /// Runs fio, and samples the cluster's status meanwhile.
    pub fn write(&self, job: &str) -> Result<Measured> {
        let (before, mut free_percent, mut problems) = (self.totals()?, 100.0, BTreeSet::new());
        let (uris, job) = (&self.uris, format!("{job} --end_fsync=1"));
        let done = std::thread::scope(|scope| -> Result<Done> {
            let (sender, ended) = std::sync::mpsc::channel();
            scope.spawn(move || sender.send(fio(uris, &job).map_err(|error| error.to_string())));
            loop {
                match ended.recv_timeout(SAMPLE_EVERY) {
                    Ok(done) => return Ok(done?),
                    Err(std::sync::mpsc::RecvTimeoutError::Timeout) => self.sample(&mut free_percent, &mut problems)?,
                    Err(error) => return Err(error.into()),
                }
            }
        })?;
        let after = self.totals()?;
        let written = after.written - before.written;
        Ok(Measured {
            cpu_us: (after.cpu_seconds - before.cpu_seconds) * 1e6 / done.requests,
            copies: (after.copied - before.copied) / written,
            device_bytes: (after.device_written - before.device_written) / written,
            read_bytes: (after.device_read - before.device_read) / written,
            done,
            free_percent,
            problems,
        })
    }

    /// Waits until the volumes are idle, and cleaning has stopped.
    pub fn wait_until_idle(&self) -> Result<()> {
        pause(IDLE_NOTICED_WITHIN)?;
        let mut copied = -1.0;
        while std::mem::replace(&mut copied, self.totals()?.copied) < copied {
            pause(BETWEEN_PASSES_MAX)?;
        }
        Ok(())
    }
}
