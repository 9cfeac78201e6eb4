//! Finds out whether hosts reach the same storage at a location: one writes an object, and the others look for it.

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use xsan_objects::{Objects, StoreError};
use xsan_types::NodeId;

/// What a host does with the probe of this number.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Probe {
    /// Writes it.
    Write(u64),
    /// Looks for it.
    Read(u64),
    /// Deletes it.
    Delete(u64),
}

impl Probe {
    /// Performs the step on this host. Returns false if a read has not found the probe.
    ///
    /// # Errors
    /// The store's.
    pub async fn perform(self, objects: &dyn Objects, prefix: &str) -> Result<bool, StoreError> {
        let name = |number: u64| format!("{prefix}{number:016x}");
        match self {
            Self::Write(number) => objects.put(name(number), vec![1]).await.map(|()| true),
            Self::Read(number) => Ok(objects.get(name(number), None, 1).await?.is_some()),
            Self::Delete(number) => objects.delete(vec![name(number)]).await.map(|()| true),
        }
    }
}

/// Has `first` write a probe with a random `number`, and returns the result of the read of each of `others`.
///
/// # Errors
/// `first` cannot write or delete it.
pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
    number: u64,
    first: NodeId,
    others: &[NodeId],
    perform: impl Fn(NodeId, Probe) -> F,
) -> Result<Vec<Result<T, E>>, E> {
    perform(first, Probe::Write(number)).await?;
    let reads = join_all(others.iter().map(|node| perform(*node, Probe::Read(number)))).await;
    perform(first, Probe::Delete(number)).await?;
    Ok(reads)
}
