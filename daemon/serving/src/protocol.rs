//! The requests that hosts send to the owner of a volume (docs/design/ownership.md#owners). Fields are added, never changed.

use crate::data_loss::KnownLoss;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use xsan_api::{DisconnectedClient, Unreadable, kind_name};
use xsan_cluster::rpc::{Operation, Request};
use xsan_cluster::{ClusterError, refused, request};
use xsan_types::{ErrorKind, VolumeId};
use xsan_wire::Class;

/// The error for a request that reached a former owner.
pub(crate) fn moved() -> ClusterError {
    failure("the volume has just moved to another node; try again".into(), Some(kind_name(ErrorKind::Fenced)))
}

/// The error that a response describes. One without a `kind` is invalid.
pub(crate) fn failure(message: String, kind: Option<&str>) -> ClusterError {
    use ErrorKind::{Closed, Corrupt, Exists, Fenced, Internal, Invalid, NoSpace, NotFound, Unavailable};
    let kinds = [NotFound, Exists, NoSpace, Unavailable, Fenced, Corrupt, Closed, Internal];
    let known = kinds.into_iter().find(|known| kind == Some(kind_name(*known)));
    match known.unwrap_or(Invalid) {
        Invalid => ClusterError::Invalid(message),
        // That host is shutting down, not this one.
        Closed => moved(),
        kind => refused(kind, message, "see `xsan health`"),
    }
}

fn kind_of(error: &ClusterError) -> Option<String> {
    Some(kind_name(error.kind()).to_owned())
}

/// Writes a checkpoint while guests continue, so that a following handover or snapshot is short.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Prepare {
    pub volume: VolumeId,
}
request!(Prepare -> Reply);

/// Hands the volume over to the sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Release {
    pub volume: VolumeId,
    /// Whether to disconnect its clients instead of refusing.
    pub force: bool,
    /// Whether read-only clients count as a reason to refuse.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub counts_readers: bool,
    /// The sender has a running guest that was disconnected from the volume. Clients that came later and have not written yield to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumes: bool,
}
request!(Release -> Reply);

/// Asks the receiver to become the owner of a volume that has a service address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Serve {
    pub volume: VolumeId,
}
request!(Serve -> Reply);

/// Changes the size of the volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ChangeSize {
    /// The volume.
    pub volume: VolumeId,
    /// The new size in bytes.
    pub size: u64,
    /// A larger volume keeps its size. A later request may have overtaken this one.
    pub only_grows: bool,
}

impl Request for ChangeSize {
    const OPERATION: Operation = Operation::Resize;
    type Response = Reply;
}

/// A request that must not affect a client that arrives after it was sent. Without a condition, it is executed at once.
#[derive(Serialize, Deserialize)]
pub(crate) struct Guarded<R> {
    #[serde(flatten)]
    pub request: R,
    /// See [`Confirmations`](crate::guard::Confirmations).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intent: Option<u64>,
    /// The admission counter of the volume must not be higher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub admissions: Option<u64>,
}

impl<R: Request> Request for Guarded<R> {
    const OPERATION: Operation = R::OPERATION;
    type Response = GuardedReply;
}

/// The response to [`Guarded`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum GuardedReply {
    /// Nothing was done. The sender repeats the request with this intent, if it is still wanted.
    Confirm {
        intent: u64,
    },
    Executed(Reply),
}

/// Closes the connections of the volume's clients, so that they reconnect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reconnect {
    pub volume: VolumeId,
}
request!(Reconnect -> Reply);

/// Returns the receiver's clients of a volume. Any host can have some, so it goes to all.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clients {
    pub volume: VolumeId,
    /// What else the receiver does.
    pub action: ClientsAction,
}
request!(Clients -> KnownClients);

/// The effect of a [`Clients`] request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ClientsAction {
    /// None.
    List,
    /// Releases disconnected clients. The response lists only those.
    Release {
        /// The ID of one; `None` selects all.
        id: Option<String>,
    },
    /// Removes the clients that have left from the metadata, without the usual delay.
    Record,
    /// Probes the TCP clients that may write. It needs feature version 26.
    Probe,
    /// Closes all connections that are fenced or lack a grant, and records the clients of the others. It responds when the
    /// requests of the volume's fenced clients have ended. It needs feature version 26.
    Expel,
}

/// The response to [`Clients`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct KnownClients {
    /// The number of connections.
    pub connected: usize,
    /// The clients that have none.
    pub disconnected: Vec<DisconnectedClient>,
}

/// Pins a checkpoint: a snapshot that has no name yet.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pin {
    pub volume: VolumeId,
}
request!(Pin -> Pinned);

/// Returns the bytes that only one snapshot holds, by the number of that snapshot's root segment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotSpace {
    pub volume: VolumeId,
}
request!(SnapshotSpace -> BTreeMap<u64, u64>);

/// Returns whether a volume is known to equal one of its snapshots.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct IsUnchanged {
    pub volume: VolumeId,
    pub snapshot: String,
}
request!(IsUnchanged -> bool);

/// Performs one step of a group snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HoldVolume {
    pub volume: VolumeId,
    /// A random number that identifies this volume and attempt.
    pub ticket: u64,
    /// [`HoldVolume::HOLD`], then [`HoldVolume::CUT`], then [`HoldVolume::GO_ON`].
    pub step: u8,
}
request!(HoldVolume -> Pinned);

impl HoldVolume {
    /// Pauses writes.
    pub const HOLD: u8 = 1;
    /// Cuts the log.
    pub const CUT: u8 = 2;
    /// Resumes writes, and responds when the checkpoint is pinned.
    pub const GO_ON: u8 = 3;
}

/// Returns the ranges that are known to be lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Lost {
    pub volume: VolumeId,
}
request!(Lost -> KnownLoss);

/// Reads the volume for a short time, and returns the ranges that cannot be read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct FindUnreadable {
    pub volume: VolumeId,
    /// The offset of the first byte.
    pub from: u64,
}
request!(FindUnreadable -> Result<Unreadable, String>);

/// Returns the allocation map for a client of another host: the length of each extent, and whether it is a hole.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Allocation {
    pub volume: VolumeId,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// The most extents to return.
    pub extents_max: usize,
}
request!(Allocation -> Vec<(u64, bool)>);

/// Reads for a client of another host. The response is the data itself, not JSON. It is empty if the data is unreadable.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Read {
    pub volume: VolumeId,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes, at most 1 MiB.
    pub length: u32,
}

xsan_cluster::request!(Read -> raw Class::Guest);

/// The response to a request that returns no value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// It succeeded, or there was nothing to do.
    Done,
    /// The volume is in use.
    InUse {
        /// The number of its clients.
        clients: usize,
    },
    /// The volume is being opened or handed over; ask again.
    Busy,
    /// It failed.
    Failed {
        /// The reason.
        message: String,
        /// The [`kind_name`] of the error, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kind: Option<String>,
    },
}

impl Reply {
    /// Like `from`, but keeps the kind of the error.
    pub(crate) fn of(result: Result<(), ClusterError>) -> Self {
        result.map_or_else(|error| Self::Failed { message: error.to_string(), kind: kind_of(&error) }, |()| Self::Done)
    }
}

impl<T, E: Display> From<Result<T, E>> for Reply {
    fn from(result: Result<T, E>) -> Self {
        result.map_or_else(|error| Self::Failed { message: error.to_string(), kind: None }, |_| Self::Done)
    }
}

/// The response to [`Pin`] and [`HoldVolume`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Pinned {
    /// The number of the segment that holds the pinned root; 0 for a step that pins nothing.
    Root(u64),
    /// It failed.
    Failed {
        /// The reason.
        message: String,
        /// The [`kind_name`] of the error, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        kind: Option<String>,
    },
}

impl Pinned {
    pub(crate) fn of(result: Result<u64, ClusterError>) -> Self {
        result.map_or_else(|error| Self::Failed { message: error.to_string(), kind: kind_of(&error) }, Self::Root)
    }

    /// The inverse of [`Pinned::of`].
    pub(crate) fn into_result(self) -> Result<u64, ClusterError> {
        match self {
            Self::Root(root) => Ok(root),
            Self::Failed { message, kind } => Err(failure(message, kind.as_deref())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire<R: Request>(request: &R) -> String {
        format!("{} {:?} {}", R::OPERATION as u16, R::CLASS, serde_json::to_string(request).expect("JSON"))
    }

    #[test]
    fn an_error_of_the_owner_keeps_its_kind() {
        let received = |bytes| Pin::decode(bytes).expect("a response").into_result().expect_err("an error").kind();
        let timed_out = Pinned::of(Err(lsm_block::VolumeError::TimedOut.into()));
        assert_eq!(received(Pin::encode(timed_out).expect("JSON")), ErrorKind::Unavailable);
        assert_eq!(received(Pin::encode(Pinned::of(Err(moved()))).expect("JSON")), ErrorKind::Fenced);
    }

    #[test]
    fn guarded_requests_keep_their_bytes() {
        let (old, new) = (r#"{"volume":7,"force":true}"#, r#"{"volume":7,"force":true,"intent":0}"#);
        let Guarded::<Release> { request, intent, admissions } = serde_json::from_str(old).expect("a request");
        assert_eq!(
            (intent, wire(&Guarded { request, intent: Some(0), admissions })),
            (None, format!("3 Control {new}"))
        );
        assert!(serde_json::from_str::<Release>(new).expect("a request").force);
        for (reply, bytes) in [
            (GuardedReply::Executed(Reply::Done), r#""done""#),
            (GuardedReply::Executed(Reply::InUse { clients: 2 }), r#"{"in_use":{"clients":2}}"#),
            (GuardedReply::Confirm { intent: u64::MAX }, r#"{"intent":18446744073709551615}"#),
        ] {
            assert_eq!(Guarded::<Release>::decode(bytes.into()).as_ref(), Some(&reply));
            assert_eq!(Guarded::<Release>::encode(reply), Some(bytes.into()));
        }
    }

    #[test]
    fn requests_keep_the_numbers_and_bytes_of_released_hosts() {
        let volume = VolumeId(7);
        for (now, released) in [
            (wire(&xsan_cluster::member::Report), "2 Control null"),
            (
                wire(&Release { volume, force: true, counts_readers: false, resumes: false }),
                r#"3 Control {"volume":7,"force":true}"#,
            ),
            (
                wire(&ChangeSize { volume, size: 9, only_grows: false }),
                r#"4 Control {"volume":7,"size":9,"only_grows":false}"#,
            ),
            (wire(&Serve { volume }), r#"5 Control {"volume":7}"#),
            (wire(&Read { volume, offset: 1, length: 2 }), r#"6 Guest {"volume":7,"offset":1,"length":2}"#),
            (wire(&Prepare { volume }), r#"7 Control {"volume":7}"#),
            (wire(&Reconnect { volume }), r#"10 Control {"volume":7}"#),
            (wire(&Lost { volume }), r#"12 Control {"volume":7}"#),
            (wire(&Pin { volume }), r#"13 Control {"volume":7}"#),
            (wire(&SnapshotSpace { volume }), r#"14 Control {"volume":7}"#),
            (wire(&HoldVolume { volume, ticket: 5, step: 1 }), r#"15 Control {"volume":7,"ticket":5,"step":1}"#),
            (wire(&FindUnreadable { volume, from: 3 }), r#"17 Control {"volume":7,"from":3}"#),
        ] {
            assert_eq!(now, released);
        }
        assert_eq!(Read::encode(vec![0, 255]), Some(vec![0, 255]), "data is not JSON");
        assert_eq!(Release::decode(br#"{"in_use":{"clients":2}}"#.to_vec()), Some(Reply::InUse { clients: 2 }));
        assert_eq!(Pin::encode(Pinned::Root(4)), Some(br#"{"root":4}"#.to_vec()));
    }
}
