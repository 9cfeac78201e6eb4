//! Certificates are replaced while connections are open.

use crate::support::*;
use std::sync::Arc;
use xsan_env::Env;
use xsan_types::NodeId;
use xsan_wire::{Ca, Class, ConnectError, LinkState, NodeApi, NodeKey, Refusal, Tls};

fn of_generation(env: &Env, ca: &Ca, node: NodeId, generation: u64) -> Arc<Tls> {
    let key = NodeKey::new().expect("a key");
    let certificate = ca.issue_generation(node, key.public(), generation).expect("a certificate");
    Tls::new(env, CLUSTER, ca.certificate_pem(), &certificate, &key.pem()).expect("usable")
}

fn connected(env: &Env, ca: &Ca) -> (Pair, Arc<Tls>, Arc<Tls>) {
    let (client, server) = (tls(env, ca, CLIENT), tls(env, ca, SERVER));
    let ends = [(CLIENT, &client), (SERVER, &server)].map(|(node, tls)| endpoint(env, node).with_tls(Arc::clone(tls)));
    (pair_of(&ends[0], &ends[1]), client, server)
}

fn last_error(pair: &Pair) -> Option<Arc<ConnectError>> {
    Class::ALL.into_iter().find_map(|class| match pair.peer.state(class) {
        LinkState::Down { error, .. } => Some(error),
        _ => None,
    })
}

#[test]
fn no_call_fails_while_both_ends_rotate() {
    run(|env| async move {
        let ca = Ca::new(CLUSTER).expect("a CA");
        let (pair, client, server) = connected(&env, &ca);
        pair.node.held.send_replace(true);
        let rotate = async {
            pair.node.begun(1).await;
            client.replace_certificate(&of_generation(&env, &ca, CLIENT, 1));
            server.replace_certificate(&of_generation(&env, &ca, SERVER, 2));
            // The client has missed the server's second rotation.
            client.set_minimum_generations([(SERVER, 1)].into());
            server.set_minimum_generations([(CLIENT, 1)].into());
            let release = async { pair.node.held.send_replace(false) };
            futures::join!(pair.remote.devices(), release).0
        };
        let (outstanding, next) = futures::join!(pair.remote.devices(), rotate);
        assert!(outstanding.is_ok() && next.is_ok(), "{outstanding:?} {next:?}");
        assert_eq!(pair.direct.made.load(std::sync::atomic::Ordering::SeqCst), 2);
    });
}

#[test]
fn a_retired_certificate_is_refused_on_open_and_new_connections_in_both_directions() {
    run(|env| async move {
        let ca = Ca::new(CLUSTER).expect("a CA");
        for retired in [CLIENT, SERVER] {
            let (pair, client, server) = connected(&env, &ca);
            pair.remote.devices().await.expect("still valid");
            for tls in [client, server] {
                tls.set_minimum_generations([(retired, 1)].into());
            }
            for _ in 0..3 {
                assert!(pair.remote.devices().await.is_err());
            }
            assert_eq!(pair.node.asked(), 1);
            match (retired, last_error(&pair).as_deref()) {
                (CLIENT, Some(ConnectError::Refused(Refusal::Retired))) | (SERVER, Some(ConnectError::Tls(_))) => {}
                other => panic!("{other:?}"),
            }
        }
    });
}
