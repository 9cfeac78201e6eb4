//! The decoders and the pure rules behind them, for the fuzzer. Each describes what it has accepted, and panics only on a bug.

use crate::chunks::{CHUNK_BLOCKS, Chunk};
use crate::invitation::Invitation;
use crate::protocol::{FRAME_WITHIN, Frame, Link, Offer, Request, Summary};
use crate::records::{Group, Guest, Marks, Peer, Role};
use crate::replica::arrange;
use crate::{Result, status};
use raft_meta::{MetaState, Record};
use std::fmt::Debug;
use xsan_env::Env;
use xsan_types::{BLOCK_BYTES, ClusterId};

/// What a message is expected to be.
#[derive(Clone, Copy, Debug)]
pub enum Expected {
    /// A request.
    Request,
    /// The reply to `list`.
    Groups,
    /// The reply to a `round` that has named point 1.
    Offer,
}

/// The first frame of a connection. A chunk is for a volume of 4 GiB.
pub async fn frame(env: Env, bytes: &[u8], expected: Expected) -> Result<String> {
    let mut link = Link { env, peer: "west".to_owned(), stream: Box::new(std::io::Cursor::new(bytes.to_vec())) };
    let decoded = match (link.receive(FRAME_WITHIN).await?, expected) {
        (Frame::Chunk(body), _) => Chunk::decode(&body, 1 << 20, true).map(|chunk| {
            assert!(chunk.blocks() <= 1 << 20 && chunk.data.len() as u64 <= CHUNK_BLOCKS * BLOCK_BYTES);
            assert_eq!(Chunk::decode(&chunk.clone().encode(), 1 << 20, true).as_ref(), Some(&chunk));
            format!("{:?}", chunk.runs)
        }),
        (Frame::Message(body), Expected::Request) => serde_json::from_slice::<Request>(&body)
            .ok()
            .map(|request| format!("{:?}", std::mem::discriminant(&request))),
        (Frame::Message(body), Expected::Groups) => {
            let summaries: Vec<Summary> = link.reply(&body)?;
            summaries.iter().all(Summary::is_valid).then(|| summaries.iter().map(observe).collect())
        }
        (Frame::Message(body), Expected::Offer) => {
            Some(link.reply::<Offer>(&body)?).filter(|offer| arrange::is_valid(offer, &[1])).map(|it| format!("{it:?}"))
        }
    };
    decoded.ok_or_else(|| link.malformed("frame"))
}

fn observe(summary: &Summary) -> String {
    let observed = [Role::Primary, Role::Demoted { last: None }, Role::REPLICA].map(|role| {
        let mut group = Group::new(summary.id, "west", role, summary.settings.clone(), 1);
        group.observe(Some(summary));
        use_group(group)
    });
    observed.concat()
}

fn use_group(mut group: Group) -> String {
    let (info, fault) = status::info(&MetaState::new(ClusterId(1), false), "g", &group, 1 << 40);
    let problem = status::problem(&group, &info, fault, 1 << 40);
    group.expire_points(1 << 40);
    group.confirm(&[2]);
    group.become_primary(group.next_epoch());
    format!("{:?} {} {:?} ", info.role, info.state_in_text(), problem.map(|problem| problem.code))
}

/// An invitation. Returns it as it is printed.
pub fn invitation(text: &str) -> Result<String> {
    let invitation = Invitation::parse(text)?;
    assert!(Invitation::parse(&invitation.to_string()).is_ok_and(|again| again == invitation));
    Ok(invitation.to_string())
}

/// A record: a group, a peer, a guest or the marks of a group, by `kind`.
pub fn record(kind: u8, bytes: &[u8]) -> Option<String> {
    fn decode<R: Record + PartialEq + Debug>(bytes: &[u8]) -> Option<R> {
        let record = postcard::from_bytes::<R>(bytes).ok()?;
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&record).expect("encoded")).as_ref(), Ok(&record));
        Some(record)
    }
    match kind % 4 {
        0 => decode::<Group>(bytes).map(|group| format!("{group:?}") + &use_group(group)),
        1 => decode::<Peer>(bytes).map(|peer| format!("{peer:?}")),
        2 => decode::<Guest>(bytes).map(|guest| format!("{guest:?}")),
        _ => decode::<Marks>(bytes).map(|marks| format!("{marks:?}")),
    }
}
