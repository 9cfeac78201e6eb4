//! `xsan bench --power-cut`: shows whether disks keep what they have flushed (docs/operate/benchmark.md#testing-disks-with-a-power-cut).

use super::failure::Failure;
use super::output::{self, Output};
use clap::Args;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_env::os::OsRuntime;
use xsan_env::os_disk::Backend;
use xsan_env::{BufPool, Disk};
use xsan_storage::Storage;
use xsan_storage::disks::blank::{refuse_repeated, refuse_used};
use xsan_types::{BLOCK_BYTES, Random};

/// The first and the last MiB stay as they are, so the disk remains blank.
const MARGIN_BYTES: u64 = 1 << 20;
/// The blocks in use are a power of two within these bounds.
const BLOCKS: (u64, u64) = (1 << 12, 1 << 18);
const WRITES_PER_FLUSH: u64 = 32;
const BLOCKS_PER_READ: u64 = 256;
const RECORD_BYTES_MAX: u64 = 1 << 30;
const OTHER_MODES: [&str; 8] = ["workloads", "pool", "policy", "time", "volumes", "size", "queue_depth", "clean"];

#[derive(Debug, Args)]
#[group(multiple = false, conflicts_with_all = OTHER_MODES)]
pub struct PowerCutArgs {
    /// Instead, write numbered blocks to these blank disks until the power is cut, and print a record of each flush. Store
    /// that on another machine. It needs no cluster.
    #[arg(long, value_name = "DISK", num_args = 1..)]
    power_cut: Vec<PathBuf>,
    /// Instead, check the disks against such a record; `/dev/stdin` works too. Exits with 3 if a flushed block is missing.
    #[arg(long, value_name = "FILE")]
    verify_power_cut: Option<PathBuf>,
}

/// The first line of a record. Each other one has the index of a disk, and how many of its writes are flushed.
#[derive(Serialize, Deserialize)]
struct Header {
    boot: String,
    disks: Vec<Area>,
}

#[derive(Serialize, Deserialize)]
struct Area {
    path: PathBuf,
    /// Random, so that no other disk or run has the same content.
    seed: u64,
    blocks: u64,
}

impl Area {
    /// Consecutive writes lie far apart, and return to a block only after all others.
    fn block_of(&self, write: u64) -> u64 {
        write.wrapping_mul(0x9e37_79b1) % self.blocks
    }

    fn content(&self, write: u64) -> Vec<u8> {
        [write.to_le_bytes().to_vec(), Random::hashed(self.seed ^ write).bytes(BLOCK_BYTES as usize - 8)].concat()
    }

    fn judge(&self, found: &[Option<u64>], flushed: u64) -> Finding {
        // The record may lack its last lines, and a write in progress can destroy what it replaces.
        let begun = found
            .iter()
            .flatten()
            .map(|write| write.saturating_add(1))
            .fold(flushed, u64::max)
            .saturating_add(WRITES_PER_FLUSH);
        let checked = begun.saturating_sub(self.blocks).min(flushed)..flushed;
        let lost = checked.clone().filter(|write| found[self.block_of(*write) as usize] != Some(*write)).count() as u64;
        let result = match (checked.is_empty(), found.iter().any(Option::is_some), lost) {
            (true, ..) => Verdict::Unchecked,
            (_, false, _) => Verdict::Unrecognized,
            (.., 0) => Verdict::Intact,
            _ => Verdict::Lost,
        };
        Finding { path: self.path.clone(), result, checked_blocks: checked.end - checked.start, lost_blocks: lost }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Intact,
    Lost,
    Unrecognized,
    Unchecked,
    Unreadable,
}

#[derive(Serialize)]
struct Finding {
    path: PathBuf,
    result: Verdict,
    checked_blocks: u64,
    lost_blocks: u64,
}

#[derive(Serialize)]
struct Report {
    has_rebooted: bool,
    disks: Vec<Finding>,
}

impl Finding {
    fn in_text(&self) -> String {
        let Self { path, result, checked_blocks, lost_blocks } = self;
        let text = match result {
            Verdict::Intact => &format!("has all of its last {checked_blocks} flushed blocks"),
            Verdict::Lost => &format!(
                "has LOST {lost_blocks} flushed blocks: it or its controller ignores flushes; turn off their write caches and \
                 repeat the test, or do not use it"
            ),
            Verdict::Unrecognized => {
                "has no block of this test: it has lost all, or the path now names another disk; use /dev/disk/by-id, or correct \
                 the path in the record's first line"
            }
            Verdict::Unreadable => "cannot be read; if its path has changed, correct that in the record's first line",
            Verdict::Unchecked => "was not checked, because the record lacks its last flushes; repeat the test",
        };
        format!("{} {text}", path.display())
    }
}

impl PowerCutArgs {
    pub fn is_given(&self) -> bool {
        !self.power_cut.is_empty() || self.verify_power_cut.is_some()
    }

    pub async fn run(self, output: Output) -> Result<(), Failure> {
        let env = OsRuntime::current();
        let (storage, boot) =
            (Storage::start(&env, Backend::Auto, &BufPool::new(0, 4 << 20))?, format!("{:x}", env.boot_id()));
        match self.verify_power_cut {
            Some(record) => verify(&storage, &record, &boot, output).await,
            None => write(&storage, self.power_cut, boot).await,
        }
    }
}

fn print(line: &impl Serialize) -> Result<(), Failure> {
    let line = serde_json::to_string(line).map_err(std::io::Error::other);
    line.and_then(|line| writeln!(std::io::stdout(), "{line}")).map_err(Failure::io("cannot write the record"))
}

async fn write(storage: &Storage, paths: Vec<PathBuf>, boot: String) -> Result<(), Failure> {
    let (mut header, mut disks) = (Header { boot, disks: Vec::new() }, Vec::new());
    for path in paths {
        refuse_repeated(&path, header.disks.iter().map(|area| &area.path))?;
        let disk = storage.open_disk(&path, None).await?;
        refuse_used(storage.buffers(), &disk, &path).await?;
        let blocks = disk.geometry().bytes.saturating_sub(2 * MARGIN_BYTES) / BLOCK_BYTES;
        if blocks < BLOCKS.0 {
            return Err(Failure::usage(format!("{} is smaller than 18 MiB", path.display()), ""));
        }
        let path = std::path::absolute(&path).map_err(Failure::io("cannot find the working directory"))?;
        header.disks.push(Area {
            path,
            seed: OsRuntime::current().random(),
            blocks: 1 << blocks.min(BLOCKS.1).ilog2(),
        });
        disks.push(disk);
    }
    print(&header)?;
    output::remark(
        "writing; cut this host's power in a minute, and then run `xsan bench --verify-power-cut RECORD` on it",
    );
    let keep_writing = async |(index, (area, disk)): (usize, (&Area, &Arc<dyn Disk>))| {
        for first in (0..).step_by(WRITES_PER_FLUSH as usize) {
            let write = |number| {
                disk.write(
                    MARGIN_BYTES + area.block_of(number) * BLOCK_BYTES,
                    storage.buffers().copy_of(&area.content(number)),
                )
            };
            let flushed = async {
                try_join_all((first..first + WRITES_PER_FLUSH).map(write)).await?;
                disk.flush().await
            };
            flushed.await.map_err(Failure::io(format!("cannot write {}", area.path.display())))?;
            print(&(index, first + WRITES_PER_FLUSH))?;
        }
        Ok::<_, Failure>(())
    };
    try_join_all(header.disks.iter().zip(&disks).enumerate().map(keep_writing)).await.map(drop)
}

/// The header, and how many writes of each disk were flushed. The cut may have torn the last line, and `ssh -t` adds others.
fn parse(record: &str) -> Option<(Header, Vec<u64>)> {
    let header: Header = serde_json::from_str(record[record.rfind("{\"boot\":")?..].lines().next()?).ok()?;
    let mut flushed = vec![0; header.disks.len()];
    for line in record.lines().rev().take_while(|line| !line.starts_with('{')) {
        if let Ok((index, count)) = serde_json::from_str::<(usize, u64)>(line) {
            let newest = flushed.get_mut(index)?;
            *newest = count.max(*newest);
        }
    }
    let is_valid = |area: &Area| area.blocks.is_power_of_two() && area.blocks <= BLOCKS.1;
    (!flushed.is_empty() && header.disks.iter().all(is_valid)).then_some((header, flushed))
}

/// The write that each block has, if it is one of this run.
async fn read(storage: &Storage, area: &Area) -> Result<Vec<Option<u64>>, ApiError> {
    let (disk, mut found) = (storage.open_disk(&area.path, None).await?, Vec::new());
    for first in (0..area.blocks).step_by(BLOCKS_PER_READ as usize) {
        let buffer = storage.buffers().get((BLOCKS_PER_READ * BLOCK_BYTES) as usize);
        let bytes =
            disk.read(MARGIN_BYTES + first * BLOCK_BYTES, buffer).await.map_err(ClusterError::io("cannot read it"))?;
        let write_in =
            |block: &[u8]| Some(u64::from_le_bytes(*block.first_chunk()?)).filter(|it| area.content(*it) == block);
        found.extend(bytes.chunks(BLOCK_BYTES as usize).map(write_in));
    }
    Ok(found)
}

async fn verify(storage: &Storage, record: &Path, boot: &str, output: Output) -> Result<(), Failure> {
    let text = xsan_env::input::read_text(record, RECORD_BYTES_MAX);
    let text = text.map_err(Failure::io(format!("cannot read {}", record.display())))?;
    let wrong = || Failure::usage(format!("{} is not the output of `xsan bench --power-cut`", record.display()), "");
    let (header, flushed) = parse(&text).ok_or_else(wrong)?;
    let mut report = Report { has_rebooted: header.boot != boot, disks: Vec::new() };
    for (area, flushed) in header.disks.iter().zip(flushed) {
        let found = read(storage, area)
            .await
            .inspect_err(|error| output::remark(&format!("{}: {}", area.path.display(), error.message)));
        let unreadable =
            |_| Finding { path: area.path.clone(), result: Verdict::Unreadable, checked_blocks: 0, lost_blocks: 0 };
        report.disks.push(found.map_or_else(unreadable, |found| area.judge(&found, flushed)));
    }
    output::show(output, &report, || report.disks.iter().for_each(|disk| output::put(&disk.in_text())));
    if !report.has_rebooted {
        output::warning!("this host has not rebooted since the test, so the disks may not have lost their power");
    }
    report.disks.iter().all(|disk| disk.result == Verdict::Intact).ok_or(Failure::Unhealthy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flushed_block_that_no_later_write_explains_counts_as_lost() {
        let area = Area { path: "d".into(), seed: 1, blocks: 256 };
        let mut found = vec![None; 256];
        let judge = |found: &[Option<u64>], flushed| area.judge(found, flushed).result;
        assert_eq!(judge(&found, 32), Verdict::Unrecognized);
        (0..1024).for_each(|write| found[area.block_of(write) as usize] = Some(write));
        // A write in progress was torn.
        found[area.block_of(1030) as usize] = None;
        let verdicts = [1024, 960, 1056, 64, 0].map(|flushed| judge(&found, flushed));
        assert_eq!(verdicts, [Verdict::Intact, Verdict::Intact, Verdict::Lost, Verdict::Unchecked, Verdict::Unchecked]);
    }
}
