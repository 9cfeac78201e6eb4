//! Records the connections to snapshots, so that none returns to another snapshot of the same name
//! (docs/design/ownership.md#snapshots).

use super::{DELAY, RECORD_FOR};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::snapshot_readers::{Reading, SnapshotReader};
use raft_meta::{ClientId, PinId};
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use xsan_cluster::Member;
use xsan_gateway::observer::{Connection, Departure};
use xsan_types::ErrorKind;

/// Returns `None` for a fenced client or a deleted snapshot, which the next attempt refuses.
pub(super) async fn admit(member: &Member, snapshot: PinId, client: &ClientId) -> Option<Arc<dyn Connection>> {
    let (view, env) = (member.view(), &member.env);
    let reader = SnapshotReader::new(&view, snapshot, client, env.random())?;
    if view.is_fenced(snapshot.volume, client) {
        return None;
    }
    let ((reading, follow), (recorded, is_recorded)) = (watch::channel(Reading::Connected), oneshot::channel());
    drop(env.spawn("snapshot reader", record(member.clone(), reader, follow, recorded)));
    let connection = Arc::new(Reader(reading));
    // A snapshot can be read without a quorum. The record then follows later.
    if view.version() >= DEFAULTS_SINCE {
        env.timeout(RECORD_FOR, is_recorded).await;
    }
    Some(connection)
}

async fn record(
    member: Member,
    reader: SnapshotReader,
    mut follow: watch::Receiver<Reading>,
    recorded: oneshot::Sender<()>,
) {
    let mut recorded = Some(recorded);
    loop {
        let (view, reading) = (member.view(), *follow.borrow_and_update());
        let due = reader.changes(&view, reading);
        if due.is_empty() {
            drop(recorded.take());
            if reading != Reading::Connected || follow.changed().await.is_err() {
                return;
            }
        } else if view.version() < DEFAULTS_SINCE {
            member.env.sleep(DELAY).await;
        } else if let Err(error) = member.propose(due.into()).await {
            if error.kind() == ErrorKind::Closed {
                return;
            }
            member.env.sleep(DELAY).await;
        }
    }
}

struct Reader(watch::Sender<Reading>);

impl Connection for Reader {
    fn writes(&self) {}

    fn ended(&self, departure: Departure) {
        self.0.send_replace(if departure == Departure::Left { Reading::Closed } else { Reading::Interrupted });
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // It was never served.
        if *self.0.borrow() == Reading::Connected {
            self.0.send_replace(Reading::Closed);
        }
    }
}
