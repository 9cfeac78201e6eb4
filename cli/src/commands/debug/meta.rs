//! Log and snapshot of the metadata.

use super::output::line;
use super::{Failure, Output, output, unreadable};
use raft_meta::raft::format::{RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE};
use raft_meta::raft::inspect::{inspect_group_log, inspect_group_snapshot};
use serde::Serialize;
use std::io;
use std::path::Path;

/// Far above any real log or snapshot; the path could name a device.
const FILE_BYTES_MAX: u64 = 1 << 30;

/// What a directory of metadata holds. Whatever is there is shown: a file that is missing may be why somebody looks.
#[derive(Serialize)]
struct MetaReport<L, S> {
    log: Option<L>,
    snapshot: Option<S>,
}

pub(super) fn meta(dir: &Path, output: Output) -> Result<(), Failure> {
    let log = read(dir, RAFT_LOG_FILE, inspect_group_log)?;
    let report = MetaReport { log, snapshot: read(dir, RAFT_SNAPSHOT_FILE, inspect_group_snapshot)? };
    if report.log.is_none() && report.snapshot.is_none() {
        return Err(unreadable(&dir.join(RAFT_LOG_FILE), &io::ErrorKind::NotFound.into()));
    }
    output::show(output, &report, || {
        report.snapshot.iter().for_each(|snapshot| line!("{snapshot}"));
        report.log.iter().for_each(|log| line!("{log}"));
    });
    Ok(())
}

fn read<T>(dir: &Path, name: &str, inspect: fn(&[u8]) -> T) -> Result<Option<T>, Failure> {
    let path = dir.join(name);
    match xsan_env::input::read(&path, FILE_BYTES_MAX) {
        Ok(bytes) => Ok(Some(inspect(&bytes))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unreadable(&path, &error)),
    }
}
