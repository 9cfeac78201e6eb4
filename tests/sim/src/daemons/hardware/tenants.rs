//! A light guest beside a tenant that floods, with and without isolation (docs/design/scheduling.md#tenant-isolation).

use super::cluster::{Cluster, Layout, WIDTH};
use super::profile::DiskProfile;
use super::table::{Selection, simulate};
use crate::daemons::fleet::POOL;
use crate::executor::Dice;
use crate::run::Failure;
use futures::future::{Either, join_all, select};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xsan_env::{Buf, BufMut, Env};
use xsan_gateway::{Export, Exports, Transport};
use xsan_host::HostOptions;
use xsan_types::BLOCK_BYTES;

const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 64 * MIB;
const FLOOD_VOLUMES: usize = 4;
const FLOOD_DEPTH: usize = 8;
/// The guest's requests in each period. On flash, it pauses briefly after each, because simulated floods are expensive.
const REQUESTS: usize = 2000;
const PAUSE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(10));
/// Its requests beside a flood without isolation.
const FEW: usize = 200;
/// What a flood writes before the measurement.
const WARM_UP_MIB: u64 = 48;

/// The guest reads and writes 4 KiB at depth 1, and the other tenant writes 1 MiB at depth 32.
#[derive(Clone, Debug, Serialize)]
pub struct TenantRow {
    /// The name of the disk profile.
    pub profile: &'static str,
    /// Whether the flood runs on the guest's host.
    pub is_same_host: bool,
    /// The guest's p99 without the flood, in milliseconds.
    pub quiet_ms: f64,
    /// For each value of `tenant-isolation`: its p99 beside the flood in milliseconds, and the flood's MiB/s.
    pub modes: BTreeMap<&'static str, (f64, f64)>,
}

impl fmt::Display for TenantRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = if self.is_same_host { "same host" } else { "other host" };
        write!(f, "{:<6}{place:<12}quiet p99 {:>5.2} ms", self.profile, self.quiet_ms)?;
        self.modes.iter().try_for_each(|(mode, (p99, flood))| write!(f, "; {mode} {p99:>6.2} ms, {flood:>4.0} MiB/s"))
    }
}

/// Measures the selected disks, and passes each row to `report`.
///
/// # Errors
/// A simulation has failed.
pub fn compare_isolation(selection: &Selection, mut report: impl FnMut(TenantRow)) -> Result<(), Box<Failure>> {
    for &disk in &selection.profiles {
        for is_same_host in [true, false] {
            report(measure_isolation(selection, disk, is_same_host, &["strict", "normal", "off"])?);
        }
    }
    Ok(())
}

/// One row of [`compare_isolation`]. A mode may inherit the baseline of an earlier one, so the strictest comes first.
///
/// # Errors
/// The simulation has failed.
pub fn measure_isolation(
    selection: &Selection,
    disk: DiskProfile,
    is_same_host: bool,
    modes: &'static [&'static str],
) -> Result<TenantRow, Box<Failure>> {
    let Selection { link, hosts, disks, seed, print, .. } = *selection;
    let layout = Layout { hosts: hosts.unwrap_or(WIDTH), disks, segments: 0, is_focused: false };
    simulate(seed, print, |executor| async move {
        let cluster = Cluster::form(&executor, layout, Some((disk, link)), None, HostOptions::default()).await;
        let (fleet, env) = (&cluster.fleet, &cluster.fleet.env);
        let volume = open(&cluster, 1, "quiet_db").await;
        let mut floods = Vec::new();
        for number in 0..FLOOD_VOLUMES {
            floods.push(open(&cluster, if is_same_host { 1 } else { 2 }, &format!("loud_{number}")).await);
        }
        fleet.request("PATCH /v1/access", json!({ "default": "deny" })).await;
        for name in ["quiet", "loud"] {
            let tenant = json!({ "name": name, "adopt": true, "quota_bytes": 1 << 30, "pools": [POOL] });
            fleet.request("POST /v1/tenants", tenant).await;
        }
        for offset in (0..VOLUME_BYTES).step_by(MIB as usize) {
            volume.write(offset, data(MIB), false).await.expect("a write to a healthy pool");
        }
        let pause = if disk.mechanics.is_none() { PAUSE.0 } else { PAUSE.1 };
        let mut guest = Guest { env, volume, dice: Dice::new(seed), pause };
        // The fill has made its tenant heavy, and the baseline takes some thousand requests.
        env.sleep(Duration::from_secs(5)).await;
        guest.p99_ms(REQUESTS).await;
        let quiet_ms = guest.p99_ms(REQUESTS).await;
        let mut results = BTreeMap::new();
        for &mode in modes {
            fleet.request(&format!("PATCH /v1/options/pool/{POOL}"), json!({ "tenant-isolation": mode })).await;
            // Until the last ceiling has ended.
            env.sleep(Duration::from_secs(50)).await;
            results.insert(mode, guest.beside(&floods, if mode == "off" { FEW } else { REQUESTS }).await);
        }
        TenantRow { profile: disk.name, is_same_host, quiet_ms, modes: results }
    })
}

async fn open(cluster: &Cluster, host: u64, name: &str) -> Arc<dyn Export> {
    cluster.fleet.make_volume(name, VOLUME_BYTES).await;
    cluster.fleet.env.sleep(Duration::from_secs(1)).await;
    let host = cluster.machine(host).daemon().expect("it runs").host;
    Exports::open(&**host.serving(), name, Transport::Unix).await.expect("a new volume opens")
}

fn data(bytes: u64) -> Buf {
    let mut data = BufMut::heap(bytes as usize);
    data[0] = 1;
    data.freeze()
}

/// Waits as the gateway does.
async fn turn(volume: &dyn Export, bytes: u64) {
    if let Some(turn) = volume.throttle(bytes) {
        turn.await;
    }
}

/// One connection, which takes its requests in order. It never ends.
async fn flood(volume: &dyn Export, written_mib: &AtomicU64) {
    let (data, mut dice, connection) = (data(MIB), Dice::new(1), tokio::sync::Mutex::new(()));
    let (data, connection) = (&data, &connection);
    let slot = |mut dice: Dice| async move {
        loop {
            let first = connection.lock().await;
            turn(volume, MIB).await;
            let write = volume.write(dice.below(VOLUME_BYTES / MIB) * MIB, data.clone(), false);
            drop(first);
            write.await.expect("a write to a healthy pool");
            written_mib.fetch_add(1, Ordering::Relaxed);
        }
    };
    join_all((0..FLOOD_DEPTH).map(|_| slot(Dice::new(dice.word())))).await;
}

struct Guest<'a> {
    env: &'a Env,
    volume: Arc<dyn Export>,
    dice: Dice,
    pause: Duration,
}

impl Guest<'_> {
    async fn p99_ms(&mut self, requests: usize) -> f64 {
        let mut latencies = Vec::new();
        for _ in 0..requests {
            self.env.sleep(self.pause).await;
            let (began, offset) = (self.env.now(), self.dice.below(VOLUME_BYTES / BLOCK_BYTES) * BLOCK_BYTES);
            turn(&*self.volume, BLOCK_BYTES).await;
            let done = match self.dice.chance(500) {
                true => self.volume.read(offset, BLOCK_BYTES as u32).await.map(drop),
                false => self.volume.write(offset, data(BLOCK_BYTES), false).await,
            };
            done.expect("a request in a healthy pool");
            latencies.push(self.env.now().since(began));
        }
        latencies.sort_unstable();
        latencies[(requests - 1) * 99 / 100].as_secs_f64() * 1e3
    }

    /// Returns its p99 beside a flood of these volumes, and the flood's MiB/s meanwhile.
    async fn beside(&mut self, floods: &[Arc<dyn Export>], requests: usize) -> (f64, f64) {
        let written_mib = AtomicU64::new(0);
        let flooding = join_all(floods.iter().map(|volume| flood(&**volume, &written_mib)));
        let measuring = async {
            while written_mib.load(Ordering::Relaxed) < WARM_UP_MIB {
                self.p99_ms(1).await;
            }
            let (began, before) = (self.env.now(), written_mib.load(Ordering::Relaxed));
            let p99_ms = self.p99_ms(requests).await;
            (p99_ms, (written_mib.load(Ordering::Relaxed) - before) as f64 / self.env.now().since(began).as_secs_f64())
        };
        let Either::Left((result, _)) = select(Box::pin(measuring), Box::pin(flooding)).await else {
            unreachable!("a flood never ends")
        };
        result
    }
}
