//! Replicates between two clusters over a slow link, and fails a database over and back (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::Parser;
use serde_json::Value;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use xsan_benches::cluster::{Cluster, Testbed, items, number};
use xsan_benches::devices::{self, Device};
use xsan_benches::fio::fio;
use xsan_benches::median;
use xsan_benches::postgres::Database;
use xsan_benches::process::{self, Background, Result, Scratch, retry, run};
use xsan_benches::relay::{Link, Traffic};
use xsan_benches::usage::MEMORY;

const HOSTS: usize = 3;
const MIB: u64 = 1 << 20;
const ROUND_TRIP: Duration = Duration::from_millis(50);
const BYTES_PER_SECOND: f64 = 100e6 / 8.0;

/// Measure replication at 100 Mbit/s with a round trip of 50 ms. Needs root, fio, PostgreSQL and nbdfuse.
///
/// Exits with 1 if the database is damaged after a failover, or lacks a transaction after the failback.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// Measure only the pause of a guest.
    #[arg(long)]
    only_pause: bool,
}

struct Sites {
    east: Cluster,
    west: Cluster,
    link: Arc<Link>,
}

fn now_millis() -> Result<f64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3)
}

/// Writes random bytes to different blocks in a range of MiB.
fn write(site: &Cluster, pattern: &str, range: std::ops::Range<u64>, bytes: u64) -> Result<()> {
    write_to(&site.uri(0, "v"), pattern, range, bytes)
}

fn write_to(uri: &str, pattern: &str, range: std::ops::Range<u64>, bytes: u64) -> Result<()> {
    let mut fio = Command::new("fio");
    fio.args(["--name=w", "--ioengine=nbd", "--iodepth=16", "--refill_buffers", "--randrepeat=0", "--end_fsync=1"]);
    fio.args([format!("--offset={}m", range.start), format!("--size={}m", range.end - range.start)]);
    run(fio.args(pattern.split(' ')).arg(format!("--io_size={bytes}")).arg(format!("--uri={uri}"))).map(drop)
}

const LARGE: &str = "--rw=write --bs=1m";
const SCATTERED: &str = "--rw=randwrite --bs=4k";

/// Waits until a replica has all that was written before, and returns its group.
fn catch_up(replica: &Cluster, group: &str) -> Result<Value> {
    let since = now_millis()?;
    retry(300, || {
        let (asked, shown) = (now_millis()?, replica.xsan(0, &format!("replication show {group}"))?);
        let is_current = shown["role"] == "replica" && asked - number(&shown, "age_seconds")? * 1e3 >= since;
        if is_current { Ok(shown) } else { Err(shown.to_string().into()) }
    })
}

fn link_use(traffic: Traffic, bytes: u64) -> f64 {
    bytes as f64 / traffic.busy.map_or(f64::NAN, |(began, ended)| (ended - began).as_secs_f64()) / BYTES_PER_SECOND
}

fn row(what: &str, value: f64) {
    println!("| {what} | {value:.2} |");
}

impl Sites {
    fn start(testbed: &Testbed, dir: &Scratch, disks: &[Device]) -> Result<Self> {
        let start =
            |name, disks| Cluster::start(&testbed.program, &dir.path().join(name), &devices::paths(disks), "--ec 2+1");
        let sites = Self {
            east: start("east", &disks[..HOSTS])?,
            west: start("west", &disks[HOSTS..])?,
            link: Link::limited(ROUND_TRIP, BYTES_PER_SECOND),
        };
        let addresses = |site: &Cluster| -> Result<String> {
            let nodes = site.xsan(0, "node list")?;
            let relays =
                items(&nodes).iter().map(|node| sites.link.relay(node["address"].as_str().unwrap_or_default()));
            Ok(relays.collect::<std::io::Result<Vec<_>>>()?.join(","))
        };
        let invited = sites.east.xsan(0, &format!("replication invite west --address {}", addresses(&sites.east)?))?;
        let invitation = invited["invitation"].as_str().unwrap_or_default();
        sites.west.xsan(0, &format!("replication accept east {invitation} --address {}", addresses(&sites.west)?))?;
        Ok(sites)
    }

    fn cpu_seconds(&self) -> f64 {
        self.east.pids().into_iter().chain(self.west.pids()).map(xsan_benches::cpu_seconds).sum()
    }

    /// The CPU time of eight rounds with 1 MiB each, scattered over so many MiB.
    fn cost_of_rounds(&self, mib: u64) -> Result<f64> {
        let before = self.cpu_seconds();
        for _ in 0..8 {
            write(&self.east, SCATTERED, 0..mib, MIB)?;
            std::thread::sleep(Duration::from_secs(2));
        }
        Ok(self.cpu_seconds() - before)
    }

    /// How much the memory of a daemon grows at most during a first copy. New processes have no freed memory to reuse.
    fn measure_memory(&mut self, mib: u64) -> Result<()> {
        let name = format!("m{mib}");
        self.east.xsan(0, &format!("volume create {name} --size {mib}MiB"))?;
        write_to(&self.east.uri(0, &name), LARGE, 0..mib, mib * MIB)?;
        self.east.restart_all(libc::SIGTERM)?;
        self.west.restart_all(libc::SIGTERM)?;
        let pids = [self.east.pids(), self.west.pids()].concat();
        let sample = || pids.iter().map(|pid| (MEMORY.measure)(*pid, "".as_ref())).collect::<Result<Vec<_>>>();
        let (mut least, mut growth) = (sample()?, [0_f64; 2]);
        retry(30, || self.east.xsan(0, &format!("replication create {name} --to west --volume {name} --every 1d")))?;
        std::thread::scope(|scope| -> Result<()> {
            let age = || number(&self.west.xsan(0, &format!("replication show {name}"))?, "age_seconds");
            let arrival = scope.spawn(move || retry(300, age).map(drop).map_err(|error| error.to_string()));
            while !arrival.is_finished() {
                for (at, (now, least)) in sample()?.into_iter().zip(&mut least).enumerate() {
                    // A daemon returns the memory of its start only later.
                    *least = least.min(now);
                    growth[at / HOSTS] = growth[at / HOSTS].max(now - *least);
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(arrival.join().map_err(|_| "a thread panicked")??)
        })?;
        row(&format!("Memory of a transfer of {mib} MiB at the primary, MiB"), growth[0]);
        row(&format!("Memory of a transfer of {mib} MiB at the replica, MiB"), growth[1]);
        Ok(())
    }

    /// The longest write of a light guest in each of some seconds in which `event` happens. It writes to `span` of two disks.
    fn longest_writes(&self, span: &str, event: impl Fn() -> Result<()>) -> Result<Vec<f64>> {
        let uris = ["p1", "p2"].map(|name| self.east.uri(0, name));
        let load = format!("--rw=randwrite --bs=4k --size={span} --rate_iops=200 --time_based --runtime=1");
        let second = |_| {
            std::thread::scope(|scope| -> Result<f64> {
                let guest = scope.spawn(|| fio(&uris, &load).map_err(|error| error.to_string()));
                std::thread::sleep(Duration::from_millis(600));
                event()?;
                Ok(guest.join().map_err(|_| "a thread panicked")??.max_ms)
            })
        };
        (0..7).map(second).collect()
    }

    /// A guest that overwrites the same few blocks is paused like any other, but its rounds transfer almost nothing.
    fn measure_pause(&self) -> Result<()> {
        let east = |words: &str| self.east.xsan(0, words).map(drop);
        ["p1", "p2"].iter().try_for_each(|name| east(&format!("volume create {name} --size 64MiB")))?;
        east("replication create p --to west --volume p1 --volume p2 --every 1d")?;
        let snapshot = || east(&format!("snapshot create p1 --with p2 --name s{:.0}", now_millis()?));
        for span in ["16k", "64m"] {
            let (mut plain, mut rounds) = (Vec::new(), Vec::new());
            for _ in 0..5 {
                plain.extend(self.longest_writes(span, snapshot)?);
                east("replication set p --every 1s")?;
                catch_up(&self.west, "p")?;
                rounds.extend(self.longest_writes(span, || Ok(()))?);
                catch_up(&self.west, "p")?;
                east("replication set p --every 1d")?;
            }
            row(&format!("Longest write to {span} around a plain snapshot, ms"), median(&plain));
            row(&format!("Longest write to {span} around a round, ms"), median(&rounds));
        }
        Ok(())
    }

    fn measure(&self) -> Result<()> {
        let Self { east, west, link } = self;
        east.xsan(0, "volume create v --size 1GiB")?;
        write(east, LARGE, 0..48, 48 * MIB)?;
        link.take_traffic();
        east.xsan(0, "replication create g --to west --volume v --every 1s")?;
        catch_up(west, "g")?;
        row("Use of the link, first copy", link_use(link.take_traffic(), 48 * MIB));
        let small = self.cost_of_rounds(48)?;
        write(east, LARGE, 48..480, 432 * MIB)?;
        catch_up(west, "g")?;
        row("CPU time of a round with ten times the data", self.cost_of_rounds(480)? / small);
        catch_up(west, "g")?;
        link.take_traffic();
        write(east, SCATTERED, 0..480, 96 * MIB)?;
        let (newest, traffic) = (catch_up(west, "g")?["points"].clone(), link.take_traffic());
        row("Bytes on the link per scattered byte", traffic.bytes as f64 / (96 * MIB) as f64);
        row("Use of the link, scattered blocks", link_use(traffic, 96 * MIB));
        std::thread::sleep(Duration::from_secs(5));
        let (name, points) = (
            |points: &Value| items(points).last().map(|it| it["name"].clone()),
            catch_up(west, "g")?["points"].clone(),
        );
        row("New points of an unchanged group", f64::from(name(&points) != name(&newest)));

        west.xsan(0, "replication promote g --force --yes")?;
        link.take_traffic();
        [east, west].into_iter().try_for_each(|site| write(site, SCATTERED, 0..480, 16 * MIB))?;
        retry(10, || east.xsan(0, "replication demote g"))?;
        catch_up(east, "g")?;
        row("Bytes of a failback per byte changed at both sites", link.take_traffic().bytes as f64 / (32 * MIB) as f64);
        west.xsan(0, "replication set g --every 1d").map(drop)
    }

    fn fail_database_over(&mut self, dir: &Scratch) -> Result<()> {
        let start = |site: &Cluster, is_new| Database::start(dir, &["data", "wal"].map(|it| site.uri(0, it)), is_new);
        let check = |database: &Database| run(&mut database.command("pg_amcheck --install-missing --heapallindexed"));
        for name in ["data", "wal"] {
            self.east.xsan(0, &format!("volume create {name} --size 512MiB --label app=db"))?;
        }
        let database = start(&self.east, true)?;
        self.east.xsan(0, "replication create db --to west --label app=db --every 2s")?;
        catch_up(&self.west, "db")?;
        let (mut load, mut oldest) =
            (Background::start(&mut database.pgbench(2, 120), &dir.path().join("pgbench.log"))?, 0_f64);
        for _ in 0..100 {
            std::thread::sleep(Duration::from_millis(200));
            oldest = oldest.max(number(&self.west.xsan(0, "replication show db")?, "age_seconds")?);
        }
        row("Greatest age under pgbench, at an interval of 2 s", oldest);
        let before = database.transactions()?;
        (0..HOSTS).try_for_each(|node| self.east.signal(node, libc::SIGKILL))?;
        drop(database);
        load.wait()?;

        self.west.xsan(0, "replication promote db --force --yes")?;
        let database = start(&self.west, false)?;
        check(&database)?;
        println!(
            "\nThe second site has {} of about {before} transactions, and passes pg_amcheck.",
            database.transactions()?
        );
        run(&mut database.pgbench(2, 3))?;
        let committed = database.transactions()?;
        drop(database);
        self.east.restart_all(libc::SIGKILL)?;
        retry(60, || self.east.xsan(0, "replication demote db"))?;
        catch_up(&self.east, "db")?;
        retry(60, || self.west.xsan(0, "replication demote db"))?;
        self.east.xsan(0, "replication promote db")?;
        let database = start(&self.east, false)?;
        check(&database)?;
        let found = database.transactions()?;
        println!("After the failback, the first site has {found} of {committed}, and passes pg_amcheck.");
        if found == committed { Ok(()) } else { Err("committed transactions are missing".into()) }
    }
}

fn main() -> ExitCode {
    let Options { testbed, only_pause } = Options::parse();
    process::main(|| {
        let dir = Scratch::create(&testbed.dir, "replication")?;
        let disks = Device::create_blank(testbed.devices, &dir, 2 * HOSTS, 1536 * MIB)?;
        let mut sites = Sites::start(&testbed, &dir, &disks)?;
        println!("| Measurement | Result |\n|---|--:|");
        if only_pause {
            return sites.measure_pause();
        }
        [24, 240].into_iter().try_for_each(|mib| sites.measure_memory(mib))?;
        sites.measure_pause()?;
        sites.measure()?;
        sites.fail_database_over(&dir)
    })
}
