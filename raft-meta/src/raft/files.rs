//! A replica's files: made, opened, written. Everything here is durable when it returns; after an error nothing more is written
//! with the same handle. Bytes: docs/format/meta.md.

use crate::error::FormatError;
use crate::raft::core::Stored;
use crate::raft::entry::{LogEntry, ReplicaId};
use crate::raft::format::{
    HardState, LogHeader, RAFT_LOG_FILE, RAFT_LOG_HEADER_BYTES, RAFT_SNAPSHOT_FILE, RaftLog, decode_raft_log,
    decode_raft_snapshot, encode_frames, encode_log, encode_raft_snapshot, is_intact,
};
use crate::raft::known::HISTORY_FILE;
use crate::raft::machine::Machine;
use crate::state::MetaState;
use std::io;
use std::sync::Arc;
use xsan_env::{AppendFile, Directory};
use xsan_types::{ClusterId, ErrorKind, NodeId};

/// The open log.
pub(crate) struct Files {
    pub directory: Arc<dyn Directory>,
    pub header: LogHeader,
    /// `None` while the directory still holds the files of a damaged replica.
    log: Option<Box<dyn AppendFile>>,
    frames: u64,
}

impl Files {
    /// Whether the files in the directory belong to this replica.
    pub(crate) fn exist(&self) -> bool {
        self.log.is_some()
    }

    /// Unless the files exist: keeps those of the damaged replica as `NAME.damaged`, and creates those of this empty one.
    ///
    /// # Errors
    /// The file system's. The directory then holds the damaged replica, no replica, or the empty one.
    pub(crate) async fn create(&mut self) -> io::Result<()> {
        if self.exist() {
            return Ok(());
        }
        for name in [RAFT_LOG_FILE, RAFT_SNAPSHOT_FILE] {
            if let Some(bytes) = self.directory.read(name).await? {
                self.directory.replace_atomic(&format!("{name}.damaged"), bytes).await?;
            }
        }
        // Removed first and written last, so that no crash leaves one file of each replica.
        self.directory.remove(RAFT_SNAPSHOT_FILE).await?;
        let (log, frames) = replace_log(&self.directory, &self.header, &HardState::default(), &[]).await?;
        let snapshot = encode_raft_snapshot(&empty_machine(self.header.cluster));
        self.directory.replace_atomic(RAFT_SNAPSHOT_FILE, snapshot).await?;
        (self.log, self.frames) = (Some(log), frames);
        Ok(())
    }

    /// A leader's snapshot, then a log that starts behind it. A crash in between leaves a log that does not reach or fit the
    /// snapshot; opening starts it anew behind it.
    ///
    /// # Errors
    /// As [`Files::replace`].
    pub(crate) async fn install(
        &mut self,
        snapshot: Arc<[u8]>,
        (base_index, base_term): (u64, u64),
        state: &HardState,
        entries: &[LogEntry],
    ) -> io::Result<()> {
        self.create().await?;
        self.directory.replace_atomic(RAFT_SNAPSHOT_FILE, snapshot.to_vec()).await?;
        let header = LogHeader { base_index, base_term, ..self.header };
        self.replace(&header, state, entries).await
    }

    /// Appends and flushes.
    ///
    /// # Errors
    /// The file system's. The log on disk ends where it ended, or somewhere in what should have been added.
    pub(crate) async fn append(&mut self, state: &HardState, entries: &[LogEntry]) -> io::Result<()> {
        self.create().await?;
        let log = self.log.as_mut().expect("the files were created");
        for frame in encode_frames(self.frames + 1, state, entries) {
            log.append(frame).await?;
            log.sync().await?;
            self.frames += 1;
        }
        Ok(())
    }

    /// Puts another log in place of this one.
    ///
    /// # Errors
    /// The file system's. Old or new content, both as a whole; which one is not known.
    pub(crate) async fn replace(
        &mut self,
        header: &LogHeader,
        state: &HardState,
        entries: &[LogEntry],
    ) -> io::Result<()> {
        let (log, frames) = replace_log(&self.directory, header, state, entries).await?;
        (self.log, self.frames, self.header) = (Some(log), frames, *header);
        Ok(())
    }

    /// Bytes of the log.
    pub(crate) fn bytes(&self) -> u64 {
        self.log.as_ref().map_or(0, |log| log.bytes())
    }
}

async fn replace_log(
    directory: &Arc<dyn Directory>,
    header: &LogHeader,
    state: &HardState,
    entries: &[LogEntry],
) -> io::Result<(Box<dyn AppendFile>, u64)> {
    directory.replace_atomic(RAFT_LOG_FILE, encode_log(header, state, entries)).await?;
    let frames = encode_frames(1, state, entries).len() as u64;
    Ok((directory.append(RAFT_LOG_FILE).await?, frames))
}

/// The first replica of a new cluster: the only voter.
///
/// # Errors
/// `Exists` when there is metadata; `Io`.
pub(crate) async fn create_first(
    directory: &Arc<dyn Directory>,
    replica: ReplicaId,
    node: NodeId,
    genesis: MetaState,
) -> Result<(), FormatError> {
    refuse_existing(directory).await?;
    write_new(&**directory, Machine::first(genesis, &[(replica, node)]), replica).await
}

/// A replica of an existing cluster that knows nothing yet.
///
/// # Errors
/// `Exists` when there is metadata; `Io`.
pub(crate) async fn create_joining(
    directory: &Arc<dyn Directory>,
    replica: ReplicaId,
    cluster: ClusterId,
) -> Result<(), FormatError> {
    refuse_existing(directory).await?;
    if directory.read(HISTORY_FILE).await?.is_some() {
        directory.remove(HISTORY_FILE).await?;
    }
    write_new(&**directory, empty_machine(cluster), replica).await
}

fn empty_machine(cluster: ClusterId) -> Machine {
    Machine::new(MetaState::new(cluster, false))
}

/// An empty replica in place of a damaged one. The directory is not changed before [`Files::create`] or the first write.
pub(crate) fn replacement(directory: Arc<dyn Directory>, replica: ReplicaId, cluster: ClusterId) -> (Files, Stored) {
    let header = LogHeader { cluster, replica, start: 1, base_index: 0, base_term: 0 };
    let (machine, state) = (empty_machine(cluster), HardState::default());
    let stored = Stored { replica, start: header.start, machine, base: (0, 0), state, entries: Vec::new() };
    (Files { directory, header, log: None, frames: 0 }, stored)
}

/// Whether an error of [`open`] means that the files are damaged or missing, and not of a newer release or inaccessible.
pub(crate) async fn is_damage(directory: &Arc<dyn Directory>, error: &FormatError) -> bool {
    match error {
        FormatError::Io(_) => false,
        FormatError::Absent | FormatError::Magic { .. } | FormatError::Cluster { .. } => true,
        FormatError::Version { file, .. } => {
            matches!(directory.read(file).await, Ok(Some(bytes)) if !is_intact(file, &bytes))
        }
        other => other.kind() == ErrorKind::Corrupt,
    }
}

async fn refuse_existing(directory: &Arc<dyn Directory>) -> Result<(), FormatError> {
    for name in [RAFT_SNAPSHOT_FILE, super::single::SNAPSHOT_FILE] {
        if directory.read(name).await?.is_some() {
            return Err(FormatError::Exists);
        }
    }
    refuse_used_log(directory.read(RAFT_LOG_FILE).await?)
}

/// Checks a log without a snapshot. An interrupted creation wrote only the start of a log; more means that a snapshot is lost.
fn refuse_used_log(log: Option<Vec<u8>>) -> Result<(), FormatError> {
    let Some(log) = log.map(|bytes| decode_raft_log(&bytes)).transpose()? else { return Ok(()) };
    let is_unused = log.header.start == 0 && log.frames <= 1 && log.entries.is_empty();
    if is_unused { Ok(()) } else { Err(FormatError::SnapshotMissing { file: RAFT_SNAPSHOT_FILE }) }
}

/// Names and contents of the files of a replica that starts from `machine`, in the order in which they must be written: a log
/// without a snapshot is an interrupted creation, and is made anew.
pub fn new_replica_files(machine: &Machine, replica: ReplicaId) -> [(&'static str, Vec<u8>); 2] {
    let (cluster, index, term) = (machine.state.cluster, machine.index, machine.term);
    let header = LogHeader { cluster, replica, start: 0, base_index: index, base_term: term };
    let log = encode_log(&header, &HardState { term, vote: 0, commit: index }, &[]);
    [(RAFT_LOG_FILE, log), (RAFT_SNAPSHOT_FILE, encode_raft_snapshot(machine))]
}

pub(super) async fn write_new(
    directory: &dyn Directory,
    machine: Machine,
    replica: ReplicaId,
) -> Result<(), FormatError> {
    for (name, bytes) in new_replica_files(&machine, replica) {
        directory.replace_atomic(name, bytes).await?;
    }
    Ok(())
}

/// Opens what is there. The log is written anew on the way: its last frames may lie in the page cache only, left by a process
/// that died before its flush, or whose flush failed; and a start has to be counted before it shows.
///
/// # Errors
/// `Absent` (nothing here: create or join); everything else needs a person, and nothing was changed but the start count.
pub(crate) async fn open(directory: Arc<dyn Directory>, skipped_starts: u64) -> Result<(Files, Stored), FormatError> {
    let snapshot = directory.read(RAFT_SNAPSHOT_FILE).await?;
    let log = directory.read(RAFT_LOG_FILE).await?;
    let Some(snapshot) = snapshot else {
        refuse_used_log(log)?;
        return Err(FormatError::Absent);
    };
    let machine = decode_raft_snapshot(&snapshot)?;
    let log = decode_raft_log(&log.ok_or(FormatError::LogMissing)?)?;
    if log.frames == 0 {
        // The first frame is written atomically with the header, so it cannot be torn. Without it the vote would be forgotten.
        return Err(FormatError::Damaged { file: RAFT_LOG_FILE, offset: RAFT_LOG_HEADER_BYTES as u64 });
    }
    if log.header.cluster != machine.state.cluster {
        return Err(FormatError::Cluster { log: log.header.cluster, snapshot: machine.state.cluster });
    }
    let (mut header, state, entries) = joined(&machine, log)?;
    header.start += 1 + skipped_starts;
    let (log, frames) = replace_log(&directory, &header, &state, &entries).await?;
    let base = (header.base_index, header.base_term);
    let stored = Stored { replica: header.replica, start: header.start, machine, base, state, entries };
    Ok((Files { directory, header, log: Some(log), frames }, stored))
}

/// The log as it continues the snapshot.
fn joined(machine: &Machine, log: RaftLog) -> Result<(LogHeader, HardState, Vec<LogEntry>), FormatError> {
    let RaftLog { mut header, mut state, mut entries, .. } = log;
    if header.base_index > machine.index {
        return Err(FormatError::Gap { found: header.base_index + 1, expected: machine.index + 1 });
    }
    let at = usize::try_from(machine.index - header.base_index).unwrap_or(usize::MAX);
    let term = match at.checked_sub(1) {
        None => Some(header.base_term),
        Some(before) => entries.get(before).map(|entry| entry.term),
    };
    if term != Some(machine.term) {
        // A leader's snapshot was installed, and the process ended before the log was: it goes on behind the snapshot, with
        // nothing. What stood in it is in the snapshot, or was never agreed on.
        (header.base_index, header.base_term) = (machine.index, machine.term);
        entries.clear();
        if state.term < machine.term {
            // It cannot have voted in a term it had not heard of.
            (state.term, state.vote) = (machine.term, 0);
        }
    }
    let last = header.base_index + entries.len() as u64;
    state.commit = state.commit.max(machine.index).min(last);
    Ok((header, state, entries))
}
