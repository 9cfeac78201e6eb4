//! Lets a host find out that the cluster was recovered without it.
//!
//! The new CA is what fences it, so it cannot authenticate any member. The answer proves itself instead: it has a hash of the
//! host's replica id, which only the metadata knows, and which members give out only after a recovery has fenced that replica.

use crate::join::identity;
use crate::settings::Settings;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_meta::NodeState;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;
use xsan_api::command;
use xsan_cluster::Member;
use xsan_cluster::connectivity::Resolved;
use xsan_cluster::error::ClusterError;
use xsan_env::Env;
use xsan_env::quote::shell;
use xsan_env::runtime::BoxFuture;
use xsan_types::{ClusterId, NodeId};
use xsan_wire::join::JoinService;

/// The whole request. It is no valid request to join.
const QUESTION: &[u8] = b"fenced?";
/// How long a host has to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How often hosts are asked that cannot be reached as members.
const ASK_EVERY: Duration = Duration::from_secs(10);

#[derive(Serialize, Deserialize)]
pub(super) struct Notice {
    /// Absent in the refusal that an older release answers.
    #[serde(default)]
    fenced: Vec<String>,
}

fn digest(replica: u64) -> String {
    blake3::hash(&replica.to_le_bytes()).to_hex()[..24].to_owned()
}

/// Answers which replicas are fenced, and passes all other requests on.
pub(crate) struct FenceService {
    pub others: crate::join::Admitter,
}

impl JoinService for FenceService {
    fn join(&self, request: Vec<u8>, from: String) -> BoxFuture<'static, Vec<u8>> {
        if request != QUESTION {
            return self.others.join(request, from);
        }
        let notice = Notice { fenced: self.others.member.view().fenced_replicas().map(digest).collect() };
        Box::pin(std::future::ready(serde_json::to_vec(&notice).unwrap_or_default()))
    }
}

/// Asks the daemon at `address`; `None`: none of this cluster runs there.
pub(super) async fn inquire(env: &Env, cluster: ClusterId, address: &str) -> Option<Notice> {
    let host = Resolved::look_up(env, address).await.ok()?;
    let stream = env.timeout(ANSWER_WITHIN, host.open()).await?.ok()?;
    let answer = xsan_wire::join::inquire(env, stream, cluster, QUESTION, ANSWER_WITHIN).await.ok()?;
    serde_json::from_slice(&answer).ok()
}

/// Completes when another host proves that this one is fenced, with what the operator must do. The daemon has to stop then:
/// with other old members it could form a second quorum. It asks at its start, and while it has no leader or peers that are down.
pub async fn fenced(member: &Member, node: NodeId, settings: &Settings, dir: &Path) -> ClusterError {
    let mut status = member.group.status();
    let mut is_first = true;
    loop {
        // A single voter leads from its start.
        let asks_all = status.borrow_and_update().leader.is_none() || is_first;
        is_first = false;
        let (view, own) = (member.view(), digest(member.group.replica().0));
        let is_down = |node| view.node(node).is_some_and(|node| node.state == NodeState::Down);
        let doubtful = view.hosts.nodes.iter().filter(|(id, _)| **id != node && (asks_all || is_down(**id)));
        let doubtful: Vec<&str> = doubtful.map(|(_, record)| record.address.as_str()).collect();
        // A silent host must not delay the notice of another, because this host may elect a leader meanwhile.
        let mut asked = FuturesUnordered::new();
        for address in &doubtful {
            asked.push(inquire(&member.env, view.cluster, address).map(move |notice| (address, notice)));
        }
        while let Some((address, notice)) = asked.next().await {
            if notice.is_some_and(|notice| notice.fenced.contains(&own)) {
                let name = member.view().node(node).map_or_else(|| settings.name.clone(), |node| node.name.to_string());
                return advice(&name, settings, dir, address);
            }
        }
        if !doubtful.is_empty() || status.changed().await.is_err() {
            member.env.sleep(ASK_EVERY).await;
        }
    }
}

fn advice(name: &str, settings: &Settings, dir: &Path, peer: &str) -> ClusterError {
    let mut join =
        command!("node join TOKEN --peer {} --replace --name {} --host {}", peer, name, settings.host).to_string();
    let optional = [("rack", &settings.rack), ("zone", &settings.zone)];
    join.extend(optional.into_iter().filter_map(|(flag, value)| Some(format!(" --{flag} {}", shell(value.as_ref()?)))));
    join += &format!(
        " --dir {} --listen {} --address {}",
        shell(dir),
        shell(settings.listen.to_string()),
        shell(&settings.address)
    );
    join.extend(settings.device_paths(dir).iter().map(|path| format!(" --device {}", shell(path))));
    ClusterError::Invalid(format!(
        "the cluster was recovered without this host, so its certificate and its metadata are no longer valid. Keep its data \
         disks. To rejoin, create a TOKEN with `xsan cluster token` at {peer}, run `rm {}`, then `{join}`",
        shell(dir.join(identity::FILE))
    ))
}
