//! A host that joins with a token.

use super::callback::no_answer;
use super::identity::{Identity, SECRET_MODE};
use super::messages::{Admitted, JoinAnswer, JoinRequest, WitnessRequest};
use super::new_disks::NewDisks;
use super::{Mute, Place, begin, discard, meta_directory, refused, write_settings};
use raft_meta::format::FEATURE_VERSION;
use raft_meta::{FormatError, GroupOptions, RaftGroup, ReplicaId};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::connectivity::Resolved;
use xsan_cluster::connectivity::links::Links;
use xsan_cluster::error::ClusterError;
use xsan_env::{BufPool, Env, input};
use xsan_types::{ClusterId, DeviceId, NodeId};
use xsan_wire::NodeKey;
use xsan_wire::config::Endpoint;
use xsan_wire::join::JoinToken;

/// How long the cluster has to let a host in.
pub(super) const JOIN_FOR: Duration = Duration::from_secs(30);
/// How long a node of the cluster has to show itself to a host that was let in.
const FOUND_WITHIN: Duration = Duration::from_secs(2);
/// How long the search is repeated. One call fails after a short silence, which a busy node can cause.
const SEARCH_FOR: Duration = Duration::from_secs(15);
const SEARCH_PAUSE: Duration = Duration::from_millis(500);
const JOINING_FILE: &str = "joining.json";

/// What a host on its way in must remember.
#[derive(Serialize, Deserialize)]
pub(super) struct Joining {
    key: String,
    pub public: Vec<u8>,
    /// What it was let in as: disks that were formatted for this node are its own when it tries again.
    node: Option<NodeId>,
}

/// How a host joins.
#[derive(Clone, Copy, Debug, Default)]
pub struct JoinOptions {
    /// It takes over from the node of its name, which is down.
    pub replaces: bool,
    /// Blank disks may replace devices that volumes still need.
    pub accept_data_loss: bool,
}

/// What a host has become.
#[derive(Clone, Debug)]
pub struct Joined {
    /// Devices whose disks it brought with their data.
    pub kept: Vec<DeviceId>,
    /// For the operator.
    pub warnings: Vec<String>,
}

/// Makes `place` a node of the cluster that `token` is of; any of `peers` may let it in. With `replaces` it takes over from the
/// node of its name, which is down. What is wrong with its disks is found before the cluster is asked.
///
/// # Errors
/// The directory is a member's; nobody answers; the cluster refuses; a disk is neither blank nor of this cluster. `WouldLoseData`:
/// nothing was changed.
pub async fn join(
    is_witness: bool,
    env: &Env,
    place: &Place,
    token: &JoinToken,
    peers: &[String],
    JoinOptions { replaces, accept_data_loss }: JoinOptions,
) -> Result<Joined, ClusterError> {
    let _lock = begin(env, place).await?;
    let mut joining = joining_key(&place.dir)?;
    let cluster = token.cluster();
    let mut disks = NewDisks::open(env, place, Some(cluster), joining.node.map(|node| (cluster, node))).await?;
    if replaces && !is_witness && disks.makes_file() && place.device_bytes.is_none() {
        return Err(refused(format!(
            "no disk was specified, so the data of {} would go into a file in {}. Specify its data disks or blank disks with \
             `--device PATH`, or request such a file with `--device-size SIZE`",
            place.settings.name,
            place.dir.display()
        )));
    }
    let replica = joining_replica(env, &place.dir, cluster).await?;
    let request = JoinRequest {
        version: 1,
        number: token.number(),
        secret: token.secret(),
        name: place.settings.name.parse()?,
        host: place.settings.host.parse()?,
        rack: place.settings.rack.as_deref().map(str::parse).transpose()?,
        zone: place.settings.zone.as_deref().map(str::parse).transpose()?,
        address: place.settings.address.clone(),
        public_key: joining.public.clone(),
        replica: replica.0,
        replaces,
        devices: disks.count(),
        metadata_version: FEATURE_VERSION,
        brought: disks.brought().to_vec(),
        accept_data_loss,
    };
    let admitted = match is_witness {
        true => ask_peers(env, token, peers, &WitnessRequest { witness: &request }).await?,
        false => ask_peers(env, token, peers, &request).await?,
    };
    if joining.node.is_some_and(|node| node != admitted.node) {
        disks.forget_earlier().await?;
    }
    joining.node = Some(admitted.node);
    joining.write(&place.dir)?;
    let identity = Identity {
        cluster,
        node: admitted.node,
        authority: admitted.authority,
        certificate: admitted.certificate,
        key: joining.key,
        peers: admitted.peers,
    };
    // Before this host counts as a member: until then the same command can be given again.
    find_others(env, &identity).await?;
    disks.format(cluster, admitted.node, &admitted.devices, admitted.blank_stamp, || Ok(())).await?;
    write_settings(place)?;
    identity.write(&place.dir)?;
    discard(&place.dir.join(JOINING_FILE))?;
    let kept = request.brought.iter().map(|disk| disk.device).filter(|device| admitted.devices.contains(device));
    Ok(Joined { kept: kept.collect(), warnings: admitted.warnings })
}

/// A host that reaches nobody where the cluster says that its nodes are would wait for them for ever.
async fn find_others(env: &Env, identity: &Identity) -> Result<(), ClusterError> {
    let endpoint = Endpoint::new(env, BufPool::new(0, 4 << 20), identity.cluster, identity.node);
    let endpoint = endpoint.with_tls(identity.tls(env)?);
    let deadline = env.now().after(SEARCH_FOR);
    while env.now() < deadline {
        for (&node, address) in &identity.peers {
            let Ok(host) = Resolved::look_up(env, address).await else { continue };
            let links = Links::new(endpoint.clone(), Arc::new(host));
            links.learn_address(node, address);
            if links.is_there(env, node, FOUND_WITHIN).await {
                return Ok(());
            }
        }
        env.sleep(SEARCH_PAUSE).await;
    }
    let known: Vec<&str> = identity.peers.values().map(String::as_str).collect();
    Err(refused(format!(
        "the cluster admitted this host, but none of its nodes is reachable at its advertised address: {}. \
         Correct `address` in their xsan.toml, restart them, and run this command again",
        known.join(", ")
    )))
}

async fn ask_peers(
    env: &Env,
    token: &JoinToken,
    peers: &[String],
    request: &(impl Serialize + Sync),
) -> Result<Admitted, ClusterError> {
    let body = serde_json::to_vec(request).map_err(refused)?;
    let mut last = refused("no peer was specified");
    for peer in peers {
        match exchange(env, token, peer, &body, JOIN_FOR).await {
            Ok(answer) => match serde_json::from_slice(&answer) {
                Ok(JoinAnswer::Admitted(admitted)) => return Ok(admitted),
                Ok(JoinAnswer::Refused { message, loses_data: true, .. }) => {
                    return Err(ClusterError::WouldLoseData(message));
                }
                Ok(JoinAnswer::Refused { message, retry, .. }) => {
                    last = refused(format!("{peer} refuses: {message}"));
                    if !retry {
                        break;
                    }
                }
                Err(error) => last = refused(format!("cannot parse the answer of {peer}: {error}")),
            },
            Err(failure) => last = refused(failure),
        }
    }
    Err(last)
}

/// Sends one request to a member, which has `patience` to accept the connection, and again to answer.
pub(super) async fn exchange(
    env: &Env,
    token: &JoinToken,
    peer: &str,
    body: &[u8],
    patience: Duration,
) -> Result<Vec<u8>, String> {
    let unreachable = |error: std::io::Error| format!("cannot reach {peer}: {error}");
    let host = Resolved::look_up(env, peer).await.map_err(unreachable)?;
    let connected = env.timeout(patience, host.open()).await;
    let stream = connected.unwrap_or_else(|| Err(std::io::Error::other(no_answer(patience)))).map_err(unreachable)?;
    xsan_wire::join::join(env, stream, token, body, patience).await.map_err(|error| format!("{peer}: {error}"))
}

/// The key of a host on its way in: made once, so that a second request is recognised as a repeat.
pub(super) fn joining_key(dir: &Path) -> Result<Joining, ClusterError> {
    if let Ok(text) = input::read(dir.join(JOINING_FILE), input::SMALL_FILE_BYTES_MAX)
        && let Ok(joining) = serde_json::from_slice(&text)
    {
        return Ok(joining);
    }
    let key = NodeKey::new().map_err(refused)?;
    let joining = Joining { key: key.pem(), public: key.public().to_vec(), node: None };
    joining.write(dir)?;
    Ok(joining)
}

impl Joining {
    fn write(&self, dir: &Path) -> Result<(), ClusterError> {
        xsan_storage::files::replace(
            &dir.join(JOINING_FILE),
            &serde_json::to_vec(self).unwrap_or_default(),
            SECRET_MODE,
        )
    }
}

/// The replica of a host on its way in; one that was made for another cluster is made anew.
async fn joining_replica(env: &Env, dir: &Path, cluster: ClusterId) -> Result<ReplicaId, ClusterError> {
    let join = async || {
        let files = Arc::new(meta_directory(env, dir).await?);
        let joined = RaftGroup::join(env, files, Arc::new(Mute), GroupOptions::default(), cluster).await;
        Ok::<_, ClusterError>(joined)
    };
    let group = match join().await? {
        Err(FormatError::Exists) => {
            discard(&dir.join("meta"))?;
            join().await??
        }
        joined => joined?,
    };
    group.close().await;
    Ok(group.replica())
}

#[cfg(test)]
mod tests {
    use super::super::tests::CLUSTER;
    use super::*;
    use std::collections::BTreeMap;
    use xsan_env::runtime::BoxFuture;
    use xsan_env::{Listener, OsRuntime};
    use xsan_wire::join::JoinService;
    use xsan_wire::{Ca, Server, Services, Tls};

    /// Answers every host the same.
    struct FixedAnswer(JoinAnswer);

    impl JoinService for FixedAnswer {
        fn join(&self, _request: Vec<u8>, _from: String) -> BoxFuture<'static, Vec<u8>> {
            let answer = serde_json::to_vec(&self.0).expect("JSON");
            Box::pin(async move { answer })
        }
    }

    async fn member(env: &Env, ca: &Ca, answer: JoinAnswer) -> String {
        let (node, key) = (NodeId(1), NodeKey::new().expect("a key"));
        let certificate = ca.issue(node, key.public()).expect("a certificate");
        let tls = Tls::new(env, CLUSTER, ca.certificate_pem(), &certificate, &key.pem()).expect("usable");
        let endpoint = Endpoint::new(env, BufPool::new(0, 4 << 20), CLUSTER, node).with_tls(tls);
        let server = Server::new(&endpoint, Services::default().with_join(Arc::new(FixedAnswer(answer))));
        let listener = Listener::tcp("127.0.0.1:0".parse().expect("an address")).await.expect("listening");
        let address = listener.tcp_address().expect("an address").to_string();
        drop(env.spawn("member", async move { server.serve(listener).await }));
        address
    }

    #[tokio::test]
    async fn a_host_that_cannot_answer_now_does_not_end_a_join() {
        let env = OsRuntime::current();
        let ca = Ca::new(CLUSTER).expect("a CA");
        let token = JoinToken::new(CLUSTER, ca.certificate_pem(), 1).expect("a token");
        let refusal = |retry| JoinAnswer::Refused { message: "no".into(), retry, loses_data: false };
        let admitted = Admitted {
            node: NodeId(7),
            authority: String::new(),
            certificate: String::new(),
            peers: BTreeMap::new(),
            devices: Vec::new(),
            blank_stamp: 0,
            warnings: Vec::new(),
        };
        let cut_off = member(&env, &ca, refusal(true)).await;
        let refusing = member(&env, &ca, refusal(false)).await;
        let open = member(&env, &ca, JoinAnswer::Admitted(admitted)).await;
        let ask = async |peers: &[&String]| {
            let peers: Vec<String> = peers.iter().map(|&peer| peer.clone()).collect();
            ask_peers(&env, &token, &peers, &()).await.map(|admitted| admitted.node)
        };
        assert_eq!(ask(&[&cut_off, &open]).await.expect("admitted"), NodeId(7));
        let error = ask(&[&refusing, &open]).await.expect_err("refused").to_string();
        assert!(error.contains(&format!("{refusing} refuses: no")), "{error}");
        let error = ask(&[&cut_off]).await.expect_err("refused").to_string();
        assert!(error.contains(&format!("{cut_off} refuses: no")), "{error}");
    }
}
