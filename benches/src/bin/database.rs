//! Runs pgbench on ext4 on a volume and on qemu-nbd, behind the same delay. Then kills all daemons under it, and counts the committed
//! transactions (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::process::{Command, ExitCode};
use std::time::Duration;
use xsan_benches::cluster::{Cluster, Program, Testbed};
use xsan_benches::devices::{self, Device};
use xsan_benches::postgres::Database;
use xsan_benches::process::{self, Background, Result, Scratch, retry, run};
use xsan_benches::relay;

const DAEMONS: usize = 6;
const BYTES: u64 = 1 << 30;
const CLIENTS: [u32; 2] = [1, 8];

/// Compare PostgreSQL on a 4+2 pool of six daemons with the same on qemu-nbd. Needs root, PostgreSQL and nbdfuse.
///
/// Exits with 1 if a committed transaction is missing after a crash of all daemons.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// The delay of a round trip between two daemons, and to qemu-nbd.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(..=200))]
    round_trip_ms: u64,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
}

fn rates(database: &Database, seconds: u64) -> Result<Vec<f64>> {
    CLIENTS.iter().map(|clients| figure(&run(&mut database.pgbench(*clients, seconds))?, "tps = ")).collect()
}

/// The number after `label` in a report of pgbench.
fn figure<T: std::str::FromStr>(report: &str, label: &str) -> Result<T> {
    let number = report.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| format!("pgbench has not printed `{label}`: {report}").into())
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| {
        let (dir, round_trip) =
            (Scratch::create(&options.testbed.dir, "database")?, Duration::from_millis(options.round_trip_ms));
        let disks = Device::create_blank(options.testbed.devices, &dir, DAEMONS + 1, BYTES)?;
        eprintln!("measuring qemu-nbd");
        let raw = raw_rates(&dir, &disks[DAEMONS], round_trip, options.seconds)?;
        eprintln!("measuring XSAN");
        let program = Program { round_trip, ..options.testbed.program.clone() };
        let mut cluster = Cluster::start(&program, dir.path(), &devices::paths(&disks[..DAEMONS]), "--ec 4+2")?;
        cluster.xsan(0, &format!("volume create v --size {BYTES}"))?;
        let database = Database::start(&dir, &[cluster.uri(0, "v")], true)?;
        println!("| Clients | XSAN, transactions/s | qemu-nbd | Ratio |\n|--:|--:|--:|--:|");
        for ((clients, own), raw) in CLIENTS.iter().zip(rates(&database, options.seconds)?).zip(raw) {
            println!("| {clients} | {own:.0} | {raw:.0} | {:.2} |", own / raw);
        }
        crash(&dir, &mut cluster, database)
    })
}

fn raw_rates(dir: &Scratch, disk: &Device, round_trip: Duration, seconds: u64) -> Result<Vec<f64>> {
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let mut command = Command::new("qemu-nbd");
    command.args(["--persistent", "--format=raw", "--cache=none", "--aio=io_uring", "--bind=127.0.0.1"]);
    command.arg(format!("--port={}", address.port())).arg(&disk.path);
    let _server = Background::start(&mut command, &dir.path().join("raw.log"))?;
    retry(10, || Ok(std::net::TcpStream::connect(address)?))?;
    rates(
        &Database::start(dir, &[format!("nbd://{}", relay::start(&address.to_string(), round_trip)?)], true)?,
        seconds,
    )
}

fn crash(dir: &Scratch, cluster: &mut Cluster, database: Database) -> Result<()> {
    let (before, report) = (database.transactions()?, dir.path().join("pgbench.log"));
    let mut load = Background::start(&mut database.pgbench(CLIENTS[1], 120), &report)?;
    retry(60, || if database.transactions()? > before + 500 { Ok(()) } else { Err("pgbench is stuck".into()) })?;
    (0..DAEMONS).try_for_each(|node| cluster.signal(node, libc::SIGKILL))?;
    drop(database);
    load.wait()?;
    let committed = before + figure::<u64>(&std::fs::read_to_string(report)?, "actually processed: ")?;
    cluster.restart_all(libc::SIGKILL)?;
    let found = Database::start(dir, &[cluster.uri(0, "v")], false)?.transactions()?;
    println!("\nAfter all daemons were killed: {committed} transactions were committed, and {found} are there.");
    if found < committed { Err("committed transactions are missing".into()) } else { Ok(()) }
}
