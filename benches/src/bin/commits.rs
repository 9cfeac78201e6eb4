//! Counts the round trips of commits and reads between real daemons, whose links are delayed (benches/README.md).
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measurement reads the real clock and the real disk"
)]

use clap::{Parser, value_parser};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use xsan_benches::cluster::{Cluster, Program, Testbed, items, number};
use xsan_benches::devices::{self, Device};
use xsan_benches::fio::fio;
use xsan_benches::median;
use xsan_benches::process::{self, Result, Scratch};
use xsan_env::Stream;
use xsan_gateway::client::{Client, Connect};
use xsan_gateway::nbd::proto::command_flag::FUA;

const DISK_BYTES: u64 = 512 << 20;
/// Reads go to this first part of the volume, which is sealed. Writes go behind it.
const SEALED_BYTES: u64 = 32 << 20;
const ROUNDS: u64 = 11;
static SMALL: [u8; 4 << 10] = [1; _];
static LARGE: [u8; 256 << 10] = [2; _];

/// Count the round trips of commits in a 4+2 pool of six daemons, and the local reads with three replicas.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    testbed: Testbed,
    /// The delay of a round trip between two daemons.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(10..=200))]
    round_trip_ms: u64,
}

#[derive(Clone, Copy)]
enum Case {
    Fua,
    Commit(&'static [u8]),
    AfterLarge,
    BehindLarge,
    Read,
}

const CASES: [(&str, Case); 6] = [
    ("4 KiB write with FUA", Case::Fua),
    ("4 KiB write and flush, repeated", Case::Commit(&SMALL)),
    ("256 KiB write and flush, repeated", Case::Commit(&LARGE)),
    ("4 KiB write and flush after an unflushed 256 KiB write", Case::AfterLarge),
    ("The same while that write is in flight", Case::BehindLarge),
    ("Read after a pause", Case::Read),
];

impl Case {
    async fn time(self, client: &mut Client<Stream>, round: u64) -> Result<Duration> {
        let (large_at, mut in_flight) = (SEALED_BYTES + (1 << 20), None);
        match self {
            Self::AfterLarge => client.write(large_at, &LARGE, 0).await?,
            Self::BehindLarge => {
                in_flight = Some(client.send(client.write_request(large_at, &LARGE, 0)).await?);
                // So that the two are not one batch.
                process::pause(Duration::from_millis(3))?;
            }
            // Longer than the lease.
            Self::Read => process::pause(Duration::from_millis(700))?,
            Self::Fua | Self::Commit(_) => {}
        }
        let began = Instant::now();
        match self {
            Self::Fua => client.write(SEALED_BYTES, &SMALL, FUA).await?,
            Self::Commit(data) => commit(client, data).await?,
            Self::AfterLarge | Self::BehindLarge => commit(client, &SMALL).await?,
            // Each round reads another shard.
            Self::Read => drop(client.read(round * (17 << 16), SMALL.len() as u64).await?),
        }
        let took = began.elapsed();
        if let Some(cookie) = in_flight {
            client.wait(cookie).await?.succeeded()?;
        }
        Ok(took)
    }
}

async fn commit(client: &mut Client<Stream>, data: &[u8]) -> Result<()> {
    client.write(SEALED_BYTES, data, 0).await?;
    Ok(client.flush().await?)
}

fn main() -> ExitCode {
    let options = Options::parse();
    process::main(|| {
        let dir = Scratch::create(&options.testbed.dir, "commits")?;
        let delayed =
            Program { round_trip: Duration::from_millis(options.round_trip_ms), ..options.testbed.program.clone() };
        let disks = Device::create_blank(options.testbed.devices, &dir, 6, DISK_BYTES)?;
        let cluster = start(&delayed, &dir, &disks, "--ec 4+2")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(count_round_trips(&cluster, delayed.round_trip))?;
        drop(cluster);
        disks.iter().try_for_each(Device::reset)?;
        count_local_reads(&start(&options.testbed.program, &dir, &disks[..3], "--replicas 3")?)
    })
}

/// A cluster whose first daemon serves the volume `v`.
fn start(program: &Program, dir: &Scratch, disks: &[Device], scheme: &str) -> Result<Cluster> {
    let cluster = Cluster::start(program, dir.path(), &devices::paths(disks), scheme)?;
    cluster.xsan(0, "volume create v --size 64MiB")?;
    fio(&[cluster.uri(0, "v")], &format!("--rw=write --bs=1m --iodepth=8 --size={SEALED_BYTES}"))?;
    // It seals the data.
    cluster.xsan(0, "snapshot create v")?;
    Ok(cluster)
}

async fn count_round_trips(cluster: &Cluster, round_trip: Duration) -> Result<()> {
    let stream = Stream::connect_unix(cluster.dir(0).join("nbd.sock")).await?;
    let mut client = Client::connect(stream, &Connect::to("v")).await?;
    println!("| Request | Round trips |\n|---|--:|");
    for (text, case) in CASES {
        let mut counts = Vec::new();
        for round in 0..ROUNDS {
            counts.push(case.time(&mut client, round).await?.div_duration_f64(round_trip));
        }
        println!("| {text} | {:.1} |", median(&counts));
    }
    Ok(())
}

fn count_local_reads(cluster: &Cluster) -> Result<()> {
    let reads = || -> Result<Vec<f64>> {
        items(&cluster.xsan(0, "device list")?).iter().map(|device| number(&device["io"], "reads")).collect()
    };
    println!();
    for depth in [1, 32] {
        let before = reads()?;
        fio(&[cluster.uri(0, "v")], &format!("--rw=randread --bs=4k --iodepth={depth} --size={SEALED_BYTES}"))?;
        let done: Vec<f64> = reads()?.iter().zip(before).map(|(now, before)| now - before).collect();
        let percent = 100.0 * done[0] / done.iter().sum::<f64>();
        println!("Local reads with three replicas, at depth {depth}: {percent:.0} %");
    }
    Ok(())
}
