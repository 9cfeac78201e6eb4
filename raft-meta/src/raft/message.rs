//! What replicas say to each other. Bytes: docs/format/meta.md, "Messages".
//!
//! A message is never parsed by the library's own decoder, and nothing in one is believed before it was checked against bounds.
//! Integrity on the way is the transport's: it checks its frames and knows who is at the other end.

use crate::format::NUMBER_MAX;
use crate::raft::entry::{ENTRY_BYTES_MAX, LogEntry, Payload, ReplicaId, length, put_entry, read_entries};
use raft::eraftpb::MessageType;
use xsan_types::ClusterId;
use xsan_types::bytes::Reader;

/// Newest version of messages.
pub const MESSAGE_VERSION: u16 = 1;
/// Bytes of entries after which a message takes no more; one entry may be larger.
pub const ENTRIES_BYTES_MAX: usize = 512 << 10;
/// Bytes of a snapshot in one message.
pub const CHUNK_BYTES_MAX: usize = 512 << 10;
/// Largest message.
pub const MESSAGE_BYTES_MAX: usize = ENTRIES_BYTES_MAX + ENTRY_BYTES_MAX + 1024;
/// Largest snapshot that is taken from another replica.
pub const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;
/// Largest context of a vote or heartbeat; ours have 16 bytes.
const CONTEXT_BYTES_MAX: usize = 64;

/// What a message of the agreement is about. The names are the library's, and the order is that of their numbers in messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    /// Proposals on their way to the leader.
    #[default]
    Propose,
    /// Entries for a follower.
    Append,
    /// Its answer.
    AppendResponse,
    /// A candidate asks for a vote.
    RequestVote,
    /// The answer.
    RequestVoteResponse,
    /// The leader is alive.
    Heartbeat,
    /// The answer.
    HeartbeatResponse,
    /// The leader hands over.
    TimeoutNow,
    /// What index must be applied before reading?
    ReadIndex,
    /// The answer.
    ReadIndexResponse,
    /// Would you vote for me?
    RequestPreVote,
    /// The answer.
    RequestPreVoteResponse,
}

/// The kinds by their number in messages, each with the library's type.
pub(super) const KINDS: [(Kind, MessageType); 12] = [
    (Kind::Propose, MessageType::MsgPropose),
    (Kind::Append, MessageType::MsgAppend),
    (Kind::AppendResponse, MessageType::MsgAppendResponse),
    (Kind::RequestVote, MessageType::MsgRequestVote),
    (Kind::RequestVoteResponse, MessageType::MsgRequestVoteResponse),
    (Kind::Heartbeat, MessageType::MsgHeartbeat),
    (Kind::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
    (Kind::TimeoutNow, MessageType::MsgTimeoutNow),
    (Kind::ReadIndex, MessageType::MsgReadIndex),
    (Kind::ReadIndexResponse, MessageType::MsgReadIndexResp),
    (Kind::RequestPreVote, MessageType::MsgRequestPreVote),
    (Kind::RequestPreVoteResponse, MessageType::MsgRequestPreVoteResponse),
];
/// Numbers of the snapshot's messages follow those of [`KINDS`] with a gap.
const CHUNK: u8 = 32;
const CHUNK_ACK: u8 = 33;
const FETCH: u8 = 34;

/// A message of the agreement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agreement {
    /// What it is about.
    pub kind: Kind,
    /// The sender's term; 0 in `Propose` and `ReadIndex` only.
    pub term: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// Of the log; what it means depends on the kind.
    pub index: u64,
    /// Everything up to here is agreed.
    pub commit: u64,
    /// Term of that entry.
    pub commit_term: u64,
    /// Whether it is a refusal.
    pub reject: bool,
    /// In a refusal: where to try next.
    pub reject_hint: u64,
    /// Comes back in the answer.
    pub context: Vec<u8>,
    /// Entries.
    pub entries: Vec<LogEntry>,
}

/// What is said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Something of the agreement.
    Agreement(Agreement),
    /// A piece of a snapshot.
    Chunk {
        /// The leader's term.
        term: u64,
        /// The last entry in the snapshot.
        index: u64,
        /// Bytes of the whole snapshot.
        total: u64,
        /// Where the piece starts.
        offset: u64,
        /// The piece.
        bytes: Vec<u8>,
    },
    /// So much of a snapshot is here.
    ChunkAck {
        /// The last entry in the snapshot.
        index: u64,
        /// Bytes from the start.
        received: u64,
    },
    /// A replica that cannot write asks for committed entries. The leader responds as soon as it has any.
    Fetch {
        /// The last entry that the sender has applied.
        after: u64,
    },
}

/// A message with its envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The cluster of both.
    pub cluster: ClusterId,
    /// Who says it.
    pub from: ReplicaId,
    /// To whom.
    pub to: ReplicaId,
    /// What.
    pub body: Body,
}

/// Why a message was not taken. Nothing of it had an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Of a newer release.
    #[error(
        "received message version {found}, but this release supports versions up to {MESSAGE_VERSION}; upgrade this \
         node"
    )]
    Version {
        /// Found.
        found: u16,
    },
    /// Cut short, too long, or with a value out of bounds.
    #[error("the message is malformed")]
    Malformed,
    /// Of another cluster.
    #[error("the message belongs to cluster {0}")]
    Cluster(ClusterId),
    /// For a replica that is not this one: a former one of this node.
    #[error("the message is for replica {0}")]
    Recipient(ReplicaId),
    /// Says it is from another replica than the one at the other end.
    #[error("the message claims to be from replica {0}, which is not its sender")]
    Sender(ReplicaId),
}

/// The bytes of a message.
pub fn encode(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(128);
    bytes.extend(MESSAGE_VERSION.to_le_bytes());
    bytes.extend_from_slice(&message.cluster.0.to_le_bytes());
    bytes.extend(message.from.0.to_le_bytes());
    bytes.extend(message.to.0.to_le_bytes());
    match &message.body {
        Body::Agreement(agreement) => put_agreement(&mut bytes, agreement),
        Body::Chunk { term, index, total, offset, bytes: piece } => {
            bytes.push(CHUNK);
            for number in [term, index, total, offset] {
                bytes.extend(number.to_le_bytes());
            }
            bytes.extend(length(piece.len()));
            bytes.extend_from_slice(piece);
        }
        Body::ChunkAck { index, received } => {
            bytes.push(CHUNK_ACK);
            bytes.extend(index.to_le_bytes());
            bytes.extend(received.to_le_bytes());
        }
        Body::Fetch { after } => {
            bytes.push(FETCH);
            bytes.extend(after.to_le_bytes());
        }
    }
    bytes
}

fn put_agreement(bytes: &mut Vec<u8>, agreement: &Agreement) {
    bytes.push(agreement.kind as u8);
    let Agreement { term, log_term, index, commit, commit_term, reject_hint, .. } = agreement;
    for field in [term, log_term, index, commit, commit_term, reject_hint] {
        bytes.extend(field.to_le_bytes());
    }
    bytes.push(u8::from(agreement.reject));
    bytes.extend(length(agreement.context.len()));
    bytes.extend_from_slice(&agreement.context);
    bytes.extend(length(agreement.entries.len()));
    for entry in &agreement.entries {
        put_entry(bytes, entry);
    }
}

/// Reads a message.
///
/// # Errors
/// `Version`, `Malformed`.
pub fn decode(bytes: &[u8]) -> Result<Message, MessageError> {
    let mut reader = Reader::new(bytes);
    let found = reader.u16().ok_or(MessageError::Malformed)?;
    if found > MESSAGE_VERSION {
        return Err(MessageError::Version { found });
    }
    if found == 0 || bytes.len() > MESSAGE_BYTES_MAX {
        return Err(MessageError::Malformed);
    }
    read_message(reader).ok_or(MessageError::Malformed)
}

fn read_message(mut reader: Reader<'_>) -> Option<Message> {
    let cluster = ClusterId(reader.u128()?);
    let (from, to) = (ReplicaId(reader.u64()?), ReplicaId(reader.u64()?));
    let body = match reader.u8()? {
        CHUNK => {
            let (term, index) = (read_number(&mut reader)?, read_number(&mut reader)?);
            let (total, offset) = (reader.u64()?, reader.u64()?);
            let bytes = reader.sized()?;
            let fits = total <= SNAPSHOT_BYTES_MAX && offset.checked_add(bytes.len() as u64)? <= total;
            if !fits || bytes.is_empty() || bytes.len() > CHUNK_BYTES_MAX || term == 0 {
                return None;
            }
            Body::Chunk { term, index, total, offset, bytes: bytes.to_vec() }
        }
        CHUNK_ACK => Body::ChunkAck { index: read_number(&mut reader)?, received: read_number(&mut reader)? },
        FETCH => Body::Fetch { after: read_number(&mut reader)? },
        number => Body::Agreement(read_agreement(KINDS.get(usize::from(number))?.0, &mut reader)?),
    };
    if from.0 == 0 || to.0 == 0 || from == to {
        return None;
    }
    reader.end(Message { cluster, from, to, body })
}

fn read_number(reader: &mut Reader<'_>) -> Option<u64> {
    reader.u64().filter(|number| *number <= NUMBER_MAX)
}

fn read_agreement(kind: Kind, reader: &mut Reader<'_>) -> Option<Agreement> {
    let mut numbers = [0; 6];
    for number in &mut numbers {
        *number = read_number(reader)?;
    }
    let [term, log_term, index, commit, commit_term, reject_hint] = numbers;
    let reject = reader.u8().filter(|flag| *flag <= 1)? == 1;
    let context = reader.sized().filter(|context| context.len() <= CONTEXT_BYTES_MAX)?.to_vec();
    let entries = read_entries(reader)?;
    let agreement =
        Agreement { kind, term, log_term, index, commit, commit_term, reject, reject_hint, context, entries };
    agreement.is_sound().then_some(agreement)
}

impl Agreement {
    /// A message of this kind with nothing in it.
    pub fn new(kind: Kind) -> Self {
        Self { kind, ..Self::default() }
    }

    /// What every sender keeps to, whatever state it is in. The library trusts these without looking.
    fn is_sound(&self) -> bool {
        // Term 0 is the library's mark of a message from inside of the same process.
        let local = matches!(self.kind, Kind::Propose | Kind::ReadIndex);
        let term = local == (self.term == 0);
        let content = match self.kind {
            // Only nothing has no term; to the library every place behind the log's end looks like that.
            Kind::Append => (self.index == 0) == (self.log_term == 0) && self.entries_follow(),
            Kind::Propose => {
                let command = |entry: &LogEntry| matches!(entry.payload, Payload::Command { .. });
                !self.entries.is_empty() && self.entries.iter().all(command)
            }
            Kind::ReadIndex | Kind::ReadIndexResponse => self.entries.is_empty() && !self.context.is_empty(),
            _ => self.entries.is_empty(),
        };
        term && content
    }

    /// The entries stand one after the other behind `index`, with terms that do not fall and are not beyond the sender's.
    fn entries_follow(&self) -> bool {
        let mut before = (self.index, self.log_term);
        self.entries.iter().all(|entry| {
            let follows = entry.index == before.0 + 1 && entry.term >= before.1 && entry.term <= self.term;
            before = (entry.index, entry.term);
            follows
        })
    }
}
