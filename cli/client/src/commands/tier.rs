//! `xsan tier …`, and what `xsan pool set` says about buckets.

use super::output::{self, line};
use super::{Failure, Output};
use clap::Subcommand;
use xsan_api::client::Client;
use xsan_api::text::{counted, in_words, time_of};
use xsan_api::{SetTier, TierInfo, TierScrub, command};
use xsan_types::format_bytes;

/// After so long data is cold, if nobody says otherwise.
pub(super) const COLD_AFTER_SECONDS: u32 = 30 * 24 * 3600;

#[derive(Debug, Subcommand)]
pub enum TierCommand {
    /// Show the usage, request counts and recall cost of each pool's cold tier.
    Status,
}

pub async fn run(client: &Client, command: TierCommand, output: Output) -> Result<(), Failure> {
    let TierCommand::Status = command;
    let tiers = client.list_tiers().await?;
    output::show(output, &tiers, || match tiers[..] {
        [] => output::put(
            "no pool has a cold tier; add one with `xsan pool set POOL --tier s3://BUCKET/PREFIX --cold-after 30d`",
        ),
        _ => tiers.iter().for_each(print),
    });
    Ok(())
}

fn print(tier: &TierInfo) {
    let TierInfo { pool, place, requests, .. } = tier;
    let when = match tier.cold_after_seconds {
        0 => "all data is being recalled".to_owned(),
        _ if tier.is_unshared => "too few hosts can read it, so all data is being recalled".to_owned(),
        seconds => format!("data moves there after {} without access", output::duration(seconds.into())),
    };
    line!("pool {pool}: {place}; {when}");
    let unknown = match tier.unknown.len() {
        0 => String::new(),
        count => format!(", not counting {} not checked yet", counted(count, "volume")),
    };
    line!("  stored:    {} ({} live){unknown}", format_bytes(tier.bytes), format_bytes(tier.live_bytes));
    if tier.bytes > 0 {
        let (bytes, reads) = (format_bytes(tier.recall_bytes()), tier.recall_reads);
        line!("  recall:    up to {bytes} in {reads} read requests; needs as much free space in the pool");
        tier.obstacle().inspect(|text| line!("  kept:      {text}"));
    } else if tier.cold_after_seconds == 0 && tier.unknown.is_empty() {
        line!("  the tier is no longer needed; remove it with `{}`", command!("pool set {} --no-tier", pool));
    }
    line!(
        "  requests:  {} ({}), {} ({}), {}, {} since the tier was set or the daemons started",
        counted(requests.puts, "write"),
        format_bytes(requests.put_bytes),
        counted(requests.gets, "read"),
        format_bytes(requests.get_bytes),
        counted(requests.lists, "list"),
        counted(requests.deletes, "delete")
    );
    line!("  scrub:     {}", scrub(tier));
    if !tier.lost.is_empty() {
        line!("  LOST:      objects of {}; see `xsan health` or `xsan volume trash`", tier.lost.join(", "));
    }
    for trouble in &tier.troubles {
        line!(
            "  {} has been unable to use the tier for {}: {}",
            trouble.node,
            in_words(trouble.seconds),
            trouble.reason
        );
    }
}

/// The last scrub of a tier, and the one that is running.
pub(super) fn scrub(tier: &TierInfo) -> String {
    let TierScrub { read_bytes, ended_millis, was_full, unchecked_volumes } = tier.scrub;
    let depth = if was_full { "all objects read" } else { "objects listed, and samples read" };
    let last = ended_millis.map_or_else(|| "none completed".to_owned(), |at| format!("{}, {depth}", time_of(at)));
    let unchecked = match unchecked_volumes {
        0 => String::new(),
        count => format!(", except for {} (see the leader's log)", counted(count as usize, "volume")),
    };
    let running = read_bytes.map_or_else(String::new, |bytes| format!("; running, {} read", format_bytes(bytes)));
    format!("{last}{unchecked}{running}")
}

/// Gives a pool a bucket, or takes it away. Answers what was done, in words.
pub(super) async fn set(
    client: &Client,
    pool: &str,
    place: Option<String>,
    cold_after: Option<u32>,
    no_tier: bool,
) -> Result<String, Failure> {
    let before =
        client.list_tiers().await?.into_iter().find(|tier| tier.pool == pool).map(|tier| tier.cold_after_seconds);
    let known = before.filter(|seconds| *seconds > 0).unwrap_or(COLD_AFTER_SECONDS);
    let cold_after_seconds = if no_tier { 0 } else { cold_after.unwrap_or(known) };
    let request = SetTier { place, cold_after_seconds };
    client.set_tier(pool, &request).await?;
    let tiers = client.list_tiers().await?;
    let Some(tier) = tiers.iter().find(|tier| tier.pool == pool) else {
        return Ok("cold tier removed".to_owned());
    };
    if tier.cold_after_seconds == 0 {
        warn_if_short_of_space(client, tier).await?;
        return Ok(format!(
            "recalling all data from {}; keep the bucket until `xsan tier status` reports that the tier is no longer needed",
            tier.place
        ));
    }
    output::warning!(
        "{} will hold the only copy of cold data; if the bucket is lost or expires old objects, that data is lost",
        tier.place
    );
    Ok(format!("data not accessed for {} moves to {}", output::duration(tier.cold_after_seconds.into()), tier.place))
}

/// What does not fit stays there.
async fn warn_if_short_of_space(client: &Client, tier: &TierInfo) -> Result<(), Failure> {
    let free = client.status().await?.pool(&tier.pool).ok().and_then(|pool| pool.space.free_bytes);
    if let Some(free) = free.filter(|free| *free < tier.recall_bytes()) {
        let (needed, free) = (format_bytes(tier.recall_bytes()), format_bytes(free));
        output::warning!("the recall needs up to {needed}, but only {free} is free; the rest waits for free space");
    }
    Ok(())
}
