//! Admission: how a member of the cluster checks and answers a host that wants to join.

use super::callback;
use super::messages::{
    self, Admitted, BroughtDisk, CallBack, Check, CheckAnswer, CheckRequest, JoinAnswer, JoinRequest, WitnessRequest,
};
use super::plan::{Plan, inherited, plan, surplus_of_witness};
use super::refused;
use raft_meta::{
    Candidacy, Command, Consensus, DiskCommand, MetaError, Name, NodeState, Outcome, SafeguardCommand, ShownToken,
};
use std::sync::Arc;
use xsan_cluster::maps::node_name;
use xsan_cluster::{ClusterError, Facts, Member};
use xsan_control::survival;
use xsan_env::runtime::BoxFuture;
use xsan_storage::Devices;
use xsan_types::{ErrorKind, NodeId};
use xsan_wire::Ca;
use xsan_wire::join::{JoinService, JoinToken};

/// Admits hosts that present a valid token.
#[derive(Clone)]
pub struct Admitter {
    pub(crate) member: Member,
    pub(crate) devices: Arc<Devices>,
    /// Collects the reports of all hosts; `None` while the daemon stops.
    pub(crate) facts: Arc<dyn Fn() -> BoxFuture<'static, Option<Facts>> + Send + Sync>,
}

impl JoinService for Admitter {
    fn join(&self, request: Vec<u8>, from: String) -> BoxFuture<'static, Vec<u8>> {
        let this = self.clone();
        Box::pin(async move {
            let log = |error: &ClusterError| tracing::warn!(from, %error, "refused a host that wants to join");
            if let Ok(CheckRequest { check }) = serde_json::from_slice(&request) {
                let denial = |error: ClusterError| CheckAnswer::Denied {
                    message: error.to_string(),
                    retry: is_temporary(&error),
                };
                let answer = answer_check(&this.member, check).await.inspect_err(log).unwrap_or_else(denial);
                return serde_json::to_vec(&answer).unwrap_or_default();
            }
            match admit(&this, &request, &from).await.inspect_err(log) {
                Ok(admitted) => serde_json::to_vec(&JoinAnswer::Admitted(admitted)).unwrap_or_default(),
                Err(error) => refusal(&error),
            }
        })
    }
}

/// The encoded answer that refuses a join.
fn refusal(error: &ClusterError) -> Vec<u8> {
    let message = match (error, error.next_step()) {
        (ClusterError::GivenUp { .. } | ClusterError::Needed { .. }, Some(next)) => format!("{error}; {next}"),
        _ => error.to_string(),
    };
    let loses_data = matches!(error, ClusterError::WouldLoseData(_));
    serde_json::to_vec(&JoinAnswer::Refused { message, retry: is_temporary(error), loses_data }).unwrap_or_default()
}

/// This member is cut off from the majority, or closing: that says nothing about the joining host.
fn is_temporary(error: &ClusterError) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Closed)
}

/// Answers a host whose token would admit it.
async fn answer_check(member: &Member, check: Check) -> Result<CheckAnswer, ClusterError> {
    let Check { number, secret, public_key, call_back } = check;
    if call_back.is_none() {
        member.newest_view().await?;
    }
    // A host that an earlier attempt has admitted may have used the token up.
    let view = member.view();
    let earlier = view.hosts.nodes.iter().find(|(_, record)| record.public_key == public_key);
    let name = match earlier.and_then(|(&id, _)| view.node(id)) {
        Some(node) => node.name.clone(),
        None => "candidate".parse()?,
    };
    let candidacy = Candidacy {
        token: Some(ShownToken { number, secret_hash: JoinToken::hash_of(&secret) }),
        now_millis: member.time().millis,
        host: name.clone(),
        name,
        rack: None,
        zone: None,
        address: earlier.map(|(_, record)| record.address.clone()).unwrap_or_default(),
        public_key,
        replica: earlier.map_or(0, |(_, record)| record.replica),
        replaces: false,
    };
    authorize(&member.group, &candidacy, false).await?;
    if let Some(CallBack { address, nonce }) = call_back {
        return Ok(CheckAnswer::CalledBack(callback::call(&member.env, &address, nonce).await.err()));
    }
    let members = view.hosts.nodes.iter().filter_map(|(&id, record)| {
        let node = view.node(id)?;
        Some(messages::Member {
            name: node.name.to_string(),
            host: node.host.to_string(),
            rack: node.rack.as_ref().map(ToString::to_string),
            zone: node.zone.as_ref().map(ToString::to_string),
            address: record.address.clone(),
            is_up: matches!(node.state, NodeState::Up | NodeState::Draining),
            is_candidate: record.public_key == candidacy.public_key,
            is_witness: view.is_witness(id),
        })
    });
    Ok(CheckAnswer::Members(members.collect()))
}

/// Parses a join request as [`Admitter`] does.
pub fn read_request(request: &[u8], now_millis: u64) -> Result<Candidacy, ClusterError> {
    Ok(candidacy_of(&parse(request)?.0, now_millis))
}

/// Also returns whether the host wants to be the witness.
fn parse(request: &[u8]) -> Result<(JoinRequest, bool), ClusterError> {
    if let Ok(WitnessRequest { witness }) = serde_json::from_slice(request) {
        return Ok((witness, true));
    }
    serde_json::from_slice(request).map(|request| (request, false)).map_err(|error| {
        ClusterError::Invalid(format!(
            "cannot parse the request: {error}; install the release that the other hosts run"
        ))
    })
}

fn candidacy_of(request: &JoinRequest, now_millis: u64) -> Candidacy {
    Candidacy {
        token: Some(ShownToken { number: request.number, secret_hash: JoinToken::hash_of(&request.secret) }),
        now_millis,
        name: request.name.clone(),
        host: request.host.clone(),
        rack: request.rack.clone(),
        zone: request.zone.clone(),
        address: request.address.clone(),
        public_key: request.public_key.clone(),
        replica: request.replica,
        replaces: request.replaces,
    }
}

async fn admit(admitter: &Admitter, request: &[u8], from: &str) -> Result<Admitted, ClusterError> {
    let member = &admitter.member;
    let (request, is_witness) = parse(request)?;
    let candidacy = candidacy_of(&request, member.time().millis);
    if member.view().version() > request.metadata_version {
        let text =
            "the XSAN release on this host is too old for the cluster: install the release that the other hosts run";
        return Err(ClusterError::Invalid(text.into()));
    }
    let Admission { node, blank_stamp, warnings } =
        admitter.admit_as(is_witness, candidacy, request.devices, &request.brought, request.accept_data_loss).await?;
    let view = member.view();
    let Some(authority) = &view.hosts.authority else {
        return Err(ClusterError::Invalid("the cluster has no certificate authority".into()));
    };
    let ca = Ca::from_pem(view.cluster, &authority.key, &authority.certificate).map_err(refused)?;
    let certificate = ca.issue(node, &request.public_key).map_err(refused)?;
    let peers = view.hosts.nodes.iter().filter(|&(&id, _)| id != node);
    let mut devices: Vec<_> = inherited(&view, node).collect();
    devices.sort_by_key(|device| std::cmp::Reverse(device.capacity));
    tracing::info!(%node, from, "a host is joining the cluster");
    Ok(Admitted {
        node,
        authority: authority.certificate.clone(),
        certificate,
        peers: peers.map(|(&id, record)| (id, record.address.clone())).collect(),
        devices: devices.iter().map(|device| device.id).collect(),
        blank_stamp,
        warnings,
    })
}

/// The result of admitting a host.
#[derive(Clone, Debug)]
pub struct Admission {
    /// Its node.
    pub node: NodeId,
    /// The stamp for its blank disks.
    pub blank_stamp: u64,
    /// For the operator.
    pub warnings: Vec<String>,
}

impl Admitter {
    /// Admits a host that has `disks` disks. `brought`: those that hold devices of the cluster.
    ///
    /// # Errors
    /// Why it is refused; nothing was changed then, unless the metadata did not answer.
    pub async fn admit_as(
        &self,
        is_witness: bool,
        candidacy: Candidacy,
        disks: usize,
        brought: &[BroughtDisk],
        accept_data_loss: bool,
    ) -> Result<Admission, ClusterError> {
        let member = &self.member;
        authorize(&member.group, &candidacy, true).await?;
        member.view().check_role(&candidacy, is_witness).map_err(MetaError::from)?;
        let surplus = surplus_of_witness(
            &member.view(),
            (is_witness && candidacy.replaces && brought.is_empty()).then_some(disks),
        );
        let plan = plan(&member.view(), &candidacy, disks + surplus.len(), brought)?;
        if is_witness && !plan.moved.is_empty() {
            return Err(MetaError::from(raft_meta::WitnessError::HoldsNoData).into());
        }
        self.check_plan(&plan, brought, accept_data_loss).await?;
        if !brought.is_empty() && !accept_data_loss {
            refuse_left_out(&member.view(), &candidacy.name)?;
        }
        let Plan { blank, moved, warnings } = plan;
        let is_recorded = !moved.is_empty() || !blank.is_empty();
        let blank_stamp = blank.values().copied().max().unwrap_or(0);
        let name = candidacy.name.clone();
        let command = match is_recorded {
            true => Command::Safeguard(SafeguardCommand::Disk(DiskCommand::Admit {
                candidacy: Box::new(candidacy),
                blank,
                moved,
            })),
            false if is_witness => Command::AdmitWitness(candidacy),
            false => Command::AdmitNode(candidacy),
        };
        let node = propose_node(&member.group, &name, command).await?;
        // Only now, because a refusal must change nothing.
        for device in surplus {
            let steps = [Command::LoseDevice { device }, Command::RemoveLostDevice { device }];
            member.propose(raft_meta::Batch::from_iter(steps).into()).await?;
        }
        Ok(Admission { node, blank_stamp, warnings })
    }

    /// Refuses to take a disk from a node that serves it, and to discard data without consent.
    async fn check_plan(
        &self,
        plan: &Plan,
        brought: &[BroughtDisk],
        accept_data_loss: bool,
    ) -> Result<(), ClusterError> {
        for disk in brought {
            if let Some(&node) = plan.moved.get(&disk.device)
                && !self.devices.has_released(node, disk.device).await
            {
                let node = node_name(&self.member.view(), node);
                return Err(ClusterError::Needed { path: disk.path.clone(), device: disk.device, node });
            }
        }
        if plan.blank.is_empty() {
            return Ok(());
        }
        let facts = (self.facts)().await.ok_or(ClusterError::Closing)?;
        survival::check_consent(&facts, &plan.blank.keys().copied().collect(), accept_data_loss)
    }
}

/// Checks the token. What anybody could send does not reach the log. With `needs_newest` the view is current afterwards.
async fn authorize(consensus: &dyn Consensus, candidacy: &Candidacy, needs_newest: bool) -> Result<(), ClusterError> {
    if needs_newest || consensus.view().check_candidacy(candidacy).is_err() {
        // The token, or the node that it let in, may be younger than what this replica knows.
        consensus.read_barrier().await?;
        consensus.view().check_candidacy(candidacy)?;
    }
    let view = consensus.view();
    if candidacy.token.is_some_and(|it| view.has_token_ended(it.number)) && view.admitted_before(candidacy).is_none() {
        return Err(raft_meta::MetaError::TokenExpired.into());
    }
    Ok(())
}

/// A node that a recovery left out may have newer data of the volumes that it marked as suspect. Its disks free that data when it joins.
fn refuse_left_out(view: &raft_meta::MetaState, name: &Name) -> Result<(), ClusterError> {
    let was_left_out = view.node_named(name.as_str()).is_some_and(|node| view.is_left_out(node.id));
    let suspects = view.volumes.values().filter(|volume| view.suspicion(volume.id).is_some());
    let place = |id| if view.is_trashed(id) { " (in the trash)" } else { "" };
    let suspects: Vec<String> = suspects.map(|volume| format!("{}{}", volume.name, place(volume.id))).collect();
    if !was_left_out || suspects.is_empty() {
        return Ok(());
    }
    Err(ClusterError::WouldLoseData(format!(
        "{name} was left out of a recovery, and its disks may hold newer data of {}, which joining discards; to keep that data \
         instead, see docs/recover/quorum.md, \"Nodes that were left out\"",
        suspects.join(", ")
    )))
}

async fn propose_node(consensus: &dyn Consensus, name: &Name, command: Command) -> Result<NodeId, ClusterError> {
    let refusal = match consensus.propose(command).await {
        Ok(Outcome::Node(node)) => return Ok(node),
        Ok(_) => "the metadata returned an unexpected result".to_owned(),
        Err(MetaError::NameTaken) => {
            format!(
                "the name is taken: pass another `--name`, or `--replace` if this host replaces the failed node {name}"
            )
        }
        Err(MetaError::NotDown(_)) => format!("{name} is not down, so it cannot be replaced"),
        Err(error) => return Err(error.into()),
    };
    Err(ClusterError::Invalid(refusal))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{CLUSTER, candidacy};
    use super::*;
    use raft_meta::{MetaState, TokenRecord};
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};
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
    }

    async fn admit(group: &Late, candidacy: Candidacy) -> Result<NodeId, ClusterError> {
        authorize(group, &candidacy, false).await?;
        propose_node(group, &candidacy.name.clone(), Command::AdmitNode(candidacy)).await
    }

    #[tokio::test]
    async fn a_token_that_lets_nobody_in_never_reaches_the_log() {
        let group = Late::new();
        let error = admit(&group, candidacy([8; 32])).await.expect_err("refused");
        assert_eq!(error.to_string(), MetaError::TokenUnknown.to_string());
        let long = Candidacy { address: "x".repeat(256), ..candidacy(SECRET) };
        let error = admit(&group, long).await.expect_err("refused");
        assert_eq!(error.to_string(), MetaError::TextTooLong.to_string());
        assert_eq!(group.proposed.load(Ordering::Relaxed), 0);
        // A token that this replica has not heard of yet is looked for once more.
        let group = Late::new();
        assert_eq!(admit(&group, candidacy(SECRET)).await.expect("admitted"), NodeId(1));
        assert_eq!(group.proposed.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn a_member_that_is_stopping_lets_the_host_try_other_members() {
        let answer = serde_json::from_slice(&refusal(&ClusterError::Closing)).expect("readable");
        assert!(matches!(answer, JoinAnswer::Refused { retry: true, .. }));
    }
}
