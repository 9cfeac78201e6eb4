//! The shard index. The engine has no way to open a database without changing it, so a copy is opened.

use super::output::line;
use super::{Failure, unreadable};
use serde::Serialize;
use std::io;
use std::path::Path;
use xsan_env::Env;
use xsan_node::format::{Extent, ShardEntry};
use xsan_node::{FjallIndex, ShardIndex};
use xsan_types::{ShardId, VolumeId};

/// Entries read at once.
const PAGE: usize = 1024;

#[derive(Serialize)]
pub(super) struct IndexReport {
    /// A whole one shows every shard of its device; another one is filled again when its node opens it.
    whole: bool,
    shards: Vec<IndexedShard>,
    /// Why the list ends before its end.
    fault: Option<String>,
}

#[derive(Serialize)]
pub(super) struct IndexedShard {
    shard: ShardId,
    bytes: u64,
    allocation: u64,
    extents: Vec<Extent>,
}

fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir(to)?;
    let mut entries = std::fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()?;
    // Journals last: a daemon that runs notes in another file how far they have come.
    entries.sort_by_key(|entry| entry.path().extension().is_some_and(|extension| extension == "jnl"));
    for entry in entries {
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_all(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

pub(super) async fn index_report(env: &Env, dir: &Path, volume: Option<VolumeId>) -> Result<IndexReport, Failure> {
    if !dir.join("keyspaces").is_dir() {
        let next = "with `xsan dev`, the index of node n1 is DIR/n1/index".to_owned();
        return Err(Failure::usage(format!("{} is not a shard index", dir.display()), &next));
    }
    let temporary = tempfile::tempdir().map_err(Failure::io("cannot create a temporary directory"))?;
    let copy = temporary.path().join("index");
    copy_all(dir, &copy).map_err(|error| unreadable(dir, &error))?;
    let index = FjallIndex::open(env, copy).await.map_err(|error| {
        let next = "the node rebuilds a damaged index from the device when it restarts".to_owned();
        Failure::usage(format!("{}: {error}", dir.display()), &next)
    })?;
    let mut report = IndexReport { whole: !index.is_new(), shards: Vec::new(), fault: None };
    let mut after = None;
    loop {
        let page = match volume {
            Some(volume) => index.volume_page(volume, after, PAGE),
            None => index.page(after, PAGE),
        };
        let page = page.inspect_err(|error| report.fault = Some(error.to_string())).unwrap_or_default();
        let Some((last, _)) = page.last() else { return Ok(report) };
        after = Some(*last);
        for (shard, ShardEntry { bytes, allocation, extents, .. }) in page {
            report.shards.push(IndexedShard { shard, bytes, allocation, extents });
        }
    }
}

impl IndexReport {
    pub(super) fn print(&self) {
        for IndexedShard { shard, bytes, allocation, extents } in &self.shards {
            let at = extents.first().map_or(0, |extent| extent.offset);
            line!("{shard} @{at}, {bytes} bytes in {} extents, allocation {allocation}", extents.len());
        }
        let state = if self.whole { "is complete" } else { "has not been built yet" };
        line!("{} shards; the index {state}", self.shards.len());
        if let Some(fault) = &self.fault {
            line!("DAMAGE, the list ends here: {fault}");
        }
    }
}
