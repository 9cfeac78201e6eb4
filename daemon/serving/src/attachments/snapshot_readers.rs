//! Records the connections to snapshots, so that none returns to another snapshot of the same name
//! (docs/design/ownership.md#snapshots).

use super::{Attachments, DELAY, Key, Untracked};
use raft_meta::format::DEFAULTS_SINCE;
use raft_meta::snapshot_readers::SnapshotReader;
use raft_meta::{MetaState, PinId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use xsan_cluster::Member;
use xsan_gateway::observer::{Connection, Departure, Requester};
use xsan_types::ErrorKind;

/// Each attempt proposes its record anew, so it must outlast a slow proposal.
const RECORD_WITHIN: Duration = Duration::from_secs(10);

impl Attachments {
    /// Returns `None` without a quorum, and for a fenced client or a deleted snapshot, which the next attempt refuses.
    pub(super) async fn admit_to_snapshot(
        self: Arc<Self>,
        snapshot: PinId,
        requester: &Requester,
    ) -> Option<Arc<dyn Connection>> {
        let Some(identity) = self.identify(snapshot.volume, Some(snapshot.root), requester) else {
            return Some(Arc::new(Untracked));
        };
        let (member, view) = (self.member.clone(), self.member.view());
        let client = identity.client(member.own());
        if view.snapshot_fence(snapshot.volume, &client).is_some() {
            return None;
        }
        let reader = {
            let used = &mut self.state.lock().snapshot_readers;
            let reader = SnapshotReader::new(&view, snapshot, &client, |key| !used.contains(key))?;
            used.insert(reader.key.clone());
            reader
        };
        let is_continued = reader.changes(&view, false).is_empty();
        let ((departure, follow), (recorded, is_recorded)) = (watch::channel(None), oneshot::channel());
        drop(member.env.spawn("snapshot reader", async move {
            record(&self.member, &reader, follow, recorded).await;
            self.state.lock().snapshot_readers.remove(&reader.key);
        }));
        let connection = Arc::new(Reader { member, key: (snapshot.volume, client), is_continued, departure });
        if is_supported(&view) {
            connection.member.env.timeout(RECORD_WITHIN, is_recorded).await?.ok()?;
        }
        Some(connection)
    }
}

fn is_supported(view: &MetaState) -> bool {
    view.version() >= DEFAULTS_SINCE
}

/// Keeps the record of a connection up to date. Returns when the connection has ended, and no change is due.
async fn record(
    member: &Member,
    reader: &SnapshotReader,
    mut follow: watch::Receiver<Option<Departure>>,
    recorded: oneshot::Sender<()>,
) {
    let (mut recorded, mut is_in_doubt) = (Some(recorded), false);
    let has_leader = || member.group.status().borrow().leader.is_some();
    loop {
        let (view, departure) = (member.view(), *follow.borrow_and_update());
        let due = reader.changes(&view, departure == Some(Departure::Left));
        if due.is_empty() && !is_in_doubt || departure.is_some() && !is_supported(&view) {
            _ = recorded.take().map(|recorded| recorded.send(()));
            if departure.is_some() || follow.changed().await.is_err() {
                return;
            }
        } else if !is_supported(&view) {
            member.env.sleep(DELAY).await;
        } else if has_leader() && !is_in_doubt {
            // A proposal without an answer may still have been applied.
            is_in_doubt = member.propose(due.into()).await.is_err();
        } else {
            member.env.sleep(DELAY).await;
            match member.newest_view().await {
                Err(error) if error.kind() == ErrorKind::Closed => return,
                outcome => is_in_doubt &= outcome.is_err(),
            }
        }
    }
}

struct Reader {
    member: Member,
    key: Key,
    /// Its record is that of an interrupted connection.
    is_continued: bool,
    departure: watch::Sender<Option<Departure>>,
}

impl Connection for Reader {
    /// The record of its earlier connection may arrive late.
    fn is_fenced(&self) -> bool {
        self.member.view().snapshot_fence(self.key.0, &self.key.1).is_some()
    }

    fn ended(&self, departure: Departure) {
        // With a shared identity, the client that was interrupted may be another one, which is idle.
        let is_unconfirmed = self.is_continued && !self.key.1.is_process();
        self.departure.send_replace(Some(if is_unconfirmed { Departure::Interrupted } else { departure }));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let if_never_served = if self.is_continued { Departure::Interrupted } else { Departure::Left };
        self.departure.send_modify(|departure| *departure = departure.or(Some(if_never_served)));
    }
}
