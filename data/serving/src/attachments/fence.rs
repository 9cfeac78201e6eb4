//! The processes that may never write to a volume again (RFC 0082). The record is specified in docs/format/records.md.

use raft_meta::records::{Record, Table};
use raft_meta::{MetaError, MetaState};
use serde::{Deserialize, Serialize};
use xsan_types::VolumeId;

/// Older processes are forgotten. One operation cannot fence more than [`raft_meta::ATTACHMENTS_MAX`].
const PROCESSES_MAX: usize = raft_meta::ATTACHMENTS_MAX;

/// The keys of processes, the newest last.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fenced(pub Vec<String>);

impl Record for Fenced {
    const TABLE: Table = Table::FencedClients;
}

impl Fenced {
    pub fn of(view: &MetaState, volume: VolumeId) -> Result<Self, MetaError> {
        Ok(view.record(Some(volume), "")?.unwrap_or_default())
    }

    /// A record that cannot be decoded fences every process.
    pub fn includes(view: &MetaState, volume: VolumeId, process: &str) -> bool {
        Self::of(view, volume).map_or(true, |Self(all)| all.iter().any(|fenced| fenced == process))
    }

    pub fn with(mut self, processes: &[String]) -> Self {
        self.0.retain(|known| !processes.contains(known));
        self.0.extend_from_slice(processes);
        self.0.drain(..self.0.len().saturating_sub(PROCESSES_MAX));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_its_specified_bytes() {
        assert_eq!(postcard::to_allocvec(&Fenced(vec!["b:1:2:3".into()])).expect("bytes"), b"\x01\x07b:1:2:3");
        assert_eq!(postcard::to_allocvec(&Fenced::TABLE).expect("bytes"), [15]);
    }

    #[test]
    fn the_newest_processes_are_kept_and_fit_into_a_record() {
        let key = |number: usize| format!("{number:0width$}", width = raft_meta::ATTACHMENT_TEXT_MAX);
        let fenced = (0..300).chain([100]).fold(Fenced::default(), |fenced, number| fenced.with(&[key(number)]));
        assert_eq!((fenced.0.len(), &fenced.0[0], fenced.0.last()), (PROCESSES_MAX, &key(44), Some(&key(100))));
        assert!(postcard::to_allocvec(&fenced).expect("bytes").len() <= raft_meta::records::RECORD_BYTES_MAX);
    }
}
