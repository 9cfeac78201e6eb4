//! Hard disks with their journals on SSDs, against each kind of disk alone (docs/design/placement.md#device-classes).

use super::cluster::{Cluster, Layout, WIDTH};
use super::profile::DiskProfile;
use super::table::{Selection, simulate};
use super::write_paths::Load;
use crate::run::Failure;
use serde::Serialize;
use std::fmt;
use xsan_host::HostOptions;

const COMMITS: Load = Load { name: "commits", bytes: 4 << 10, volumes: 1, depth: 1, is_fua: true, requests: 12_000 };
/// Each volume writes several times as much as its journal can hold, so sealing has to keep up.
const WRITES: Load = Load { name: "writes", volumes: 2, depth: 32, is_fua: false, requests: 256_000, ..COMMITS };
/// As many as tolerate two failures, as 4+2 does.
const COPIES: f64 = 3.0;

/// Random writes of 4 KiB on one kind of cluster.
#[derive(Clone, Debug, Serialize)]
pub struct ClassRow {
    /// Its disks.
    pub disks: &'static str,
    /// The mean time of a write with FUA at depth 1.
    pub commit_micros: f64,
    /// The sustained rate at depth 64.
    pub writes_per_second: f64,
    /// That rate, divided by the one at which all hard disks could overwrite three replicas with one mean seek each.
    pub against_in_place: f64,
}

impl fmt::Display for ClassRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { disks, commit_micros, writes_per_second, against_in_place } = self;
        write!(f, "{disks:<10}commit {commit_micros:>6.0} µs{writes_per_second:>9.0} writes/s")?;
        write!(f, ", {against_in_place:.1} times hard disks in place")
    }
}

/// Measures three clusters, and passes each row to `report`.
///
/// # Errors
/// A simulation has failed.
pub fn compare_classes(selection: &Selection, mut report: impl FnMut(ClassRow)) -> Result<(), Box<Failure>> {
    let (Selection { link, hosts, disks, seed, print, .. }, ssd, hdd) = (selection, DiskProfile::SSD, DiskProfile::HDD);
    let (link, layout) =
        (*link, Layout { hosts: hosts.unwrap_or(WIDTH), disks: *disks, segments: 0, is_focused: false });
    let in_place = (layout.hosts * layout.disks) as f64 / hdd.positioning() / COPIES;
    for (disks, data, journal) in [("hdd+ssd", hdd, Some(ssd)), ("ssd", ssd, None), ("hdd", hdd, None)] {
        let (commits, writes_per_second) = simulate(*seed, *print, |executor| async move {
            let cluster = Cluster::form(&executor, layout, Some((data, link)), journal, HostOptions::default()).await;
            (COMMITS.rate(&cluster, 0).await, WRITES.rate(&cluster, 1).await)
        })?;
        let against_in_place = writes_per_second / in_place;
        report(ClassRow { disks, commit_micros: 1e6 / commits, writes_per_second, against_in_place });
    }
    Ok(())
}
