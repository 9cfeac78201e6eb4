//! The gain of each write path: the rate of some loads with all paths, and with each of them turned off.

use super::cluster::{Cluster, Layout, WIDTH};
use super::profile::DiskProfile;
use super::table::{Selection, simulate};
use crate::executor::Dice;
use crate::run::Failure;
use futures::future::join_all;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;
use xsan_env::BufMut;
use xsan_host::HostOptions;

const VOLUME_BYTES: u64 = 64 << 30;
/// Simulated requests are expensive, so the choice between paths is made this many times as often as in a daemon.
const FLASH_TIME_DIVISOR: u32 = 50;

/// Random writes to the volumes of one host.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub name: &'static str,
    pub bytes: u64,
    pub volumes: u64,
    pub depth: u64,
    pub is_fua: bool,
    pub requests: u64,
}

const LOADS: [Load; 5] = {
    let small =
        Load { name: "4 KiB, depth 32", bytes: 4 << 10, volumes: 1, depth: 32, is_fua: false, requests: 32_000 };
    [
        small,
        Load { name: "the same with FUA", is_fua: true, requests: 16_000, ..small },
        Load { name: "4 KiB, 32 volumes, depth 2", volumes: 32, depth: 2, requests: 16_000, ..small },
        Load { name: "64 KiB, depth 16", bytes: 64 << 10, depth: 16, requests: 4000, ..small },
        Load { name: "1 MiB, depth 8", bytes: 1 << 20, depth: 8, requests: 256, ..small },
    ]
};

/// One load on one kind of disk.
#[derive(Clone, Debug, Serialize)]
pub struct PathRow {
    /// The name of the disk profile.
    pub profile: &'static str,
    /// The name of the load.
    pub load: &'static str,
    /// Requests per second with all paths.
    pub rate: f64,
    /// For each path, `rate` divided by the rate without it.
    pub gains: BTreeMap<&'static str, f64>,
}

impl fmt::Display for PathRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<6}{:<28}{:>8.0}/s", self.profile, self.load, self.rate)?;
        HostOptions::WRITE_PATHS.iter().try_for_each(|path| write!(f, "  {path} {:.2}", self.gains[path]))
    }
}

/// Measures the selected disks, and passes each row to `report`.
///
/// # Errors
/// A simulation has failed.
pub fn compare_write_paths(selection: &Selection, mut report: impl FnMut(PathRow)) -> Result<(), Box<Failure>> {
    for &disk in &selection.profiles {
        let mut options = HostOptions::default();
        if disk.mechanics.is_none() {
            options.tuning.path_trial /= FLASH_TIME_DIVISOR;
        }
        let mut without = BTreeMap::new();
        for path in HostOptions::WRITE_PATHS {
            without.insert(path, rates(selection, disk, options.without(path).expect("a known path"))?);
        }
        for (at, rate) in rates(selection, disk, options)?.into_iter().enumerate() {
            let gains = without.iter().map(|(path, rates)| (*path, rate / rates[at])).collect();
            report(PathRow { profile: disk.name, load: LOADS[at].name, rate, gains });
        }
    }
    Ok(())
}

fn rates(selection: &Selection, disk: DiskProfile, options: HostOptions) -> Result<Vec<f64>, Box<Failure>> {
    let Selection { link, hosts, disks, seed, print, .. } = *selection;
    let layout = Layout { hosts: hosts.unwrap_or(WIDTH), disks, segments: 0, is_focused: false };
    simulate(seed, print, |executor| async move {
        let cluster = Cluster::form(&executor, layout, Some((disk, link)), None, options).await;
        let mut rates = Vec::new();
        for (number, load) in LOADS.into_iter().enumerate() {
            rates.push(load.rate(&cluster, number).await);
        }
        rates
    })
}

impl Load {
    /// The time includes a final flush.
    pub(super) async fn rate(self, cluster: &Cluster, number: usize) -> f64 {
        let (env, host) = (&cluster.fleet.env, cluster.machine(1).daemon().expect("it runs").host);
        let mut volumes = Vec::new();
        for name in (0..self.volumes).map(|volume| format!("load{number}-{volume}")) {
            cluster.fleet.make_volume(&name, VOLUME_BYTES).await;
            volumes.push(host.serving().attach(&name).await.expect("a new volume opens"));
        }
        env.sleep(Duration::from_secs(2)).await;
        let mut data = BufMut::heap(self.bytes as usize);
        data[0] = 1;
        let (data, each, began) = (data.freeze(), self.requests / self.volumes / self.depth, env.now());
        let guest = async |slot: u64| {
            let (volume, mut dice) = (&volumes[(slot % self.volumes) as usize].volume, Dice::new(slot));
            for _ in 0..each {
                let offset = dice.below(VOLUME_BYTES / self.bytes) * self.bytes;
                volume.write(offset, data.clone(), self.is_fua).await.expect("a write to a healthy pool");
            }
            volume.flush().await.expect("a flush in a healthy pool");
        };
        join_all((0..self.volumes * self.depth).map(guest)).await;
        let seconds = env.now().since(began).as_secs_f64();
        // Their deferred work must not slow the next load.
        join_all(volumes.iter().map(|attached| host.serving().release(attached.id, true))).await;
        (each * self.volumes * self.depth) as f64 / seconds
    }
}
