//! The requests between sites, and their framing (docs/protocol/replication.md). They are JSON: fields are added, never changed.

use crate::records::{Guest, Key, PointId, Report, Role, Settings};
use crate::{Result, refused};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::Range;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use xsan_api::{ApiError, Labels};
use xsan_cluster::ClusterError;
use xsan_env::Env;
use xsan_types::ErrorKind;
use xsan_wire::site::Duplex;

const FRAME_BYTES_MAX: usize = 2 << 20;
const TEXT_CHARS_MAX: usize = 600;
/// How long a frame may take. A round waits for checkpoints, and a read for hosts that are offline.
pub(crate) const FRAME_WITHIN: Duration = Duration::from_secs(150);

/// The first byte of a frame.
const MESSAGE: u8 = 0;
const CHUNK: u8 = 1;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Accepts an invitation.
    Pair {
        secret: [u8; 16],
        addresses: Vec<String>,
    },
    /// Returns a [`Summary`] of each group that names the caller.
    List {},
    /// Confirms the points that the caller `has`, and returns an [`Offer`].
    Round {
        group: u64,
        epoch: u64,
        has: Vec<PointId>,
        /// A site sends none before feature version 26.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        report: Option<Report>,
    },
    /// Only confirms them.
    Acknowledge {
        group: u64,
        has: Vec<PointId>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        report: Option<Report>,
    },
    /// Chunks precede the reply.
    Read(Read),
    /// Returns a [`Digest`](crate::digests::Digest) for each unit.
    Digests(Digests),
    HandOver {
        group: u64,
        point: PointId,
    },
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Read {
    pub group: u64,
    pub point: PointId,
    pub base: Option<PointId>,
    pub volume: Key,
    pub offset: u64,
    /// Bytes per second.
    pub limit: Option<u64>,
    /// The block before which it ends. Only a read that has one accepts lost runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<u64>,
    /// The blocks that the caller lacks, in order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<Vec<Range<u64>>>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Digests {
    pub group: u64,
    pub point: PointId,
    pub volume: Key,
    pub blocks: Vec<Range<u64>>,
    /// The blocks of one digest.
    pub unit: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub id: u64,
    pub name: String,
    pub role: Role,
    pub epoch: u64,
    pub settings: Settings,
    pub fault: Option<String>,
    /// A replica sends none, nor does release 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub startup: Option<Startup>,
    /// The sender starts the guests that its peer hands over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_handovers: bool,
}

/// What a site says of a group's guest. It is also stored, so a changed field is a changed format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Startup {
    pub order: u16,
    pub runs: bool,
    pub handover: Option<Handover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    pub number: u64,
    pub starts: bool,
}

impl Summary {
    pub fn is_valid(&self) -> bool {
        self.name.parse::<raft_meta::Name>().is_ok() && self.settings.check().is_ok()
    }
}

/// The newest point of a primary. It equals its base if the replica has it already.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub point: PointId,
    pub base: Option<PointId>,
    /// How long before the request the primary is known to have had this content.
    pub age_millis: u64,
    /// The site is demoted, and has nothing newer.
    pub is_last: bool,
    pub volumes: Vec<OfferedVolume>,
    pub guest: Option<Guest>,
    /// Why the point lacks something of that guest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<String>,
    /// Both sites have feature version 26, so reads can compare and skip blocks.
    #[serde(default)]
    pub can_compare: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OfferedVolume {
    pub key: Key,
    pub name: String,
    pub size: u64,
    pub has_base: bool,
    #[serde(default)]
    pub is_suspect: bool,
    /// The point lacks it, because the primary could not open it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_omitted: bool,
    pub is_encrypted: bool,
    /// Its settings. Release 0.3.0 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traits: Option<xsan_api::VolumeTraits>,
    /// It has the state of the group's guest, under this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_key: Option<xsan_cluster::points::StateKey>,
    pub is_restricted: bool,
    /// The grants of a restricted volume. Release 0.3.0 does not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<Vec<xsan_api::Grant>>,
    pub labels: Labels,
}

pub(crate) enum Frame {
    Message(Vec<u8>),
    Chunk(Vec<u8>),
}

/// Text of another site, fit for terminals and records.
pub(crate) fn sanitized(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

/// A connection to another site.
pub(crate) struct Link {
    pub env: Env,
    /// Its name, for errors.
    pub peer: String,
    pub stream: Box<dyn Duplex>,
}

impl Link {
    pub fn malformed(&self, what: &str) -> ClusterError {
        let message = format!("site {} has sent a malformed {what}, which was ignored", self.peer);
        refused(ErrorKind::Corrupt, message, "check the release and the health of that site")
    }

    fn broken(&self, error: Option<io::Error>) -> ClusterError {
        let cause = error.map_or_else(|| "it did not respond in time".to_owned(), |error| error.kind().to_string());
        let message = format!("the connection to site {} failed: {cause}", self.peer);
        refused(ErrorKind::Unavailable, message, "check that site and the link")
    }

    async fn send_frame(&mut self, kind: u8, body: &[u8]) -> Result<()> {
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        let frame = [&[kind][..], &length, body].concat();
        let sent = async {
            self.stream.write_all(&frame).await?;
            self.stream.flush().await
        };
        match self.env.timeout(FRAME_WITHIN, sent).await {
            Some(Ok(())) => Ok(()),
            failed => Err(self.broken(failed.and_then(Result::err))),
        }
    }

    pub async fn send(&mut self, message: &impl Serialize) -> Result<()> {
        self.send_frame(MESSAGE, &serde_json::to_vec(message).expect("messages can be encoded")).await
    }

    pub async fn send_chunk(&mut self, chunk: &[u8]) -> Result<()> {
        self.send_frame(CHUNK, chunk).await
    }

    pub async fn receive(&mut self, within: Duration) -> Result<Frame> {
        let received = async {
            let (kind, length) = (self.stream.read_u8().await?, self.stream.read_u32_le().await? as usize);
            if kind > CHUNK || length > FRAME_BYTES_MAX {
                return Ok(None);
            }
            let mut body = vec![0; length];
            self.stream.read_exact(&mut body).await?;
            Ok(Some(if kind == CHUNK { Frame::Chunk(body) } else { Frame::Message(body) }))
        };
        match self.env.timeout(within, received).await {
            Some(Ok(frame)) => frame.ok_or_else(|| self.malformed("frame")),
            failed => Err(self.broken(failed.and_then(Result::err))),
        }
    }

    /// Decodes a reply. The peer's error keeps its kind, and says where it is from.
    pub fn reply<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T> {
        let reply: Result<T, ApiError> = serde_json::from_slice(body).map_err(|_| self.malformed("reply"))?;
        reply.map_err(|error| {
            let next_step =
                error.next_step.as_deref().map(|step| format!("at site {}: {}", self.peer, sanitized(step)));
            let message = format!("site {} reports: {}", self.peer, sanitized(&error.message));
            refused(error.error_kind(), message, next_step.unwrap_or_default())
        })
    }

    pub async fn call<T: DeserializeOwned>(&mut self, request: &Request, within: Duration) -> Result<T> {
        self.send(request).await?;
        match self.receive(within).await? {
            Frame::Message(body) => self.reply(&body),
            Frame::Chunk(_) => Err(self.malformed("reply")),
        }
    }
}
