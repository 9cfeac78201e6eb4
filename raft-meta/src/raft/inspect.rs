//! Reads the files of a replica for `xsan debug meta`. It tolerates damage, and changes nothing.

use crate::backups::BackupSettings;
use crate::format::decode_command;
use crate::raft::entry::{LogEntry, Payload};
use crate::raft::format::{
    RAFT_LOG_HEADER_BYTES, RaftFrame, decode_raft_log_header, decode_raft_snapshot, next_frame_at, raft_frame_at,
};
use crate::raft::machine::Machine;
use crate::state::MetaState;
use serde::Serialize;
use std::fmt;
use std::sync::Arc;

/// One thing found in a log, in order of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum GroupLogItem {
    /// What one write made durable; its entries follow.
    Frame {
        /// Where it starts.
        offset: u64,
        /// Its number.
        number: u64,
        /// The newest term known with it.
        term: u64,
        /// Who got the vote in that term; 0: nobody.
        vote: u64,
        /// Agreed on up to here.
        commit: u64,
    },
    /// An entry; it replaces an earlier one of its index and what stands behind that.
    Entry {
        /// Its index.
        index: u64,
        /// Its term.
        term: u64,
        /// What it says.
        says: String,
    },
    /// A frame whose checksum holds and whose content this release cannot read.
    Unreadable {
        /// Where it starts.
        offset: u64,
        /// Why.
        reason: String,
    },
    /// Bytes that are no verified frame. At the end of the file: a torn tail, which is harmless.
    Damage {
        /// Where they start.
        offset: u64,
        /// How many.
        bytes: u64,
        /// Nothing verified follows.
        at_end: bool,
    },
}

/// What a log holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupLogReport {
    /// Whose it is: cluster, replica, start, base; or what is wrong with the header.
    pub header: String,
    /// Frames, entries and damage.
    pub items: Vec<GroupLogItem>,
}

/// Decodes as much of a log as can be verified.
pub fn inspect_group_log(bytes: &[u8]) -> GroupLogReport {
    let header = match decode_raft_log_header(bytes) {
        Ok(header) => format!(
            "log of replica {} of cluster {}, start {}, after entry {} of term {}",
            header.replica, header.cluster, header.start, header.base_index, header.base_term
        ),
        Err(error) => error.to_string(),
    };
    let mut items = Vec::new();
    let mut at = RAFT_LOG_HEADER_BYTES.min(bytes.len());
    while at < bytes.len() {
        let next = next_frame_at(bytes, at);
        let start = next.unwrap_or(bytes.len());
        if start > at {
            let (offset, length) = (at as u64, (start - at) as u64);
            items.push(GroupLogItem::Damage { offset, bytes: length, at_end: next.is_none() });
        }
        at = match raft_frame_at(bytes, start) {
            Ok(Some(frame)) => {
                let end = start + frame.bytes;
                push_frame(&mut items, frame);
                end
            }
            Ok(None) => break,
            Err(error) => {
                items.push(GroupLogItem::Unreadable { offset: start as u64, reason: error.to_string() });
                // Its length is as good as its content: look for the next marker.
                start + 4
            }
        };
    }
    GroupLogReport { header, items }
}

fn push_frame(items: &mut Vec<GroupLogItem>, frame: RaftFrame) {
    let RaftFrame { offset, number, state, entries, .. } = frame;
    let (term, vote, commit) = (state.term, state.vote, state.commit);
    items.push(GroupLogItem::Frame { offset: offset as u64, number, term, vote, commit });
    items.extend(entries.iter().map(|it| GroupLogItem::Entry { index: it.index, term: it.term, says: says(it) }));
}

fn says(entry: &LogEntry) -> String {
    match &entry.payload {
        Payload::Empty => "nothing".to_owned(),
        Payload::Leave => "end of joint configuration".to_owned(),
        Payload::Change(steps) => format!("members: {steps:?}"),
        Payload::Command { origin, envelope } => {
            let by = format!("{} start {} number {}", origin.replica, origin.start, origin.sequence);
            match decode_command(envelope, entry.index) {
                Ok(command) => format!("{command:?} by {by}"),
                Err(error) => format!("UNREADABLE command by {by}: {error}"),
            }
        }
    }
}

/// What a snapshot holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GroupSnapshotReport {
    /// Index, term, voters, learners and members, in words; nothing if it cannot be read.
    pub members: String,
    /// The last entry in it.
    pub last_index: Option<u64>,
    /// The state.
    pub state: Option<Arc<MetaState>>,
    /// Why it cannot be read.
    pub fault: Option<String>,
}

/// Decodes a snapshot. It is one checksummed piece: damaged, nothing of it is shown.
pub fn inspect_group_snapshot(bytes: &[u8]) -> GroupSnapshotReport {
    let Machine { index, term, digest, configuration, members, state, .. } = match decode_raft_snapshot(bytes) {
        Ok(machine) => machine,
        Err(error) => return GroupSnapshotReport { fault: Some(error.to_string()), ..Default::default() },
    };
    let nodes = Vec::from_iter(members.iter().map(|(id, member)| format!("{id} on {}", member.node))).join(", ");
    let members = format!("entry {index} of term {term}, digest {digest:016x}; {configuration:?}; members: {nodes}");
    GroupSnapshotReport { members, last_index: Some(index), state: Some(state), fault: None }
}

impl fmt::Display for GroupLogItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Frame { offset, number, term, vote, commit } => {
                write!(f, "@{offset:<8} frame {number}: term {term}, vote {vote:016x}, committed up to {commit}")
            }
            Self::Entry { index, term, says } => write!(f, "{index:>8} term {term} {says}"),
            Self::Unreadable { offset, reason } => write!(f, "@{offset:<8} UNREADABLE {reason}"),
            Self::Damage { offset, bytes, at_end: true } => write!(f, "@{offset:<8} torn tail, {bytes} bytes"),
            Self::Damage { offset, bytes, .. } => write!(f, "@{offset:<8} DAMAGE, {bytes} bytes"),
        }
    }
}

impl fmt::Display for GroupLogReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.header)?;
        self.items.iter().try_for_each(|item| writeln!(f, "{item}"))
    }
}

impl fmt::Display for GroupSnapshotReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.members)?;
        let (Some(state), Some(index)) = (&self.state, self.last_index) else {
            return writeln!(f, "metadata snapshot: {}", self.fault.as_deref().unwrap_or("unreadable"));
        };
        writeln!(f, "metadata snapshot of cluster {} after command {index}, epoch {}", state.cluster, state.epoch)?;
        for node in state.nodes.values() {
            writeln!(f, "  {} {} on {} {}", node.id, node.name, node.host, node.state)?;
        }
        for device in state.devices.values() {
            let capacity = xsan_types::format_bytes(device.capacity);
            writeln!(f, "  device {} of {} {capacity} {:?}", device.id, device.node, device.state)?;
        }
        for pool in state.pools.values() {
            let groups = pool.table.positions.len();
            let moving = if pool.next.is_some() { ", moving" } else { "" };
            let on_full = state.on_full(pool.id);
            writeln!(
                f,
                "  {} {} {} over {}, {groups} groups{moving}, on full {on_full}",
                pool.id, pool.name, pool.scheme, pool.failure_domain
            )?;
        }
        for volume in state.volumes.values() {
            let register = volume.register();
            let shared = if state.is_shared(volume.id) { " shared" } else { "" };
            let trashed = if state.is_trashed(volume.id) { " in the trash" } else { "" };
            let quota =
                state.quota(volume.id).map_or_default(|bytes| format!(" quota {}", xsan_types::format_bytes(bytes)));
            let set = register.set.as_ref().map_or_else(|| "none".to_owned(), |set| set.id.to_string());
            let checkpoint = register.checkpoint.map_or_else(|| "none".to_owned(), |at| at.segment.to_string());
            writeln!(
                f,
                "  {} {} {:?} {} {} version {} set {set} checkpoint {checkpoint} pins {}{shared}{quota}{trashed}",
                volume.id,
                volume.name,
                register.state,
                xsan_types::format_bytes(register.size),
                register.generation,
                register.version,
                register.pins.len()
            )?;
            if let Some(mark) = state.incomplete(volume.id) {
                writeln!(f, "    incomplete ({})", mark.operation)?;
            }
            for (client, attachment) in state.attachments.get(&volume.id).into_iter().flatten() {
                writeln!(f, "    attached: {} ({})", attachment.description, client.key)?;
            }
        }
        for (name, schedule) in &state.backup_schedules {
            let BackupSettings { volumes, place, rule, .. } = &schedule.settings;
            let volumes = volumes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
            let (every, attempts) = (rule.every_seconds, schedule.attempts);
            writeln!(f, "  backup schedule {name} of {volumes} to {place} every {every} s, {attempts} attempts")?;
        }
        Ok(())
    }
}
