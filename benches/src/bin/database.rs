//! Runs pgbench on ext4 on a volume and on qemu-nbd, behind the same delay. Then kills all daemons under it, and counts the committed
//! transactions (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;
use xsan_benches::cluster::{Cluster, Program, Testbed};
use xsan_benches::devices::{self, Device};
use xsan_benches::process::{self, Background, Result, Scratch, retry, run};
use xsan_benches::relay;

const DAEMONS: usize = 6;
const BYTES: u64 = 1 << 30;
const CLIENTS: [u32; 2] = [1, 8];
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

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

/// A mount point, which is unmounted when this is dropped.
struct Mount(PathBuf);

impl Mount {
    fn at(path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// A server on a file system on an NBD export. The fields are dropped in their order.
struct Database {
    server: Option<Background>,
    file_system: Mount,
    _fuse: Mount,
    _nbdfuse: Background,
    programs: PathBuf,
    sockets: PathBuf,
}

impl Database {
    fn start(dir: &Scratch, uri: &str, is_new: bool) -> Result<Self> {
        let programs = run(Command::new("pg_config").arg("--bindir"))?.trim().into();
        let (log, sockets) = (dir.path().join("database.log"), dir.path().join("sockets"));
        let (fuse, file_system) = (Mount::at(dir.path().join("fuse"))?, Mount::at(dir.path().join("mount"))?);
        let image = fuse.0.join("disk");
        let nbdfuse = Background::start(Command::new("nbdfuse").args(["-C", "1"]).arg(&image).arg(uri), &log)?;
        retry(60, || Ok(image.metadata()?))?;
        if is_new {
            run(Command::new("mkfs.ext4").args(["-q", "-F", "-N", "8192", "-J", "size=16"]).arg(&image))?;
        }
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&file_system.0))?;
        std::fs::create_dir_all(&sockets)?;
        for path in [&file_system.0, &sockets] {
            std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY))?;
        }
        let mut database = Self { server: None, file_system, _fuse: fuse, _nbdfuse: nbdfuse, programs, sockets };
        if is_new {
            run(&mut database.command("initdb --no-sync --no-locale --auth=peer"))?;
        }
        let mut server = database.command("postgres --listen_addresses= --recovery_init_sync_method=syncfs -k");
        database.server = Some(Background::start(server.arg(&database.sockets), &log)?);
        retry(300, || run(&mut database.command("pg_isready")))?;
        if is_new {
            run(&mut database.command("pgbench --initialize --quiet"))?;
            run(Command::new("sync").arg("--file-system").arg(&database.file_system.0))?;
        }
        Ok(database)
    }

    /// A program of PostgreSQL with its arguments, separated by spaces.
    fn command(&self, words: &str) -> Command {
        let mut words = words.split(' ');
        let mut command = Command::new(self.programs.join(words.next().unwrap_or_default()));
        command.args(words).uid(NOBODY).gid(NOBODY).current_dir("/").env_clear().env("PGDATABASE", "postgres");
        command.env("PGHOST", &self.sockets).env("PGDATA", self.file_system.0.join("data"));
        command
    }

    /// Each transaction adds a row to `pgbench_history`.
    fn pgbench(&self, clients: u32, seconds: u64) -> Command {
        self.command(&format!("pgbench --builtin=simple-update --no-vacuum --client={clients} --time={seconds}"))
    }

    fn rates(&self, seconds: u64) -> Result<Vec<f64>> {
        CLIENTS.iter().map(|clients| figure(&run(&mut self.pgbench(*clients, seconds))?, "tps = ")).collect()
    }

    fn transactions(&self) -> Result<u64> {
        Ok(run(self.command("psql -XAtc").arg("SELECT count(*) FROM pgbench_history"))?.trim().parse()?)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Unlike SIGKILL, it also ends the server's children.
        let _ = self.server.as_mut().map(|server| server.stop(libc::SIGQUIT));
    }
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
        let database = Database::start(&dir, &cluster.uri(0, "v"), true)?;
        println!("| Clients | XSAN, transactions/s | qemu-nbd | Ratio |\n|--:|--:|--:|--:|");
        for ((clients, own), raw) in CLIENTS.iter().zip(database.rates(options.seconds)?).zip(raw) {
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
    Database::start(dir, &format!("nbd://{}", relay::start(&address.to_string(), round_trip)?), true)?.rates(seconds)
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
    let found = Database::start(dir, &cluster.uri(0, "v"), false)?.transactions()?;
    println!("\nAfter all daemons were killed: {committed} transactions were committed, and {found} are there.");
    if found < committed { Err("committed transactions are missing".into()) } else { Ok(()) }
}
