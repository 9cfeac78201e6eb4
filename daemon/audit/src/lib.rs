//! The audit log of the cluster and the event history of a host, in the node's directory
//! (docs/design/security.md#audit-log, docs/format/logs.md).
#![forbid(unsafe_code)]

pub mod entries;
pub mod file;
pub mod history;
mod log;
pub mod redact;
mod replication;

pub use log::{Attempt, AuditLog};
pub use replication::{Audit, Reply};

use entries::Entries;
use file::LogFile;
use std::io;
use std::sync::Arc;
use xsan_cluster::events::HISTORY_MAX;
use xsan_cluster::{Events, Member};
use xsan_env::{Directory, Env, TaskHandle};

const AUDIT_FILE: &str = "audit-1.log";
const EVENTS_FILE: &str = "events-1.log";
/// A file is rewritten when it would exceed this many lines. A request takes two.
const AUDIT_LINES_MAX: usize = 100_000;
const EVENT_LINES_MAX: usize = 2 * HISTORY_MAX;

/// The logs of a daemon.
pub struct Logs {
    /// The audit log.
    pub audit: Arc<AuditLog>,
    /// The events.
    pub events: Arc<Events>,
    env: Env,
    event_file: Arc<LogFile>,
}

impl Logs {
    /// Continues the logs in `directory`, and skips damaged lines.
    pub async fn open(member: &Member, directory: Arc<dyn Directory>) -> io::Result<Self> {
        let (audit_file, stored) = LogFile::open(&directory, AUDIT_FILE, AUDIT_LINES_MAX).await?;
        let mut entries = Entries::default();
        stored.into_iter().for_each(|entry| entries.merge(entry));
        let (event_file, stored) = LogFile::open(&directory, EVENTS_FILE, EVENT_LINES_MAX).await?;
        let events = Arc::new(Events::restore(stored));
        event_file.holds(*events.subscribe().borrow());
        let audit = AuditLog::new(member, audit_file, entries);
        Ok(Self { audit, events, env: member.env.clone(), event_file: Arc::new(event_file) })
    }

    /// Records the start of the daemon, and starts the tasks that store and replicate the logs.
    #[must_use]
    pub fn start(&self) -> Vec<TaskHandle> {
        history::record_start(&self.events, self.env.wall_millis());
        let (env, events, file) = (self.env.clone(), Arc::clone(&self.events), Arc::clone(&self.event_file));
        vec![
            self.env.spawn("event file", async move { history::save(&env, &events, &file).await }),
            self.env.spawn("audit file", Arc::clone(&self.audit).save()),
            self.env.spawn("audit replication", Arc::clone(&self.audit).replicate()),
        ]
    }

    /// Records that the daemon stops, and waits briefly for the files. The tasks must still be running.
    pub async fn close(&self) {
        history::record_stop(&self.events, self.env.wall_millis());
        let newest = *self.events.subscribe().borrow();
        futures::join!(self.event_file.wait_for(&self.env, newest), self.audit.flush());
    }
}
