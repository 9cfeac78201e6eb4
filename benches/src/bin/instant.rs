//! Restores from an S3 server behind a slow link, while a guest uses the volume (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::Parser;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use xsan_benches::cluster::{Cluster, Program, Testbed};
use xsan_benches::devices::{self, Device};
use xsan_benches::fio::{self, fio};
use xsan_benches::median;
use xsan_benches::process::{self, Background, Result, Scratch, retry, run};
use xsan_benches::relay::Link;
use xsan_launcher::{client, garage};

const HOSTS: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(20);
const LIGHT_GUEST: &str = "--rw=randrw --bs=4k --rate_iops=10,10 --time_based --runtime=600";

/// Measure instant restores from Garage, with a round trip of 20 ms. Needs fio and qemu-io.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// The Garage program.
    #[arg(long, default_value = "garage", value_name = "FILE")]
    garage: PathBuf,
    /// The rate of the link.
    #[arg(long, default_value_t = 200.0)]
    mbit: f64,
    /// The data of the larger volume. The smaller one has a tenth.
    #[arg(long, default_value_t = 640)]
    mib: u64,
}

struct Site {
    cluster: Cluster,
    program: Program,
    /// The options that name the repository.
    repository: String,
}

fn row(what: &str, value: f64) {
    println!("| {what} | {value:.2} |");
}

impl Site {
    /// Runs a command that opens the repository, and returns its seconds.
    fn with_repository(&self, words: &str) -> Result<f64> {
        let (mut command, began) = (client(&self.program.path, &self.cluster.dir(0)), Instant::now());
        command.envs(self.program.environment.iter().cloned());
        run(command.args(words.split(' ')).args(self.repository.split(' ')))?;
        Ok(began.elapsed().as_secs_f64())
    }

    fn back_up(&self, mib: u64) -> Result<()> {
        let name = format!("m{mib}");
        self.cluster.xsan(0, &format!("volume create {name} --size {mib}MiB"))?;
        fio(&[self.cluster.uri(0, &name)], "--rw=write --bs=1m --iodepth=8 --refill_buffers --end_fsync=1")?;
        self.with_repository(&format!("backup create {name} --to"))?;
        self.delete(&name)
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.cluster.xsan(0, &format!("volume delete {name} --yes --now --force --with-snapshots")).map(drop)
    }

    /// Runs `guest` on a volume that is being restored, and returns its result. It gets the moment of the command.
    fn instantly<T>(&self, mib: u64, guest: impl FnOnce(String, Instant) -> Result<T>) -> Result<T> {
        let began = Instant::now();
        self.with_repository(&format!("backup restore m{mib} v --instant --from"))?;
        let result = guest(self.cluster.uri(0, "v"), began)?;
        self.delete("v").map(|()| result)
    }

    fn seconds_to_first_use(&self, mib: u64) -> Result<f64> {
        let first_use = |uri: String, began: Instant| {
            let read = format!("read {}M 4k", mib - 1);
            run(Command::new("qemu-io").args(["-f", "raw", "-c", &read, "-c", "write 1M 4k", "-c", "flush", &uri]))?;
            Ok(began.elapsed().as_secs_f64())
        };
        Ok(median(&(0..5).map(|_| self.instantly(mib, first_use)).collect::<Result<Vec<_>>>()?))
    }

    fn wait_for_copy(&self) -> Result<()> {
        let volume = self.cluster.xsan(0, "volume stat v")?;
        volume["source"]["job"]
            .as_str()
            .map_or(Ok(()), |job| self.cluster.xsan(0, &format!("job wait {job}")).map(drop))
    }
}

fn measure(options: &Options) -> Result<()> {
    let Options { testbed, garage: server, mbit, mib } = options;
    let (dir, bytes_per_second) = (Scratch::create(&testbed.dir, "instant")?, mbit * 1e6 / 8.0);
    let listen = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    garage::configure(dir.path(), &listen)?;
    let _server = Background::start(garage::command(server, dir.path()).arg("server"), &dir.path().join("garage.log"))?;
    retry(60, || run(garage::command(server, dir.path()).arg("status")))?;
    garage::create_bucket(server, dir.path())?;
    let (link, key) = (Link::limited(ROUND_TRIP, bytes_per_second), dir.path().join("backup.key"));
    let environment = garage::variables(format!("http://{}", link.relay(&listen)?), garage::KEY).into();
    std::fs::write(&key, "a passphrase for the backups of the benchmark")?;
    let program = Program { environment, ..testbed.program.clone() };
    let disks = Device::create_blank(testbed.devices, &dir, HOSTS, (mib * 2).max(1024) << 20)?;
    let cluster = Cluster::start(&program, dir.path(), &devices::paths(&disks), "--ec 2+1")?;
    let site = Site { cluster, program, repository: format!("s3://{}/r --key-file {}", garage::BUCKET, key.display()) };
    [mib / 10, *mib].into_iter().try_for_each(|mib| site.back_up(mib))?;

    println!("| Measurement | Result |\n|---|--:|");
    let (small, large) = (site.seconds_to_first_use(mib / 10)?, site.seconds_to_first_use(*mib)?);
    row("Seconds to the first read and write", small);
    row("The same with ten times the data, as a ratio", large / small);
    let ordinary = site.with_repository(&format!("backup restore m{mib} v --from"))?;
    row("Seconds of an ordinary restore", ordinary);
    site.delete("v")?;
    let instant = site.instantly(*mib, |uri, began| {
        let _guest = Background::start(&mut fio::command(&[uri], LIGHT_GUEST), &dir.path().join("fio.log"))?;
        site.wait_for_copy().map(|()| began.elapsed().as_secs_f64())
    })?;
    row("Time of the whole copy beside a light guest, as a ratio", instant / ordinary);
    site.instantly(*mib, |uri, _| {
        // The copy does not reach the second half meanwhile.
        let load = format!("--rw=randread --bs=4k --offset=50% --time_based --runtime={}ms", (ordinary * 450.0) as u64);
        let began = Instant::now();
        link.take_traffic();
        let reads = fio(&[uri], &load)?;
        let used = link.take_traffic().bytes as f64 / began.elapsed().as_secs_f64() / bytes_per_second;
        row("Reads of missing blocks", reads.requests);
        row("Their p99, in round trips", reads.p99_ms / 1e3 / ROUND_TRIP.as_secs_f64());
        row("Use of the link meanwhile", used);
        Ok(())
    })
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| measure(&options))
}
