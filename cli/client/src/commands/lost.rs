//! `xsan volume lost`.

use super::image::Progress;
use super::output::{self, line};
use super::{Failure, Output};
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::{Client, ClientError};
use xsan_api::{LostData, LostRange, Unreadable, UnreadableQuery, command};
use xsan_env::os::OsRuntime;
use xsan_types::format_bytes;

/// Requests are retried, so that the restart of a host does not end hours of reading.
const TRIES: u32 = 4;
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// What is known after all of a volume was read.
#[derive(Serialize)]
struct Read {
    #[serde(flatten)]
    known: LostData,
    unreadable: Vec<LostRange>,
}

/// Prints what is known without reading the volume.
pub(super) async fn show(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let known = client.lost_data(name).await?;
    output::show(output, &known, || print_known(name, &known));
    Ok(())
}

/// Makes the owner of a volume read all of it.
pub(super) async fn read(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let progress = Progress::new(0);
    let unreadable = progress.during(find_unreadable(client, name, &progress)).await?;
    let read = Read { known: client.lost_data(name).await?, unreadable };
    output::show(output, &read, || print_read(name, &read));
    Ok(())
}

async fn find_unreadable(client: &Client, name: &str, progress: &Progress) -> Result<Vec<LostRange>, Failure> {
    let mut found = Unreadable::default();
    loop {
        found.append(get_with_retries(client, name, found.end).await?);
        progress.set(found.end, found.size);
        if found.end >= found.size {
            return Ok(found.ranges);
        }
    }
}

async fn get_with_retries(client: &Client, name: &str, from: u64) -> Result<Unreadable, ClientError> {
    let mut tries = 1;
    loop {
        match client.unreadable(name).query(&UnreadableQuery { from }).await {
            Err(ClientError::Refused(error)) if error.kind == "unavailable" && tries < TRIES => tries += 1,
            answer => return answer,
        }
        OsRuntime::current().sleep(AGAIN_AFTER).await;
    }
}

fn print_known(name: &str, known: &LostData) {
    let LostData { ranges, unsure_segments, doubts, is_index_lost, .. } = known;
    for doubt in doubts {
        line!("{doubt}");
    }
    if *unsure_segments > 0 {
        line!(
            "volume {name} has {} with missing shards; whether that data is lost is unknown until its disks have been checked; `xsan health` shows what the check waits for",
            xsan_api::text::counted(*unsure_segments, "segment")
        );
    }
    if *is_index_lost && !ranges.is_empty() {
        print_ranges(ranges);
        line!("reads of these ranges may fail");
        print_salvage_advice(name, known);
    } else if !ranges.is_empty() {
        print_ranges(ranges);
        line!(
            "reads of these ranges may fail; the rest of volume {name} is available, and reads that succeed return \
             correct data; overwriting all the ranges clears the loss\n{PAUSED_GUEST}"
        );
    } else if *unsure_segments == 0 && doubts.is_empty() {
        return line!("volume {name} has no lost data");
    } else {
        line!("volume {name} has no known data loss");
    }
    line!("to list exactly the unreadable ranges, run `{}`", command!("volume lost {} --read", name));
}

const PAUSED_GUEST: &str = "a libvirt guest that reads them pauses again after each resume; to give it an I/O error instead, \
                            add rerror_policy='report' to the disk's <driver> and restart the guest";

fn print_salvage_advice(name: &str, known: &LostData) {
    let state = match known.cannot_open {
        true => format!("some data of volume {name} may still be on the disks"),
        false => format!("the index of volume {name} is damaged, but the data may be intact"),
    };
    line!(
        "{state}: `{}` copies what can be read into a new volume",
        command!("volume salvage {} {}-salvaged", name, name)
    );
}

fn print_read(name: &str, read: &Read) {
    // These are the causes that `xsan health` gives.
    for doubt in &read.known.doubts {
        line!("{doubt}");
    }
    if read.unreadable.is_empty() {
        line!("all of volume {name} is readable");
    } else {
        print_ranges(&read.unreadable);
        let lost = format_bytes(read.unreadable.iter().map(|range| range.bytes).sum());
        if read.known.is_index_lost {
            line!("{lost} of volume {name} cannot be read");
            print_salvage_advice(name, &read.known);
        } else {
            line!("{lost} of volume {name} cannot be read; restore these ranges from a backup; the rest is readable");
            line!("{PAUSED_GUEST}");
        }
    }
    let is_unreadable = |known: &LostRange| {
        let before = &read.unreadable[..read.unreadable.partition_point(|range| range.offset <= known.offset)];
        before
            .last()
            .is_some_and(|range| known.bytes <= range.bytes.saturating_sub(known.offset.saturating_sub(range.offset)))
    };
    if !read.known.ranges.iter().all(is_unreadable) {
        line!(
            "some readable ranges have no redundancy until they are overwritten; `{}` lists them",
            command!("volume lost {}", name)
        );
    }
}

pub(super) fn print_ranges(ranges: &[LostRange]) {
    let row = |range: &LostRange| vec![range.offset.to_string(), range.bytes.to_string(), format_bytes(range.bytes)];
    output::table(&["offset", "bytes", "size"], &[0, 1, 2], ranges.iter().map(row).collect());
}
