//! A change applies all that it names, and nothing else.

use super::*;
use raft_meta::options::ENCRYPT;
use raft_meta::{AckPolicy, Creation, Name, NewObject, NodeState};
use xsan_types::{DeviceId, NodeId, PoolId, Scheme, VolumeId};

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

/// A host with a pool, which loses its quorum after this many further commands.
pub(super) async fn host_with_pool(proposals: usize) -> (Arc<Host>, Client) {
    let (host, anonymous) = Host::start();
    let client = anonymous.with_token(&host.token("a", Role::Admin, host.env.wall_millis()).await);
    let (node, scheme, ack) = (NodeId(1), Scheme::replica(1).expect("a scheme"), AckPolicy::Replicated);
    let commands = [
        Command::AddNode { name: name("n1"), host: name("h1"), rack: None, zone: None },
        Command::AddDevice { device: DeviceId(1), node, capacity: 1 << 30 },
        Command::SetNodeState { node, state: NodeState::Up },
        Command::CreatePool { name: name("p"), scheme, failure_domain: None, pg_count: Some(1), ack },
    ];
    *host.proposals.lock().expect("locked") = commands.len() + proposals;
    for command in commands {
        host.propose(command).await.expect("applied");
    }
    (host, client)
}

#[tokio::test]
async fn a_lost_quorum_leaves_no_plain_volume_in_place_of_an_encrypted_one() {
    let object = NewObject::Volume { pool: PoolId(1), size: 4096, ack: None, policy: None, mark: None, address: None };
    let creation = Creation { name: name("v"), object, options: [(ENCRYPT, Some(1))].into() };
    for proposals in 0..=1 {
        let (host, _) = host_with_pool(proposals).await;
        let is_created = crate::commit::commit(&*host, creation.clone(), &()).await.is_ok();
        let view = host.view();
        assert_eq!(view.volume_named("v").map(|volume| view.encrypts(volume.id)), is_created.then_some(true));
        assert_eq!(is_created, proposals == 1);
    }
}

#[tokio::test]
async fn a_new_service_address_keeps_the_interface_unless_it_names_one() {
    let (host, client) = host_with_pool(10).await;
    let interface = || host.view().addresses.get(&VolumeId(1)).expect("an address").place.interface.clone();
    let volume = json!({ "name": "v", "size": 4096, "address": { "address": "10.0.0.1/24", "interface": "eth1" } });
    for (route, body, expected) in [
        ("POST /v1/volumes", volume, Some("eth1")),
        ("POST /v1/volumes/v/address", json!({ "address": "10.0.0.2/24" }), Some("eth1")),
        ("POST /v1/volumes/v/address", json!({ "address": "10.0.0.2/24", "interface": "" }), None),
    ] {
        assert_eq!(outcome(&client, route, &body).await, "");
        assert_eq!(interface().as_deref(), expected, "{body}");
    }
}
