//! The two ends of a backup, which the caller implements.

use crate::plan::Change;
use std::io;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_types::{BlockRange, Lba};

/// What is backed up: a snapshot, of which nothing changes any more.
pub trait Source: Send + Sync + 'static {
    /// Size of the volume, a multiple of 4096.
    fn bytes(&self) -> u64;

    /// The next changes, from block `from` on: some thousands at most, in order, none over another; empty when there are no more.
    ///
    /// Without a base: what has data. With one: what differs from it, or may differ. Must be the same whenever it is asked.
    fn changes(&self, from: Lba) -> BoxFuture<'_, io::Result<Vec<Change>>>;

    /// Reads whole blocks: at most 32, and up to 32 such reads at a time.
    fn read(&self, range: BlockRange) -> BoxFuture<'_, io::Result<Vec<u8>>>;

    /// The settings and marks of the volume, as a text that the backup keeps.
    fn traits(&self) -> &str {
        ""
    }
}

/// What is restored to: a volume that is large enough and reads as zeroes.
pub trait Target: Send + Sync + 'static {
    /// Writes whole blocks, at most 32. They come in any order, up to 32 at a time, each once.
    fn write(&self, first: Lba, blocks: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;
}

/// How far an operation is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that are done.
    pub done: u64,
    /// Of so many.
    pub total: u64,
}

/// Told of progress, from any task; must be quick.
pub type OnProgress = Arc<dyn Fn(Progress) + Send + Sync>;
