//! `identity.json`, and the certificates and keys in it. docs/operate/daemon.md.

use crate::streams::block_on;
use crate::{Dice, Outcome, Target, shape_of};
use std::collections::BTreeMap;
use std::sync::LazyLock;
use xsan_env::OsRuntime;
use xsan_host::join::identity::Identity;
use xsan_types::{ClusterId, NodeId};
use xsan_wire::{Ca, NodeKey};

/// See the module.
pub const TARGET: Target = Target { name: "identity", sample, run, ..Target::PLAIN };

static SOUND: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let (cluster, node) = (ClusterId(7), NodeId(2));
    let (authority, key) = (Ca::new(cluster).expect("a CA"), NodeKey::new().expect("a key"));
    let identity = Identity {
        cluster,
        node,
        authority: authority.certificate_pem().to_owned(),
        certificate: authority.issue(node, key.public()).expect("a certificate"),
        key: key.pem(),
        peers: BTreeMap::from([(NodeId(1), "h1:7400".to_owned())]),
    };
    identity.text()
});

fn sample(_: &mut Dice) -> Vec<u8> {
    SOUND.clone()
}

fn run(bytes: &[u8]) -> Outcome {
    match Identity::parse(bytes) {
        Ok(identity) => {
            assert!(Identity::parse(&identity.text()).is_ok());
            Outcome::of(&block_on(async { identity.tls(&OsRuntime::current()).map(drop) }))
        }
        Err(error) => Outcome { accepted: false, shape: shape_of(&error.classify()) },
    }
}
