//! Group commit: one frame of the device log takes the records of all calls that wait for it.

use super::{Committed, Device, Inner};
use crate::format::LogRecord;
use crate::log::Log;
use std::sync::Arc;
use tokio::sync::oneshot::{self, error::TryRecvError};
use xsan_wire::node::NodeError;

/// Keeps a frame much smaller than a log half.
const CALLS_PER_FRAME: usize = 64;

/// The records of a call that waits for the log.
pub(super) struct Uncommitted {
    records: Vec<LogRecord>,
    reply: oneshot::Sender<Result<Committed, NodeError>>,
}

impl Device {
    /// Writes records to the log, behind those that wait for it, and makes them part of the state, in one step for
    /// everybody else. Space they free is *not* given back yet: see [`Device::give_back`].
    pub(crate) async fn commit(self: &Arc<Self>, records: Vec<LogRecord>) -> Result<Committed, NodeError> {
        let (reply, mut outcome) = oneshot::channel();
        self.lock().uncommitted.push_back(Uncommitted { records, reply });
        let mut log = self.log.lock().await;
        loop {
            match outcome.try_recv() {
                Ok(outcome) => return outcome,
                Err(TryRecvError::Empty) => self.commit_waiting(&mut log).await,
                // The task that took the records has ended with the process.
                Err(TryRecvError::Closed) => return Err(NodeError::Unavailable),
            }
        }
    }

    async fn commit_waiting(self: &Arc<Self>, log: &mut Log) {
        let calls: Vec<Uncommitted> = {
            let Inner { uncommitted, unlogged, .. } = &mut *self.lock();
            if let Some(first) = uncommitted.front_mut() {
                first.records.splice(0..0, unlogged.drain(..));
            }
            uncommitted.drain(..uncommitted.len().min(CALLS_PER_FRAME)).collect()
        };
        let records: Vec<LogRecord> = calls.iter().flat_map(|call| call.records.iter().cloned()).collect();
        let written = match self.check_writable() {
            Ok(()) if !records.is_empty() => self.write_frame(log, &records).await,
            // Without records, an earlier frame has taken what the calls were for.
            outcome => outcome,
        };
        let mut inner = self.lock();
        for Uncommitted { records, reply } in calls {
            drop(reply.send(written.clone().map(|()| apply(&mut inner, records))));
        }
        self.reclaim_if_due(&mut inner);
    }
}

fn apply(inner: &mut Inner, records: Vec<LogRecord>) -> Committed {
    let mut committed = Committed { freed: Vec::new(), unindexed: Vec::new() };
    for record in records {
        let (freed, change) = inner.state.apply(&record);
        committed.freed.extend(freed);
        if change.is_some() {
            let number = inner.next_unindexed;
            inner.next_unindexed += 1;
            inner.unindexed.insert(number, record);
            committed.unindexed.push(number);
        }
    }
    committed
}
