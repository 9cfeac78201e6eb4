//! `xsan policy reservable`: the IOPS that policies can reserve (docs/design/scheduling.md#iops-reservations).
//!
//! The measured volume has the mark of a benchmark's volume (docs/design/ownership.md#incomplete-volumes), so [`remove_leftovers`] deletes
//! it after a kill.

use super::arguments::{count, name};
use super::image::{Disk, of_volume, open, unless_interrupted};
use super::{Failure, Output, output, refused, warnings};
use clap::Args;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{
    BENCHMARK, BENCHMARK_SETUP, CreatePolicy, CreateSnapshot, CreateVolume, MEASURED_DEPTH, MarkComplete,
    MarkIncomplete, PolicyTerms, Reservable, SetReservable, TOKEN_SEPARATOR, VolumeInfo,
};
use xsan_bench_client::{delete_measurement, remove_leftovers};
use xsan_env::os;
use xsan_gateway::client::{ClientError, Request};
use xsan_gateway::nbd::proto::command;
use xsan_types::{BLOCK_BYTES, format_bytes};

/// Writes are measured for so long, and then reads.
const MEASURE_FOR: Duration = Duration::from_secs(3);
const REMOVED_WITHIN: Duration = Duration::from_secs(20);
const WRITES_MAX: u64 = 1 << 16;
/// Twice what is written, so that guests have some left.
const NEEDED_BYTES: u64 = 2 * WRITES_MAX * BLOCK_BYTES;
/// The volume that is measured has 2 to this power of blocks: 16 GiB.
const BLOCK_BITS: u32 = 22;
/// One in so many of the measured requests may be reserved. Others are larger, and hosts fail.
const RESERVABLE_PART: u64 = 2;

#[derive(Debug, Args)]
pub struct ReservableArgs {
    /// Total reservable IOPS for all volumes, for example 50k.
    #[arg(value_name = "NUMBER", value_parser = count::<u64>)]
    iops: Option<u64>,
    /// Benchmark a temporary volume on this host, and make half of its IOPS reservable. This takes about six seconds
    /// and slows guest I/O.
    #[arg(long, conflicts_with = "iops")]
    pub measure: bool,
    /// Pool to measure; choose the slowest one. Default: as for `xsan volume create`.
    #[arg(long, value_name = "NAME", value_parser = name, requires = "measure", conflicts_with = "iops")]
    pool: Option<String>,
}

pub(super) async fn run(client: &Client, args: ReservableArgs, output: Output) -> Result<(), Failure> {
    let iops = if args.measure { Some(measure(client, args.pool).await? / RESERVABLE_PART) } else { args.iops };
    if let Some(iops) = iops {
        client.set_reservable(&SetReservable { iops }).await?;
    }
    let now = client.reservable().await?;
    let text = match now {
        Reservable { iops: 0, reserved_iops: 0 } => {
            "no IOPS are reservable yet; run `xsan policy reservable --measure`".to_owned()
        }
        Reservable { iops, reserved_iops } => {
            format!("{iops} IOPS are reservable, {reserved_iops} are reserved")
        }
    };
    output::done(output, &now, &text);
    warnings::warn_if_overbooked(client).await;
    Ok(())
}

/// Measures a temporary volume. Returns the lower of its read and write IOPS.
async fn measure(client: &Client, pool: Option<String>) -> Result<u64, Failure> {
    let env = os::OsRuntime::current();
    let cleaned = remove_leftovers(client, &client.status().await?).await?;
    if !cleaned.deleted.is_empty() {
        output::remark(&cleaned.summary());
    }
    // 53 bits survive every JSON parser.
    let token = env.random() >> 11;
    let name = format!("measured-{:08x}", token as u32);
    let work = async { measure_on(client, &create(client, &name, pool, token).await?, token).await };
    let measured = unless_interrupted(work).await;
    if env.timeout(REMOVED_WITHIN, delete_measurement(client, &name, true)).await.is_none_or(|removed| removed.is_err())
    {
        output::warning!("could not remove the temporary volume and policy {name}; delete them if they still exist");
    }
    let (writes, reads) = measured?;
    output::remark(&format!("measured {writes} write IOPS and {reads} read IOPS (4 KiB)"));
    Ok(writes.min(reads))
}

/// Creates a volume with an empty policy of the same name, because the pool's policy may limit or reserve IOPS.
async fn create(client: &Client, name: &str, pool: Option<String>, token: u64) -> Result<VolumeInfo, Failure> {
    let policy = CreatePolicy { name: name.to_owned(), terms: PolicyTerms::default() };
    client.create_policy(&policy).await?;
    let (size, policy) = (BLOCK_BYTES << BLOCK_BITS, Some(policy.name));
    let incomplete = Some(MarkIncomplete::new(token, BENCHMARK_SETUP, None));
    let request = CreateVolume { name: name.to_owned(), size, pool, policy, incomplete, ..CreateVolume::default() };
    client.create_volume(&request).await?;
    Ok(client.volume(name).await?)
}

/// Returns the write and the read IOPS.
async fn measure_on(client: &Client, volume: &VolumeInfo, token: u64) -> Result<(u64, u64), Failure> {
    let (name, pool) = (&volume.name, &volume.pool);
    if let Some(free) = warnings::free_space_below(client, volume, NEEDED_BYTES).await {
        let (free, needed) = (format_bytes(free), format_bytes(NEEDED_BYTES));
        let next = "free some space, or set the total manually with `xsan policy reservable NUMBER`";
        let text = format!("pool {pool} has {free} free, but the measurement needs {needed}");
        return Err(refused("no_space", text, next));
    }
    let seconds = 2 * MEASURE_FOR.as_secs();
    output::remark(&format!("measuring pool {pool} for {seconds} s with the temporary volume {name}"));
    let failed = |error| of_volume(name, &error);
    let mark = MarkIncomplete::new(token, BENCHMARK, None);
    // It stays connected to the end, which shows that the measurement is running.
    let mut writer = open(volume, &format!("{name}{TOKEN_SEPARATOR}{token}")).await?;
    client.mark_incomplete(name, &mark).await?;
    let write = writer.write_request(0, &[0xa5; BLOCK_BYTES as usize], 0);
    let (written, writes) = load(&mut writer, write, WRITES_MAX).await.map_err(failed)?;
    // The volume has its newest writes in memory. A snapshot is read from the devices.
    // The metadata refuses snapshots of marked volumes, so the mark is removed meanwhile.
    client.mark_complete(name, &MarkComplete { token }).await?;
    let request = CreateSnapshot { volumes: vec![name.clone()], ..CreateSnapshot::default() };
    let snapshot = client.create_snapshot(&request).await?.name;
    client.mark_incomplete(name, &mark).await?;
    let mut reader = open(volume, &format!("{name}@{snapshot}")).await?;
    let read = Request { command: command::READ, length: BLOCK_BYTES, ..Request::default() };
    let (_, reads) = load(&mut reader, read, written).await.map_err(failed)?;
    reader.disconnect().await.map_err(failed)?;
    writer.disconnect().await.map_err(failed)?;
    Ok((writes, reads))
}

/// Sends a request for one block after the other, `most` times at most. Returns the count and the IOPS.
async fn load(disk: &mut Disk, request: Request<'_>, most: u64) -> Result<(u64, u64), ClientError> {
    let env = os::OsRuntime::current();
    let (began, mut sent, mut answered) = (env.now(), 0, 0);
    loop {
        while sent - answered < MEASURED_DEPTH.into() && sent < most && env.now().since(began) < MEASURE_FOR {
            disk.send(Request { offset: block_number(sent) * BLOCK_BYTES, ..request }).await?;
            sent += 1;
        }
        if answered == sent {
            let rate = sent as f64 / env.now().since(began).as_secs_f64();
            return Ok((sent, rate as u64));
        }
        disk.wait_any().await?.1.succeeded()?;
        answered += 1;
    }
}

/// The same for reads as for writes, and in no order that is read ahead.
fn block_number(index: u64) -> u64 {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    index.wrapping_mul(index).wrapping_mul(GOLDEN) >> (u64::BITS - BLOCK_BITS)
}
