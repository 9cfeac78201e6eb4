//! The host that collects the surveys, makes the plan, and hands out the result.

use super::messages::{Answer, Chunk, Decision, Request, Step, encode};
use super::{Progress, REPEAT, Survivor, explain_wait, fence, invalid};
use crate::join::Place;
use crate::membership::new_addresses::Addresses;
use raft_meta::Authority;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::raft::format::{MEMBERS_MAX, encode_raft_snapshot};
use raft_meta::recover::{History, Plan, Refusal, Survey, plan_keeping};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::command;
use xsan_cluster::maps::node_name;
use xsan_cluster::{ClusterError, refused};
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Listener};
use xsan_types::{ClusterId, ErrorKind};
use xsan_wire::config::Endpoint;
use xsan_wire::join::{JoinService, JoinToken};
use xsan_wire::{Ca, Server, Services, Tls};

/// How long participants have to carry a decision out.
const DONE_WITHIN: Duration = Duration::from_secs(60);
/// A waiting participant asks for the decision several times a second. One that is silent for so long has stopped.
const SILENT_MAX: Duration = Duration::from_secs(10);
/// How long the last answers may take to leave.
const STOP_WITHIN: Duration = Duration::from_millis(300);

/// A recovery under way.
pub struct Coordinator {
    survivor: Survivor,
    /// The CA of the recovered cluster. It also authenticates this process to the participants.
    ca: Ca,
    session: watch::Sender<Session>,
    /// Started when the first other host is needed.
    server: Option<Server>,
    /// There is no plan because enough replicas are intact.
    has_quorum: bool,
    /// The node whose history is kept after a divergence.
    keep: Option<String>,
}

/// Participants are known by their new replicas.
#[derive(Default)]
struct Session {
    /// The coordinator's first, and one for each node.
    surveys: Vec<Survey>,
    /// Surveys that are incomplete; at most [`MEMBERS_MAX`].
    uploads: BTreeMap<u64, Vec<u8>>,
    /// The plan was made: no more surveys are accepted.
    is_closed: bool,
    decisions: BTreeMap<u64, Vec<u8>>,
    /// The participants that have asked for the decision since the last roll call began.
    waiting: BTreeSet<u64>,
    done: BTreeSet<u64>,
}

impl Coordinator {
    /// Begins a recovery on this host.
    pub fn new(survivor: Survivor) -> Result<Self, ClusterError> {
        let ca = Ca::new(survivor.survey.cluster).map_err(invalid)?;
        let session = watch::Sender::new(Session { surveys: vec![survivor.survey.clone()], ..Session::default() });
        Ok(Self { survivor, ca, session, server: None, has_quorum: false, keep: None })
    }

    /// Chooses the node whose history is kept if the metadata has diverged.
    #[must_use]
    pub fn keeping_history_of(self, node: Option<String>) -> Self {
        Self { keep: node, ..self }
    }

    /// Waits until every node that `without` does not name has reported, and makes the plan. It changes nothing.
    ///
    /// # Errors
    /// Recovery is refused. Participants learn that from [`Coordinator::cancel`].
    pub async fn plan(&mut self, without: &[String], progress: Progress<'_>) -> Result<Plan, ClusterError> {
        let mut arrivals = self.session.subscribe();
        let planned = loop {
            arrivals.mark_unchanged();
            let mut planned = Err(Refusal::NoMetadata);
            self.session.send_if_modified(|session| {
                planned =
                    plan_keeping(&session.surveys, without, self.keep.as_deref(), self.survivor.env.wall_millis());
                session.is_closed = planned.is_ok();
                false
            });
            let waiting = match planned {
                Ok(planned) => break planned,
                Err(Refusal::Waiting(nodes)) => format!(
                    "waiting for {}. If a node has lost its data disks too, press Ctrl-C and run the command again with `--without {}`",
                    nodes.join(", "),
                    nodes[0]
                ),
                Err(refusal @ Refusal::NoMetadata) => refusal.to_string(),
                Err(Refusal::Diverged(histories)) => return Err(ask_for_choice(histories, progress)),
                Err(refusal) => {
                    self.has_quorum = matches!(refusal, Refusal::HasQuorum(_));
                    return Err(invalid(refusal));
                }
            };
            if self.server.is_none() {
                self.listen(progress).await?;
            }
            progress(&waiting);
            // The sender is `self.session`, so this cannot fail.
            arrivals.changed().await.ok();
        };
        self.refuse_running(&planned).await?;
        Ok(planned)
    }

    /// After [`Coordinator::plan`] has refused: the names and new addresses of the nodes that have moved, if the cluster lacks
    /// nothing else. [`Coordinator::relocate`] then applies them.
    pub fn moved_nodes(&self) -> BTreeMap<String, String> {
        let session = self.session.borrow();
        let states = session.surveys.iter().filter_map(|survey| Some(&survey.metadata.as_ref()?.state));
        let mut moved = BTreeMap::new();
        for state in states.filter(|_| self.has_quorum) {
            for (node, address) in session.addresses() {
                if state.hosts.nodes.get(&node).is_some_and(|record| record.address != address) {
                    moved.insert(node_name(state, node), address);
                }
            }
        }
        moved
    }

    /// Gives every host the addresses of all others.
    ///
    /// # Errors
    /// A host has not stored them. The command can be repeated.
    pub async fn relocate(self, progress: Progress<'_>) -> Result<Place, ClusterError> {
        // A host whose command has stopped still has its new address.
        let addresses = self.session.borrow().addresses();
        let mut missed = self.roll_call(progress).await;
        let place = self.survivor.relocate(addresses.clone());
        self.decide(|_| Decision::Relocate(addresses.clone()), progress).await;
        let session = self.session.borrow();
        missed.extend(session.names_not_in(&session.done));
        match missed.is_empty() {
            true => place,
            false => Err(invalid(format!("{} did not confirm the new addresses; {REPEAT}", missed.join(", ")))),
        }
    }

    /// A daemon that runs may have quorum, or serve guests.
    async fn refuse_running(&self, plan: &Plan) -> Result<(), ClusterError> {
        let Survivor { env, survey, .. } = &self.survivor;
        let asked = plan.left_out.iter().map(|(_, address)| fence::inquire(env, survey.cluster, address));
        let answers = futures::future::join_all(asked).await;
        match plan.left_out.iter().zip(answers).find(|(_, answer)| answer.is_some()) {
            Some(((name, address), _)) => Err(invalid(format!(
                "{name} cannot be left out: a daemon of this cluster is running at {address}. If `xsan health` there does not \
                 report METADATA_SILENT or METADATA_DIVERGED, the cluster has quorum and needs no recovery. Otherwise stop that daemon, and include the \
                 host in the recovery"
            ))),
            None => Ok(()),
        }
    }

    async fn listen(&mut self, progress: Progress<'_>) -> Result<(), ClusterError> {
        let Survivor { env, survey, key, .. } = &self.survivor;
        let recorded = survey.metadata.as_ref().and_then(|metadata| metadata.state.hosts.nodes.get(&survey.node));
        let Some(address) = survey.address.as_ref().or(recorded.map(|record| &record.address)) else {
            return Err(invalid(
                "this host has no metadata: start the recovery on another host, or give the address of this one with `--address HOST:PORT`",
            ));
        };
        let authority = self.ca.certificate_pem();
        let certificate = self.ca.issue(survey.node, key.public()).map_err(invalid)?;
        let tls = Tls::new(env, survey.cluster, authority, &certificate, &key.pem()).map_err(invalid)?;
        let token = JoinToken::new(survey.cluster, authority, env.random()).map_err(invalid)?;
        let service =
            SessionService { session: self.session.clone(), cluster: survey.cluster, secret_hash: token.secret_hash() };
        let endpoint = Endpoint::new(env, BufPool::new(0, 4 << 20), survey.cluster, survey.node).with_tls(tls);
        let server = Server::new(&endpoint, Services::default().with_join(Arc::new(service)));
        let listen = self.survivor.listen(address);
        let listener = Listener::tcp(listen).await.map_err(ClusterError::io(format!("cannot listen on {listen}")))?;
        self.server = Some(server.clone());
        drop(env.spawn("recovery", async move { server.serve(listener).await }));
        progress(&format!(
            "On every other host, stop the daemon and run this. Add `--device PATH` for each data disk if its directory is lost:\n  \
             {}",
            command!("cluster recover {} --peer {}", token, address)
        ));
        Ok(())
    }

    /// Ends without a change on any host. `None`: it was a dry run.
    pub async fn cancel(self, reason: Option<&str>, progress: Progress<'_>) {
        self.roll_call(progress).await;
        let decision = |_: &Survey| reason.map_or(Decision::Unchanged, |reason| Decision::Cancelled(reason.to_owned()));
        self.decide(decision, progress).await;
    }

    /// Drops the participants whose command is no longer running, and returns their names.
    async fn roll_call(&self, progress: Progress<'_>) -> Vec<String> {
        self.session.send_modify(|session| {
            session.is_closed = true;
            session.waiting.clear();
        });
        self.wait_for_all(|session| &session.waiting, SILENT_MAX, "answer", progress).await;
        let mut stopped = Vec::new();
        self.session.send_modify(|session| {
            stopped = session.names_not_in(&session.waiting);
            let own = self.survivor.survey.replica;
            session.surveys.retain(|survey| survey.replica == own || session.waiting.contains(&survey.replica));
        });
        stopped
    }

    /// Waits until every participant is in a set of the session, or the time is over.
    async fn wait_for_all(
        &self,
        set: fn(&Session) -> &BTreeSet<u64>,
        limit: Duration,
        to: &str,
        progress: Progress<'_>,
    ) {
        let (env, mut changes) = (&self.survivor.env, self.session.subscribe());
        let missing = |session: &Session| session.names_not_in(set(session));
        let all = async {
            changes.wait_for(|session| missing(session).is_empty()).await.ok();
        };
        let reason = || {
            let names = missing(&self.session.borrow()).join(", ");
            format!(
                "waiting up to {} s for {names} to {to}; check that the command is still running there",
                limit.as_secs()
            )
        };
        explain_wait(env, env.timeout(limit, all), progress, reason).await;
    }

    /// Carries the plan out, here and on all participants.
    ///
    /// # Errors
    /// A host has not done so. The recovery can be repeated.
    pub async fn apply(mut self, plan: &Plan, progress: Progress<'_>) -> Result<Place, ClusterError> {
        // Surveys and consent can take hours. A cluster that is recovered on only some of its hosts may have no quorum.
        let stopped = self.roll_call(progress).await;
        if !stopped.is_empty() {
            let reason = format!("the command has stopped on {}; run it again on all hosts", stopped.join(", "));
            self.cancel(Some(&reason), progress).await;
            return Err(invalid(format!("nothing was changed on any host: {reason}")));
        }
        let authority = Authority { certificate: self.ca.certificate_pem().to_owned(), key: self.ca.key_pem() };
        let machine = plan.machine(authority);
        let own = &self.survivor.survey;
        let certificate = self.ca.issue(own.node, &own.public_key).map_err(invalid)?;
        let place = match self.survivor.install(&machine, certificate).await {
            Ok(place) => place,
            Err(error) => {
                self.cancel(Some(&error.to_string()), progress).await;
                return Err(error);
            }
        };
        let (snapshot, state) = (encode_raft_snapshot(&machine), &machine.state);
        let decision = |survey: &Survey| match self.ca.issue(survey.node, &survey.public_key) {
            _ if !state.hosts.nodes.contains_key(&survey.node) => Decision::Cancelled(
                "the recovered metadata does not list it as a member. Keep its disks until no volume is suspect"
                    .to_owned(),
            ),
            Ok(certificate) => Decision::Install { certificate, snapshot: snapshot.clone() },
            Err(error) => Decision::Cancelled(error.to_string()),
        };
        self.decide(decision, progress).await;
        let session = self.session.borrow();
        let silent = session.names_not_in(&session.done);
        if silent.is_empty() {
            return Ok(place);
        }
        Err(invalid(format!(
            "{} did not confirm the recovery. If the command succeeded there, start the daemon on this host. Otherwise {REPEAT}",
            silent.join(", ")
        )))
    }

    /// Hands each participant its decision, waits until they are done, and stops listening.
    async fn decide(&self, decision: impl Fn(&Survey) -> Decision, progress: Progress<'_>) {
        self.session.send_modify(|session| {
            let others = session.surveys.iter().skip(1);
            session.decisions = others.map(|survey| (survey.replica, encode(&decision(survey)))).collect();
        });
        self.wait_for_all(|session| &session.done, DONE_WITHIN, "confirm", progress).await;
        if let Some(server) = &self.server {
            server.stop(STOP_WITHIN).await;
        }
    }
}

/// Shows the histories, and returns the error that asks for one of them.
fn ask_for_choice(histories: Vec<History>, progress: Progress<'_>) -> ClusterError {
    histories.iter().for_each(|history| progress(&history.in_words(xsan_api::text::time_of)));
    let flags = histories.iter().filter_map(|history| Some(format!("`--keep-history-of {}`", history.nodes.first()?)));
    let next_step = format!(
        "run the command again with {}. The history of a restored host has what was written after the restore; the other one has \
         what was written before it. See docs/recover/restored-host.md",
        Vec::from_iter(flags).join(" or ")
    );
    refused(ErrorKind::Invalid, Refusal::Diverged(histories).to_string(), next_step)
}

/// Answers participants.
struct SessionService {
    session: watch::Sender<Session>,
    cluster: ClusterId,
    secret_hash: [u8; 32],
}

impl JoinService for SessionService {
    fn join(&self, request: Vec<u8>, _from: String) -> BoxFuture<'static, Vec<u8>> {
        let request = postcard::from_bytes::<Request>(&request).ok();
        // Whoever lacks the token gets an empty answer.
        let request = request.filter(|request| JoinToken::hash_of(&request.secret) == self.secret_hash);
        let answer = request.map(|request| encode(&self.answer(request))).unwrap_or_default();
        Box::pin(std::future::ready(answer))
    }
}

impl SessionService {
    fn answer(&self, Request { version, replica, step, .. }: Request) -> Answer {
        if version != FEATURE_VERSION {
            return Answer::Refused(
                "the hosts run different releases of xsan; install the same release on all of them".to_owned(),
            );
        }
        let mut answer = Answer::Ok;
        // The coordinator is woken by a complete survey, and by a participant that answers a roll call or is done.
        self.session.send_if_modified(|session| {
            let has_reported = session.surveys.iter().any(|survey| survey.replica == replica);
            match step {
                Step::Upload(_) if has_reported => {}
                Step::Upload(chunk) => match session.upload(self.cluster, replica, &chunk) {
                    Ok(()) => return chunk.is_last,
                    Err(reason) => answer = Answer::Refused(reason.to_owned()),
                },
                Step::Fetch(_) if !has_reported => {
                    answer = Answer::Refused("another process has reported for the same node".to_owned());
                }
                Step::Fetch(offset) => {
                    let decision = session.decisions.get(&replica);
                    answer = decision.map_or(Answer::Ok, |decision| Answer::Chunk(Chunk::of(decision, offset)));
                    return session.waiting.insert(replica) && session.is_closed;
                }
                Step::Done => return session.decisions.contains_key(&replica) && session.done.insert(replica),
            }
            false
        });
        answer
    }
}

impl Session {
    fn addresses(&self) -> Addresses {
        self.surveys.iter().filter_map(|survey| Some((survey.node, survey.address.clone()?))).collect()
    }

    /// The names of the participants that are not among `replicas`.
    fn names_not_in(&self, replicas: &BTreeSet<u64>) -> Vec<String> {
        let states = || self.surveys.iter().filter_map(|survey| Some(&survey.metadata.as_ref()?.state));
        let others = self.surveys.iter().skip(1).filter(|survey| !replicas.contains(&survey.replica));
        let name = |node| states().find_map(|state| Some(state.nodes.get(&node)?.name.to_string()));
        others.map(|survey| name(survey.node).unwrap_or_else(|| format!("node {}", survey.node))).collect()
    }

    fn upload(&mut self, cluster: ClusterId, replica: u64, chunk: &Chunk) -> Result<(), &'static str> {
        const UNREADABLE: &str = "the survey cannot be read: install the same release of xsan on all hosts";
        if self.is_closed {
            return Err("the plan was made without this host: start the recovery again to include it");
        }
        if self.uploads.len() + self.surveys.len() >= MEMBERS_MAX
            || !chunk.add_to(self.uploads.entry(replica).or_default())
        {
            return Err(UNREADABLE);
        }
        if !chunk.is_last {
            return Ok(());
        }
        let survey = self.uploads.remove(&replica).and_then(|bytes| postcard::from_bytes::<Survey>(&bytes).ok());
        let is_sound = |survey: &Survey| {
            let is_of_cluster = survey.metadata.as_ref().is_none_or(|metadata| metadata.state.cluster == cluster);
            survey.cluster == cluster && is_of_cluster && survey.replica == replica && replica != 0
        };
        let survey = survey.filter(is_sound).ok_or(UNREADABLE)?;
        match self.surveys.iter().position(|known| known.node == survey.node) {
            Some(0) => return Err("this host and the first host are the same node"),
            // The command was started again there.
            Some(at) => self.surveys[at] = survey,
            None => self.surveys.push(survey),
        }
        Ok(())
    }
}
