//! The task of a replica, and what it writes: the log, snapshots and evidence. The dispatcher has its queues and its clock.

use super::dispatcher::{Dispatcher, QUEUE_MESSAGES_MAX, Stored};
use super::suspension::ClockReading;
use super::{Condition, GroupOptions, RaftGroup, RaftTransport, Shared, View, draw_replica};
use crate::copy::Position;
use crate::raft::core::{self, Core, Fault, Write};
use crate::raft::elections::Guard;
use crate::raft::files::{self, Files};
use crate::raft::format::{RAFT_SNAPSHOT_FILE, encode_raft_snapshot};
use crate::raft::known::{HISTORY_FILE, KnownHistory};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use xsan_env::{Env, Mutex};

/// Requests that wait for the task; further callers wait for a place.
const QUEUE_REQUESTS_MAX: usize = 256;
/// The pause after a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(1);

fn new_core(env: &Env, stored: core::Stored, options: GroupOptions, is_guarded: bool) -> Core {
    Core::unstarted(stored, options.ticks, env.random(), is_guarded.then(Guard::default)).started()
}

impl RaftGroup {
    /// Only a guarded replica has a `known` history.
    pub(super) async fn start(
        env: &Env,
        (files, stored): (Files, core::Stored),
        transport: Arc<dyn RaftTransport>,
        options: GroupOptions,
        known: Option<Arc<KnownHistory>>,
    ) -> Self {
        let core = new_core(env, stored, options, known.is_some());
        let (requests, request_queue) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let (messages, message_queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let status = core.status();
        let replica = status.replica;
        tracing::info!(%replica, index = status.applied, term = status.term, "opened the metadata replica");
        let shared = Arc::new(Shared {
            replica: AtomicU64::new(replica.0),
            view: Mutex::new(View::new(Position::of(core.machine()), Arc::clone(&core.machine().state))),
            condition: Mutex::default(),
            takes_messages: watch::Sender::new(known.is_none()),
            known: known.unwrap_or_default(),
            has_asked: AtomicBool::new(false),
            clocks: watch::Sender::new(ClockReading::take(env)),
            continuity: Mutex::new(super::continuity::Continuity::of_start(env)),
            applied: watch::Sender::new(status.applied),
            status: watch::Sender::new(status),
        });
        let mut shell = Shell {
            dispatcher: Dispatcher::new(env, core, transport, &shared, options, (request_queue, message_queue)),
            snapshot_at_bytes: files.bytes() + options.log_bytes_max,
            files,
            storing: None,
            stored_evidence: Default::default(),
            has_given_up: false,
        };
        shell.drive().await;
        // A halted host has applied only its own log. It needs the addresses of the others.
        shell.dispatcher.publish_view();
        env.spawn("meta raft", shell.run());
        Self { requests, messages, shared }
    }
}

/// The task's state.
struct Shell {
    dispatcher: Dispatcher,
    files: Files,
    /// A snapshot being written beside the log; never two, and never while another one is installed.
    storing: Option<oneshot::Receiver<Stored>>,
    /// Size of the log at which the next snapshot is due.
    snapshot_at_bytes: u64,
    /// What [`Shell::store_evidence`] has stored: whether the history has diverged, and where it ends.
    stored_evidence: (bool, (u64, u64)),
    /// It was closed while a write kept failing. The replica must not continue.
    has_given_up: bool,
}

impl Shell {
    async fn run(mut self) {
        while self.dispatcher.closing.is_none() {
            if let Some(stored) = self.dispatcher.handle_event(self.storing.as_mut()).await {
                self.stored(stored.ok()).await;
            }
            self.drive().await;
            if let Some(damage) = self.dispatcher.repairable_fault().map(ToString::to_string) {
                self.replace(damage).await;
            }
            self.store_evidence().await;
        }
        self.end().await;
    }

    /// Stores a divergence, or committed entries that no leader supplies. The host that has shown them may be gone after a restart.
    async fn store_evidence(&mut self) {
        let known = &self.dispatcher.shared.known;
        let evidence = (known.has_diverged(), known.end());
        let is_needed = evidence.0 || (self.dispatcher.core.leader().is_none() && known.is_ahead_of_replica());
        // After an error, the next tick tries again.
        if is_needed && evidence != self.stored_evidence && !self.has_given_up {
            let store = self.files.directory.replace_atomic(HISTORY_FILE, known.file());
            if self.dispatcher.wait_for(store).await.is_ok() {
                self.stored_evidence = evidence;
            }
            self.dispatcher.resume();
            self.drive().await;
        }
    }

    /// Continues as an empty replica under a new id.
    async fn replace(&mut self, damage: String) {
        if let Some(storing) = self.storing.take() {
            storing.await.ok();
        }
        let directory = Arc::clone(&self.files.directory);
        let (mut files, stored) =
            files::replacement(directory, draw_replica(&self.dispatcher.env), self.dispatcher.core.cluster);
        // The old files can still be opened. They must be gone before the group learns the new id and removes the old one.
        while let Err(error) = files.create().await {
            tracing::error!(%error, "cannot replace the damaged metadata replica");
            if !self.survive(error).await {
                self.dispatcher.is_guarded = false;
                return self.dispatcher.publish();
            }
        }
        self.dispatcher.core = new_core(&self.dispatcher.env, stored, self.dispatcher.options, true);
        self.snapshot_at_bytes = files.bytes() + self.dispatcher.options.log_bytes_max;
        self.files = files;
        tracing::warn!(replica = %self.dispatcher.core.replica, damage, "replaced the damaged metadata replica with an empty one");
        *self.dispatcher.shared.condition.lock() = Condition { damage: Some(damage), ..Condition::default() };
        self.dispatcher.shared.replica.store(self.dispatcher.core.replica.0, Ordering::Relaxed);
        self.dispatcher.shared.status.send_replace(self.dispatcher.core.status());
    }

    /// Does what follows from what was taken, until nothing is left.
    async fn drive(&mut self) {
        while !self.has_given_up {
            let write = self.dispatcher.core.poll();
            self.dispatcher.publish();
            let Some(write) = write.filter(|_| self.dispatcher.core.fault().is_none()) else { break };
            if !self.persist(&write).await {
                break;
            }
            self.dispatcher.resume();
        }
        self.start_snapshot();
    }

    /// Makes a write durable, however long that takes; `false`: the replica has stopped.
    async fn persist(&mut self, write: &Write) -> bool {
        // A snapshot of our own that is still being written must not end up over the newer one.
        if let Some(storing) = self.storing.take_if(|_| matches!(write, Write::Install { .. })) {
            self.dispatcher.wait_for(storing).await.ok();
        }
        // The header must get a start count that the core has raised.
        let mut may_append = self.files.header.start == self.dispatcher.replica().start;
        loop {
            let Self { dispatcher, files, .. } = self;
            let result = match write {
                Write::Append { state, entries } if may_append => {
                    dispatcher.wait_for(files.append(state, entries)).await
                }
                // After an I/O error the content of the log is unknown, and a second flush would prove nothing.
                Write::Append { state, entries } => {
                    let (header, stored_state, stored) = dispatcher.replica().stored_log();
                    let rewrite = async {
                        files.create().await?;
                        files.replace(&header, &stored_state, &stored).await?;
                        files.append(state, entries).await
                    };
                    dispatcher.wait_for(rewrite).await
                }
                Write::Install { snapshot, base, state, entries } => {
                    let result = dispatcher.wait_for(files.install(Arc::clone(snapshot), *base, state, entries)).await;
                    self.snapshot_at_bytes = files.bytes() + dispatcher.options.log_bytes_max;
                    result
                }
            };
            match result {
                Ok(()) => {
                    self.note_write(None);
                    return true;
                }
                Err(error) => {
                    may_append &= is_out_of_space(&error);
                    if !self.survive(error).await {
                        return false;
                    }
                }
            }
        }
    }

    /// Pauses after a failed write. Returns whether to try again. A replica that is not guarded waits only for space, and stops at
    /// any other error.
    async fn survive(&mut self, error: io::Error) -> bool {
        self.note_write(Some(&error));
        if !is_out_of_space(&error) && !self.dispatcher.is_guarded {
            self.dispatcher.core.fail(Fault::Log(error));
            self.dispatcher.publish();
            return false;
        }
        tracing::error!(%error, "cannot write the metadata log; retrying");
        self.dispatcher.pause(RETRY_AFTER).await;
        self.has_given_up = self.dispatcher.closing.is_some();
        !self.has_given_up
    }

    fn note_write(&self, error: Option<&io::Error>) {
        let mut condition = self.dispatcher.shared.condition.lock();
        condition.is_out_of_space = error.is_some_and(is_out_of_space);
        condition.write_error = error.filter(|error| !is_out_of_space(error)).map(ToString::to_string);
    }

    /// Begins a snapshot when one is due; it is encoded and written beside everything else.
    fn start_snapshot(&mut self) {
        let is_due = self.dispatcher.core.wants_snapshot() || self.files.bytes() >= self.snapshot_at_bytes;
        let can_write = self.dispatcher.core.fault().is_none() && !self.has_given_up && self.files.exist();
        if !is_due || !can_write || self.storing.is_some() {
            return;
        }
        // If this fails, try again only after as much log again.
        self.snapshot_at_bytes = self.files.bytes() + self.dispatcher.options.log_bytes_max;
        let machine = self.dispatcher.core.machine().clone();
        let (done, storing) = oneshot::channel();
        self.storing = Some(storing);
        let (env, directory) = (self.dispatcher.env.clone(), Arc::clone(&self.files.directory));
        self.dispatcher.env.spawn("meta snapshot", async move {
            let (machine, bytes) = env
                .blocking(move || {
                    let bytes: Arc<[u8]> = encode_raft_snapshot(&machine).into();
                    (machine, bytes)
                })
                .await;
            let result = directory.replace_atomic(RAFT_SNAPSHOT_FILE, bytes.to_vec()).await;
            // The replica is gone: so is who waits.
            done.send((machine, bytes, result)).ok();
        });
    }

    /// A snapshot was written, or not: cuts the log.
    async fn stored(&mut self, stored: Option<Stored>) {
        self.storing = None;
        let Some((machine, bytes, result)) = stored else { return };
        if let Err(error) = result {
            return tracing::warn!(%error, "cannot write a metadata snapshot; the log keeps growing");
        }
        self.dispatcher.core.snapshot_stored(&machine, bytes);
        let keep = usize::try_from(self.dispatcher.options.log_bytes_max / 4).unwrap_or(usize::MAX);
        let (header, state, entries) = self.dispatcher.core.shorter_log(keep);
        // After an error it is unknown which of the two logs is there, and whether it stays: nothing may be appended to either.
        while let Err(error) = self.dispatcher.wait_for(self.files.replace(&header, &state, &entries)).await {
            if !self.survive(error).await {
                return;
            }
        }
        self.note_write(None);
        self.dispatcher.resume();
        self.dispatcher.core.log_cut(header.base_index);
        self.snapshot_at_bytes = self.files.bytes() + self.dispatcher.options.log_bytes_max;
    }

    async fn end(mut self) {
        self.dispatcher.core.give_up();
        self.dispatcher.publish();
        if let Some(storing) = self.storing.take() {
            // Whoever opens the directory next must not meet a snapshot still on its way.
            storing.await.ok();
        }
        let closing = self.dispatcher.closing.take();
        drop(self);
        if let Some(closing) = closing {
            closing.send(()).ok();
        }
    }
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
