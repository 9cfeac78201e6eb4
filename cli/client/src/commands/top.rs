//! `xsan top`: what guests ask of their volumes, and how long they wait for it.

use super::{Failure, Output, output};
use crate::output::{Column, number, or_dash, text};
use clap::{Args, ValueEnum};
use serde::Serialize;
use std::cmp::Reverse;
use std::io::IsTerminal;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::{ClusterStatus, EngineStatus, GuestInfo, VolumeInfo, latency_in_words as in_words};
use xsan_env::metrics::Distribution;
use xsan_env::os;
use xsan_types::format_bytes;

/// Between two looks, whose difference is shown.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Lines of a terminal that are no volumes: the header, what is left out, and where the cursor stands.
const OTHER_LINES: usize = 4;
/// Puts the cursor where the terminal begins, and clears what is behind it.
const CLEAR: &[u8] = b"\x1b[H\x1b[J";

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Print one table and exit. This is the default if the output is not a terminal.
    #[arg(long)]
    once: bool,
    /// Sort order, highest first.
    #[arg(long, value_enum, default_value_t = Order::Iops)]
    sort: Order,
    /// Show only the volumes of this guest.
    #[arg(long)]
    guest: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    /// Reads plus writes per second.
    Iops,
    /// Bytes read and written per second.
    Bandwidth,
    /// The higher of the read and write p99 latencies.
    Latency,
}

/// What guests asked of a volume between two looks.
#[derive(Serialize)]
struct Use<'a> {
    volume: &'a str,
    /// The guests that have it.
    guests: Vec<&'a str>,
    pool: &'a str,
    /// Who serves it, on hosts.
    node: Option<&'a str>,
    state: &'a str,
    /// Its policy held requests back.
    is_held: bool,
    /// Its requests waited, so that others get what is reserved for them.
    gives_way: bool,
    /// Of the blocks that were looked for in the block cache, those that were found; `None`: none was looked for.
    cached_percent: Option<u64>,
    reads: Requests,
    writes: Requests,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct Requests {
    per_second: u64,
    bytes_per_second: u64,
    mean_us: u64,
    p99_us: u64,
}

pub async fn run(client: &Client, args: TopArgs, output: Output) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    let is_live = output == Output::Text && !args.once && std::io::stdout().is_terminal();
    let (mut before, mut seen) = (client.status().await?.volumes, env.now());
    loop {
        env.sleep(LOOK_EVERY).await;
        let ClusterStatus { volumes: now, nodes, guests, .. } = client.status().await?;
        let looked = env.now();
        let mut found = used(&before, &now, looked.since(seen), args.sort);
        if let Some(name) = &args.guest {
            let guest = GuestInfo::find(&guests, name)?;
            found.retain(|one| guest.has_volume(one.volume));
        }
        for one in &mut found {
            one.guests =
                guests.iter().filter(|guest| guest.has_volume(one.volume)).map(|guest| guest.name.as_str()).collect();
        }
        output::show(output, &found, || match is_live {
            true => {
                output::write(CLEAR);
                let lines = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_row.into());
                print(&found, usize::saturating_sub(lines, OTHER_LINES).max(1));
            }
            false => print(&found, usize::MAX),
        });
        let silent: Vec<&str> = nodes.iter().filter(|node| !node.answers).map(|node| node.name.as_str()).collect();
        if !silent.is_empty() {
            output::warning!("no response from {}; the volumes served there are not shown", silent.join(", "));
        }
        if !is_live {
            return Ok(());
        }
        (before, seen) = (now, looked);
    }
}

/// The reads and writes of all volumes of a guest.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Load {
    pub iops: u64,
    pub bytes_per_second: u64,
}

/// Measures the load of each guest.
pub(super) async fn loads(client: &Client, guests: &[GuestInfo]) -> Result<Vec<Load>, Failure> {
    let env = os::OsRuntime::current();
    let (before, seen) = (client.status().await?.volumes, env.now());
    env.sleep(LOOK_EVERY).await;
    let now = client.status().await?.volumes;
    let found = used(&before, &now, env.now().since(seen), Order::Iops);
    let load = |guest: &GuestInfo| {
        let all = || found.iter().filter(|one| guest.has_volume(one.volume)).flat_map(|one| [&one.reads, &one.writes]);
        Load { iops: all().map(|it| it.per_second).sum(), bytes_per_second: all().map(|it| it.bytes_per_second).sum() }
    };
    Ok(guests.iter().map(load).collect())
}

/// Volumes that guests use, or would if they had not to wait.
fn used<'a>(before: &[VolumeInfo], now: &'a [VolumeInfo], time: Duration, order: Order) -> Vec<Use<'a>> {
    let mut found: Vec<Use<'_>> = now.iter().filter_map(|volume| use_of(before, volume, time)).collect();
    found.sort_by_key(|one| {
        let (reads, writes) = (&one.reads, &one.writes);
        Reverse(match order {
            Order::Iops => reads.per_second.saturating_add(writes.per_second),
            Order::Bandwidth => reads.bytes_per_second.saturating_add(writes.bytes_per_second),
            Order::Latency => reads.p99_us.max(writes.p99_us),
        })
    });
    found
}

fn use_of<'a>(before: &[VolumeInfo], volume: &'a VolumeInfo, time: Duration) -> Option<Use<'a>> {
    let (engine, latency) = (volume.engine.as_ref()?, volume.latency_us.as_ref()?);
    let earlier = before.iter().find(|earlier| earlier.id == volume.id && earlier.generation == volume.generation);
    // Who serves it since then has counted from nothing.
    let (old_engine, old_latency) = match earlier {
        Some(earlier) => (Some(earlier.engine.as_ref()?), earlier.latency_us.clone()?),
        None => (None, Default::default()),
    };
    let requests = |times: Distribution, bytes: u64| Requests {
        per_second: rate(times.count(), time),
        bytes_per_second: rate(bytes, time),
        mean_us: times.mean(),
        p99_us: times.percentile(99),
    };
    let (reads, writes) = (latency.reads.since(&old_latency.reads), latency.writes.since(&old_latency.writes));
    let since = |count: fn(&EngineStatus) -> u64| count(engine).saturating_sub(old_engine.map_or(0, count));
    let (hits, misses) = (since(|engine| engine.cache_hits), since(|engine| engine.cache_misses));
    let (is_held, gives_way) = (latency.held > old_latency.held, latency.gave_way > old_latency.gave_way);
    let waits = is_held || gives_way || volume.state == "waiting" && volume.clients > 0;
    (waits || reads.count() > 0 || writes.count() > 0).then(|| Use {
        volume: &volume.name,
        guests: Vec::new(),
        pool: &volume.pool,
        node: volume.node.as_deref(),
        state: &volume.state,
        is_held,
        gives_way,
        cached_percent: hits.saturating_mul(100).checked_div(hits.saturating_add(misses)),
        reads: requests(reads, since(|engine| engine.read_bytes)),
        writes: requests(writes, since(|engine| engine.write_bytes)),
    })
}

fn rate(count: u64, time: Duration) -> u64 {
    (count as f64 / time.as_secs_f64().max(0.001)).round() as u64
}

fn print(found: &[Use<'_>], most: usize) {
    if found.is_empty() {
        return output::put("no volume has I/O");
    }
    let columns: [Column<Use<'_>>; _] = [
        text("volume", |it| it.volume.into()),
        number("read IOPS", |it| it.reads.per_second.to_string()),
        number("read/s", |it| format_bytes(it.reads.bytes_per_second)),
        number("mean", |it| in_words(it.reads.mean_us)),
        number("p99", |it| in_words(it.reads.p99_us)),
        number("write IOPS", |it| it.writes.per_second.to_string()),
        number("written/s", |it| format_bytes(it.writes.bytes_per_second)),
        number("mean", |it| in_words(it.writes.mean_us)),
        number("p99", |it| in_words(it.writes.p99_us)),
        number("cache hits", |it| or_dash(it.cached_percent.map(|percent| format!("{percent} %")))),
        text("state", |it| match (it.gives_way, it.is_held) {
            (true, _) => "throttled".into(),
            (false, true) => "at limit".into(),
            (false, false) => it.state.into(),
        }),
        text("served by", |it| or_dash(it.node)),
        text("guest", |it| it.guests.join(", ")),
    ];
    output::rows(&found[..most.min(found.len())], &columns);
    if found.len() > most {
        output::put(&format!("and {} more", found.len() - most));
    }
}
