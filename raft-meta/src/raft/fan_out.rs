//! Reduces what a leader sends. Every host has a replica, so this traffic grows with the cluster (docs/design/metadata.md#voters).

use crate::raft::entry::{ENTRY_HEADER_BYTES, ReplicaId};
use crate::raft::message::ENTRIES_BYTES_MAX;
use raft::eraftpb::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};

/// The learners that have been sent a heartbeat since the last tick.
#[derive(Default)]
pub(super) struct FanOut(BTreeSet<u64>);

impl FanOut {
    pub(super) fn tick(&mut self) {
        self.0.clear();
    }

    /// Drops surplus heartbeats, and merges consecutive appends to the same replica. The order for each replica is kept.
    pub(super) fn reduce(&mut self, messages: Vec<Message>, learners: &[ReplicaId]) -> Vec<Message> {
        let mut kept: Vec<Message> = Vec::new();
        // The position of each replica's last message, and the size of its entries.
        let mut last: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
        for mut message in messages {
            // Every read causes a round of heartbeats, but only voters can confirm it.
            let is_heartbeat = message.get_msg_type() == MessageType::MsgHeartbeat;
            if is_heartbeat && learners.contains(&ReplicaId(message.to)) && !self.0.insert(message.to) {
                continue;
            }
            let bytes: usize =
                message.entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.context.len() + entry.data.len()).sum();
            match last.get_mut(&message.to) {
                Some((at, total)) if continues(&kept[*at], &message) && *total + bytes <= ENTRIES_BYTES_MAX => {
                    *total += bytes;
                    kept[*at].commit = message.commit;
                    for entry in message.take_entries() {
                        kept[*at].entries.push(entry);
                    }
                }
                _ => {
                    last.insert(message.to, (kept.len(), bytes));
                    kept.push(message);
                }
            }
        }
        kept
    }
}

/// Whether both are appends of one term, and `next` starts where `first` ends.
fn continues(first: &Message, next: &Message) -> bool {
    [first, next].iter().all(|message| message.get_msg_type() == MessageType::MsgAppend)
        && first.term == next.term
        && first.index + first.entries.len() as u64 == next.index
}
