//! A host that asks to be let in, as the cluster reads it behind TLS (docs/protocol/wire.md, docs/design/hosts.md#joining).
//!
//! Input: the length of the request and the request.

use crate::streams::{block_on, speak};
use crate::{Dice, Outcome, Target, shape_of};
use raft_meta::{Candidacy, Command, MetaState, TokenRecord};
use std::sync::LazyLock;
use xsan_env::Mutex;
use xsan_env::Stream;
use xsan_env::runtime::BoxFuture;
use xsan_host::join::read_request;
use xsan_types::{ClusterId, NodeId};
use xsan_wire::join::{JoinService, JoinToken, serve};
use xsan_wire::{Ca, NodeKey};

/// See the module.
pub const TARGET: Target = Target { name: "join", sample, repair, run, ..Target::PLAIN };

const CLUSTER: ClusterId = ClusterId(7);
const SECRET: [u8; 16] = [9; 16];
static AUTHORITY: LazyLock<Ca> = LazyLock::new(|| Ca::new(CLUSTER).expect("a CA"));
static KEY: LazyLock<NodeKey> = LazyLock::new(|| NodeKey::new().expect("a key"));

fn sample(dice: &mut Dice) -> Vec<u8> {
    let rack = dice.pick(&["null", "\"r1\""]);
    let (number, key) = (dice.pick(&[1, 1, 1, 2]), KEY.public());
    let request = format!(
        r#"{{"version":1,"number":{number},"secret":{SECRET:?},"name":"h{number}","host":"h1.example","rack":{rack},"zone":null,"address":"h1:7400","public_key":{key:?},"replica":5,"replaces":false,"devices":1,"metadata_version":25,"brought":[],"accept_data_loss":false}}"#
    );
    let mut bytes = [&[0; 4], request.as_bytes()].concat();
    repair(&mut bytes);
    bytes
}

fn repair(bytes: &mut Vec<u8>) {
    if let Some((length, request)) = bytes.split_first_chunk_mut::<4>() {
        *length = (request.len() as u32).to_le_bytes();
    }
}

/// Lets in who shows token 1, as the cluster does, without a cluster.
#[derive(Default)]
struct Desk(Mutex<Option<Outcome>>);

impl JoinService for Desk {
    fn join(&self, request: Vec<u8>, _: String) -> BoxFuture<'static, Vec<u8>> {
        let admitted = read_request(&request, 1000).map(admit);
        let shape = shape_of(&admitted);
        let accepted = matches!(admitted, Ok(Ok(())));
        *self.0.lock() = Some(Outcome { accepted, shape });
        Box::pin(std::future::ready(b"{}".to_vec()))
    }
}

fn admit(candidacy: Candidacy) -> Result<(), raft_meta::MetaError> {
    let mut state = MetaState::new(CLUSTER, false);
    let token = TokenRecord { secret_hash: JoinToken::hash_of(&SECRET), expires_millis: 2000, uses_left: 1 };
    state.apply(&Command::AddToken { number: 1, token, now_millis: 0 }).expect("a token");
    state.check_candidacy(&candidacy)?;
    // A key that is none is refused here, not by a panic.
    AUTHORITY.issue(NodeId(1), &candidacy.public_key).ok();
    state.apply(&Command::AdmitNode(candidacy))?;
    assert_eq!(state.check(), Ok(()));
    Ok(())
}

fn run(bytes: &[u8]) -> Outcome {
    let desk = Desk::default();
    let (ours, theirs) = Stream::memory_pair(1 << 16);
    let served = block_on(async {
        let serve = async { serve(theirs, &desk, "h1:9".into()).await };
        tokio::join!(serve, speak(&ours, bytes, Dice::new(1))).0
    });
    let seen = desk.0.into_inner();
    seen.unwrap_or(Outcome { accepted: false, shape: shape_of(&served.map_err(|error| error.kind())) })
}
