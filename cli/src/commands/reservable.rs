//! `xsan policy reservable`: how many reads and writes a second may be reserved (RFC 0022).

use super::arguments::{count, name};
use super::image::{Disk, of_volume, open, too_little_room, unless_interrupted};
use super::{Failure, Output, output, policy, refused, volume};
use clap::Args;
use hyper::Method;
use std::time::Duration;
use xsan_env::os;
use xsan_gateway::client::{ClientError, Request};
use xsan_gateway::nbd::proto::command;
use xsan_host::admin::api::{CreateVolume, Done, VolumeInfo};
use xsan_host::admin::client::Client;
use xsan_host::admin::policies::{CreatePolicy, PolicyTerms, Reservable, SetReservable};
use xsan_host::admin::snapshots::{CreateSnapshot, CreatedSnapshot};
use xsan_host::admin::trash::DeleteVolume;
use xsan_host::serving::shares::MEASURED_DEPTH;
use xsan_types::{BLOCK_BYTES, format_bytes};

/// Writes are measured for so long, and then reads.
const MEASURE_FOR: Duration = Duration::from_secs(3);
const REMOVED_WITHIN: Duration = Duration::from_secs(20);
const WRITES_MAX: u64 = 1 << 16;
/// Twice what is written, so that guests have some left.
const ROOM_BYTES: u64 = 2 * WRITES_MAX * BLOCK_BYTES;
/// The volume that is measured has 2 to this power of blocks: 16 GiB.
const BLOCK_BITS: u32 = 22;
/// One in so many of the measured requests may be reserved. Others are larger, and hosts fail.
const RESERVABLE_PART: u64 = 2;

#[derive(Debug, Args)]
pub(super) struct ReservableArgs {
    /// Total reservable IOPS for all volumes, for example 50k.
    #[arg(value_name = "NUMBER", value_parser = count::<u64>)]
    iops: Option<u64>,
    /// Benchmark a temporary volume on this host, and make half of its IOPS reservable. This takes about six seconds
    /// and slows guest I/O.
    #[arg(long, conflicts_with = "iops")]
    measure: bool,
    /// Pool to measure; choose the slowest one. Default: as for `xsan volume create`.
    #[arg(long, value_name = "NAME", value_parser = name, requires = "measure", conflicts_with = "iops")]
    pool: Option<String>,
}

pub(super) async fn run(client: &Client, args: ReservableArgs, output: Output) -> Result<(), Failure> {
    let iops = if args.measure { Some(measure(client, args.pool).await? / RESERVABLE_PART) } else { args.iops };
    if let Some(iops) = iops {
        let _: Done = client.call(Method::POST, "/v1/reservable", &SetReservable { iops }).await?;
    }
    let now = fetch(client).await?;
    let told = match now {
        Reservable { iops: 0, reserved_iops: 0 } => {
            "no IOPS are reservable yet; run `xsan policy reservable --measure`".to_owned()
        }
        Reservable { iops, reserved_iops } => {
            format!("{iops} IOPS are reservable, {reserved_iops} are reserved")
        }
    };
    output::done(output, &now, &told);
    warn_if_overbooked(client).await;
    Ok(())
}

pub(super) async fn fetch(client: &Client) -> Result<Reservable, Failure> {
    Ok(client.call(Method::GET, "/v1/reservable", &Done {}).await?)
}

/// After something that is never refused for it.
pub(super) async fn warn_if_overbooked(client: &Client) {
    if let Ok(Reservable { iops, reserved_iops }) = fetch(client).await
        && reserved_iops > iops
    {
        let text = format!("{reserved_iops} IOPS are reserved, but only {iops} are reservable");
        output::remark(&format!("warning: {text}; lower the reservations (see `xsan policy list`)"));
    }
}

/// Reads or writes a second, whichever are fewer, of a volume that is made for it.
async fn measure(client: &Client, pool: Option<String>) -> Result<u64, Failure> {
    let env = os::OsRuntime::current();
    let name = format!("measured-{:08x}", env.random() >> 32);
    let measured = unless_interrupted(async { measure_on(client, &create(client, &name, pool).await?).await }).await;
    if env.timeout(REMOVED_WITHIN, remove(client, &name)).await.is_none_or(|removed| removed.is_err()) {
        output::remark(&format!(
            "warning: could not remove the temporary volume and policy {name}; delete them if they still exist"
        ));
    }
    let (writes, reads) = measured?;
    output::remark(&format!("measured {writes} write IOPS and {reads} read IOPS (4 KiB)"));
    Ok(writes.min(reads))
}

/// A volume, and a policy of the same name that says nothing: that of its pool may limit or reserve.
async fn create(client: &Client, name: &str, pool: Option<String>) -> Result<VolumeInfo, Failure> {
    let policy = CreatePolicy { name: name.to_owned(), terms: PolicyTerms::default() };
    let _: Done = client.call(Method::POST, "/v1/policies", &policy).await?;
    let request = CreateVolume {
        name: name.to_owned(),
        size: BLOCK_BYTES << BLOCK_BITS,
        pool,
        ack: None,
        address: None,
        shared: false,
        quota_bytes: None,
        policy: Some(policy.name),
    };
    let _: Done = client.call(Method::POST, "/v1/volumes", &request).await?;
    volume::find(client, name).await
}

/// As much of both as is there.
async fn remove(client: &Client, name: &str) -> Result<(), Failure> {
    let Some(policy) = policy::fetch(client).await?.into_iter().find(|policy| policy.name == name) else {
        return Ok(());
    };
    if !policy.volumes.is_empty() {
        let request = DeleteVolume { force: true, with_snapshots: true, now: true };
        let _: Done = client.call(Method::DELETE, &format!("/v1/volumes/{name}"), &request).await?;
    }
    let _: Done = client.call(Method::DELETE, &format!("/v1/policies/{name}"), &Done {}).await?;
    Ok(())
}

/// Writes and reads a second.
async fn measure_on(client: &Client, volume: &VolumeInfo) -> Result<(u64, u64), Failure> {
    let (name, pool) = (&volume.name, &volume.pool);
    if let Some(free) = too_little_room(client, volume, ROOM_BYTES).await {
        let text = format!(
            "pool {pool} has {} free, but the measurement needs {}",
            format_bytes(free),
            format_bytes(ROOM_BYTES)
        );
        return Err(refused(
            "no_space",
            text,
            "free some space, or set the total manually with `xsan policy reservable NUMBER`",
        ));
    }
    output::remark(&format!(
        "measuring pool {pool} for {} s with the temporary volume {name}",
        2 * MEASURE_FOR.as_secs()
    ));
    let failed = |error| of_volume(name, &error);
    let disk = open(volume, name).await?;
    let write = disk.write_request(0, &[0xa5; BLOCK_BYTES as usize], 0);
    let (written, writes) = load(disk, write, WRITES_MAX).await.map_err(failed)?;
    // The volume has its newest writes in memory. A snapshot is read from the devices.
    let request = CreateSnapshot { volumes: vec![name.clone()], name: None, lock_seconds: 0 };
    let snapshot: CreatedSnapshot = client.call(Method::POST, "/v1/snapshots", &request).await?;
    let disk = open(volume, &format!("{name}@{}", snapshot.name)).await?;
    let read = Request { command: command::READ, length: BLOCK_BYTES, ..Request::default() };
    let (_, reads) = load(disk, read, written).await.map_err(failed)?;
    Ok((writes, reads))
}

/// Sends a request for one block after the other, `most` times at most. Answers how often, and how often a second.
async fn load(mut disk: Disk, request: Request<'_>, most: u64) -> Result<(u64, u64), ClientError> {
    let env = os::OsRuntime::current();
    let (began, mut sent, mut answered) = (env.now(), 0, 0);
    loop {
        while sent - answered < MEASURED_DEPTH.into() && sent < most && env.now().since(began) < MEASURE_FOR {
            disk.send(Request { offset: block_number(sent) * BLOCK_BYTES, ..request }).await?;
            sent += 1;
        }
        if answered == sent {
            let rate = sent as f64 / env.now().since(began).as_secs_f64();
            return disk.disconnect().await.map(|()| (sent, rate as u64));
        }
        disk.wait_any().await?.1.succeeded()?;
        answered += 1;
    }
}

/// The same for reads as for writes, and in no order that is read ahead.
fn block_number(turn: u64) -> u64 {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    turn.wrapping_mul(turn).wrapping_mul(GOLDEN) >> (u64::BITS - BLOCK_BITS)
}
