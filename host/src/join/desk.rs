//! Lets hosts in.

use super::messages::{Admitted, JoinAnswer, JoinRequest};
use super::new_disks::check_count;
use super::refused;
use crate::error::ClusterError;
use crate::host::Host;
use raft_meta::format::SNAPSHOT_VERSION_UNTOLD;
use raft_meta::{Candidacy, Command, Consensus, MetaError, Outcome, ShownToken};
use std::sync::Weak;
use xsan_env::runtime::BoxFuture;
use xsan_types::{ErrorKind, NodeId};
use xsan_wire::Ca;
use xsan_wire::join::{JoinService, JoinToken};

/// Lets hosts in that show a token.
pub struct JoinDesk(pub Weak<Host>);

impl JoinService for JoinDesk {
    fn join(&self, request: Vec<u8>, from: String) -> BoxFuture<'static, Vec<u8>> {
        let host = Weak::clone(&self.0);
        Box::pin(async move {
            let admitted = match host.upgrade() {
                Some(host) => admit(&host, &request, &from).await,
                None => Err(ClusterError::Closing),
            };
            let answer = match admitted {
                Ok(admitted) => JoinAnswer::Admitted(admitted),
                Err(error) => {
                    tracing::warn!(from, %error, "a host was not let in");
                    // It is cut off from the majority, or closing: that says nothing about the host.
                    let retry = matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Closed);
                    JoinAnswer::Refused { message: error.to_string(), retry }
                }
            };
            serde_json::to_vec(&answer).unwrap_or_default()
        })
    }
}

/// What a host's request says, as the metadata wants it, how many devices it brings, and which version of the metadata it knows.
///
/// # Errors
/// It cannot be read.
pub fn read_request(request: &[u8], now_millis: u64) -> Result<(Candidacy, Option<usize>, u16), ClusterError> {
    let request: JoinRequest = serde_json::from_slice(request)
        .map_err(|error| ClusterError::Invalid(format!("the request cannot be read: {error}")))?;
    let candidacy = Candidacy {
        token: Some(ShownToken { number: request.number, secret_hash: JoinToken::hash_of(&request.secret) }),
        now_millis,
        name: request.name,
        host: request.host,
        rack: request.rack,
        zone: request.zone,
        address: request.address,
        public_key: request.public_key,
        replica: request.replica,
        replaces: request.replaces,
    };
    Ok((candidacy, request.devices, request.metadata_version))
}

async fn admit(host: &Host, request: &[u8], from: &str) -> Result<Admitted, ClusterError> {
    let (candidacy, devices, version) = read_request(request, host.env().wall_millis())?;
    if host.view().version() > version.max(SNAPSHOT_VERSION_UNTOLD) {
        let text =
            "the release of xsan on this host is too old for the cluster: install the one that its other hosts run";
        return Err(ClusterError::Invalid(text.into()));
    }
    let public_key = candidacy.public_key.clone();
    let node = propose_node(host.group(), candidacy, devices).await?;
    let view = host.view();
    let Some(authority) = &view.hosts.authority else {
        return Err(ClusterError::Invalid("the cluster has no certificate authority".into()));
    };
    let ca = Ca::from_pem(view.cluster, &authority.key, &authority.certificate).map_err(refused)?;
    let certificate = ca.issue(node, &public_key).map_err(refused)?;
    let peers = view.hosts.nodes.iter().filter(|&(&id, _)| id != node);
    let mut devices: Vec<_> = view.devices_of(node).collect();
    devices.sort_by_key(|device| std::cmp::Reverse(device.capacity));
    tracing::info!(%node, from, "a host joins the cluster");
    Ok(Admitted {
        node,
        authority: authority.certificate.clone(),
        certificate,
        peers: peers.map(|(&id, record)| (id, record.address.clone())).collect(),
        devices: devices.iter().map(|device| device.id).collect(),
    })
}

/// Has the cluster admit a host that shows what lets it in. What anybody could send does not reach the log. `devices`: how many it has,
/// if it said so.
async fn propose_node(
    consensus: &dyn Consensus,
    candidacy: Candidacy,
    devices: Option<usize>,
) -> Result<NodeId, ClusterError> {
    if candidacy.replaces || consensus.view().check_candidacy(&candidacy).is_err() {
        // The token, or the node that it let in, may be younger than what this replica knows.
        consensus.read_barrier().await?;
        consensus.view().check_candidacy(&candidacy)?;
    }
    if candidacy.replaces {
        let (view, name) = (consensus.view(), candidacy.name.as_str());
        let Some(old) = view.node_named(name) else {
            let text = format!(
                "no node is called {name}: whoever replaces a lost one takes its name, `--replace --name LOST`"
            );
            return Err(ClusterError::Invalid(text));
        };
        if let Some(here) = devices {
            // Before the old node is gone for good.
            check_count(view.devices_of(old.id).count(), here)?;
        }
    }
    let name = candidacy.name.clone();
    let refusal = match consensus.propose(Command::AdmitNode(candidacy)).await {
        Ok(Outcome::Node(node)) => return Ok(node),
        Ok(_) => "the metadata answered another command".to_owned(),
        Err(MetaError::NameTaken) => {
            format!("the name is taken: give another `--name`, or `--replace` if {name} is lost")
        }
        Err(MetaError::NotDown(_)) => format!("{name} is not down: it cannot be replaced"),
        Err(error) => return Err(error.into()),
    };
    Err(ClusterError::Invalid(refusal))
}

#[cfg(test)]
mod tests {
    use super::super::tests::CLUSTER;
    use super::*;
    use raft_meta::{MetaState, TokenRecord};
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex};
    use tokio::sync::watch;

    const SECRET: [u8; 32] = [7; 32];

    /// A replica that knows what its group does only after a barrier.
    struct Late {
        view: Mutex<Arc<MetaState>>,
        newest: Arc<MetaState>,
        proposed: AtomicUsize,
    }

    impl Late {
        fn new() -> Self {
            let mut newest = MetaState::new(CLUSTER, true);
            let view = Mutex::new(Arc::new(newest.clone()));
            let token = TokenRecord { secret_hash: SECRET, expires_millis: 1_000, uses_left: 1 };
            newest.apply(&Command::AddToken { number: 1, token, now_millis: 0 }).expect("added");
            Self { view, newest: Arc::new(newest), proposed: AtomicUsize::new(0) }
        }
    }

    impl Consensus for Late {
        fn propose(&self, _: Command) -> BoxFuture<'static, Result<Outcome, MetaError>> {
            self.proposed.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Ok(Outcome::Node(NodeId(1))) })
        }

        fn read_barrier(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
            *self.view.lock().expect("not poisoned") = Arc::clone(&self.newest);
            Box::pin(async { Ok(1) })
        }

        fn view(&self) -> Arc<MetaState> {
            Arc::clone(&self.view.lock().expect("not poisoned"))
        }

        fn subscribe(&self) -> watch::Receiver<u64> {
            unreachable!("nobody follows it")
        }

        fn snapshot(&self) -> BoxFuture<'static, Result<u64, MetaError>> {
            unreachable!("nobody asks for one")
        }
    }

    fn candidacy(secret_hash: [u8; 32]) -> Candidacy {
        Candidacy {
            token: Some(ShownToken { number: 1, secret_hash }),
            now_millis: 10,
            name: "a".parse().expect("a name"),
            host: "a".parse().expect("a name"),
            rack: None,
            zone: None,
            address: "a:7400".into(),
            public_key: vec![1],
            replica: 5,
            replaces: false,
        }
    }

    #[tokio::test]
    async fn a_token_that_lets_nobody_in_never_reaches_the_log() {
        let group = Late::new();
        let error = propose_node(&group, candidacy([8; 32]), None).await.expect_err("refused");
        assert_eq!(error.to_string(), MetaError::TokenUnknown.to_string());
        let long = Candidacy { address: "x".repeat(256), ..candidacy(SECRET) };
        let error = propose_node(&group, long, None).await.expect_err("refused");
        assert_eq!(error.to_string(), MetaError::TextTooLong.to_string());
        assert_eq!(group.proposed.load(Ordering::Relaxed), 0);
        // A token that this replica has not heard of yet is looked for once more.
        let group = Late::new();
        assert_eq!(propose_node(&group, candidacy(SECRET), None).await.expect("admitted"), NodeId(1));
        assert_eq!(group.proposed.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_desk_that_closes_says_that_others_may_answer() {
        let answer = JoinDesk(Weak::new()).join(Vec::new(), "somewhere".into()).await;
        let answer = serde_json::from_slice(&answer).expect("readable");
        assert!(matches!(answer, JoinAnswer::Refused { retry: true, .. }));
    }
}
