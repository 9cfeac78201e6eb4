//! The host that collects the surveys, makes the plan, and hands out the result.

use super::messages::{Answer, Chunk, Decision, Request, Step, encode};
use super::{Progress, Survivor, fence, invalid};
use crate::error::ClusterError;
use crate::join::Place;
use raft_meta::Authority;
use raft_meta::format::SNAPSHOT_VERSION;
use raft_meta::raft::format::{MEMBERS_MAX, encode_raft_snapshot};
use raft_meta::recover::{Plan, Refusal, Survey, plan};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::runtime::BoxFuture;
use xsan_env::{BufPool, Listener};
use xsan_types::ClusterId;
use xsan_wire::config::Endpoint;
use xsan_wire::join::{JoinService, JoinToken};
use xsan_wire::{Ca, Server, Services, Tls};

/// How long participants have to carry a decision out.
const DONE_WITHIN: Duration = Duration::from_secs(60);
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
    done: BTreeSet<u64>,
}

impl Coordinator {
    /// Begins a recovery on this host.
    ///
    /// # Errors
    /// No key can be made.
    pub fn new(survivor: Survivor) -> Result<Self, ClusterError> {
        let ca = Ca::new(survivor.survey.cluster).map_err(invalid)?;
        let session = watch::Sender::new(Session { surveys: vec![survivor.survey.clone()], ..Session::default() });
        Ok(Self { survivor, ca, session, server: None })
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
                planned = plan(&session.surveys, without, self.survivor.env.wall_millis());
                session.is_closed = planned.is_ok();
                false
            });
            let waiting = match planned {
                Ok(planned) => break planned,
                Err(Refusal::Waiting(nodes)) => format!(
                    "waiting for {}. For a node whose data disks are gone too, press Ctrl-C and start again with `--without {}`",
                    nodes.join(", "),
                    nodes[0]
                ),
                Err(refusal @ Refusal::NoMetadata) => refusal.to_string(),
                Err(refusal) => return Err(invalid(refusal)),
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

    /// A daemon that runs may have quorum, or serve guests.
    async fn refuse_running(&self, plan: &Plan) -> Result<(), ClusterError> {
        let Survivor { env, survey, .. } = &self.survivor;
        let asked = plan.left_out.iter().map(|(_, address)| fence::inquire(env, survey.cluster, address));
        let answers = futures::future::join_all(asked).await;
        match plan.left_out.iter().zip(answers).find(|(_, answer)| answer.is_some()) {
            Some(((name, address), _)) => Err(invalid(format!(
                "{name} cannot be left out: a daemon of this cluster is running at {address}. If `xsan health` there does not \
                 report METADATA_SILENT, the cluster has quorum and needs no recovery. Otherwise stop that daemon, and let the \
                 host take part"
            ))),
            None => Ok(()),
        }
    }

    async fn listen(&mut self, progress: Progress<'_>) -> Result<(), ClusterError> {
        let Survivor { env, survey, key, .. } = &self.survivor;
        let recorded = survey.metadata.as_ref().and_then(|metadata| metadata.state.hosts.nodes.get(&survey.node));
        let Some(address) = survey.address.as_ref().or(recorded.map(|record| &record.address)) else {
            return Err(invalid(
                "this host has no metadata: start the recovery on another one, or say where others reach it with `--address HOST:PORT`",
            ));
        };
        let authority = self.ca.certificate_pem();
        let certificate = self.ca.issue(survey.node, key.public()).map_err(invalid)?;
        let tls = Tls::new(env, survey.cluster, authority, &certificate, &key.pem()).map_err(invalid)?;
        let token = JoinToken::new(survey.cluster, authority, env.random()).map_err(invalid)?;
        let desk = Desk { session: self.session.clone(), cluster: survey.cluster, secret_hash: token.secret_hash() };
        let endpoint = Endpoint::new(env, BufPool::new(0, 4 << 20), survey.cluster, survey.node).with_tls(tls);
        let server = Server::new(&endpoint, Services::new().with_join(Arc::new(desk)));
        let listen = self.survivor.listen(address);
        let listener = Listener::tcp(listen).await.map_err(ClusterError::io(format!("cannot listen on {listen}")))?;
        self.server = Some(server.clone());
        drop(env.spawn("recovery", async move { server.serve(listener).await }));
        progress(&format!(
            "On every other host, stop the daemon and run this. Add `--device PATH` for each data disk if its directory is lost:\n  \
             xsan cluster recover {token} --peer {address}"
        ));
        Ok(())
    }

    /// Ends without a change on any host. `None`: it was a dry run.
    pub async fn cancel(self, reason: Option<&str>) {
        self.decide(|_| reason.map_or(Decision::Unchanged, |reason| Decision::Cancelled(reason.to_owned()))).await;
    }

    /// Carries the plan out, here and on all participants.
    ///
    /// # Errors
    /// A host has not done so. The recovery can be repeated.
    pub async fn apply(mut self, plan: &Plan) -> Result<Place, ClusterError> {
        let authority = Authority { certificate: self.ca.certificate_pem().to_owned(), key: self.ca.key_pem() };
        let machine = plan.machine(authority);
        let own = &self.survivor.survey;
        let certificate = self.ca.issue(own.node, &own.public_key).map_err(invalid)?;
        let place = match self.survivor.install(&machine, certificate).await {
            Ok(place) => place,
            Err(error) => {
                self.cancel(Some(&error.to_string())).await;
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
        self.decide(decision).await;
        let session = self.session.borrow();
        let silent = session.surveys.iter().skip(1).filter(|survey| !session.done.contains(&survey.replica));
        let silent: Vec<&str> = silent.filter_map(|survey| Some(state.node(survey.node)?.name.as_str())).collect();
        if silent.is_empty() {
            return Ok(place);
        }
        Err(invalid(format!(
            "{} did not confirm the recovery. If the command failed there, stop all daemons and repeat the recovery on \
             all hosts. If it succeeded, start the daemon on this host",
            silent.join(", ")
        )))
    }

    /// Hands each participant its decision, waits until they are done, and stops listening.
    async fn decide(&self, decision: impl Fn(&Survey) -> Decision) {
        self.session.send_modify(|session| {
            let others = session.surveys.iter().skip(1);
            session.decisions = others.map(|survey| (survey.replica, encode(&decision(survey)))).collect();
            session.is_closed = true;
        });
        let mut session = self.session.subscribe();
        let done = async {
            session.wait_for(|session| session.done.len() == session.decisions.len()).await.ok();
        };
        self.survivor.env.timeout(DONE_WITHIN, done).await;
        if let Some(server) = &self.server {
            server.stop(STOP_WITHIN).await;
        }
    }
}

/// Answers participants.
struct Desk {
    session: watch::Sender<Session>,
    cluster: ClusterId,
    secret_hash: [u8; 32],
}

impl JoinService for Desk {
    fn join(&self, request: Vec<u8>, _from: String) -> BoxFuture<'static, Vec<u8>> {
        let request = postcard::from_bytes::<Request>(&request).ok();
        // Whoever lacks the token gets an empty answer.
        let request = request.filter(|request| JoinToken::hash_of(&request.secret) == self.secret_hash);
        let answer = request.map(|request| encode(&self.answer(request))).unwrap_or_default();
        Box::pin(std::future::ready(answer))
    }
}

impl Desk {
    fn answer(&self, Request { version, replica, step, .. }: Request) -> Answer {
        if version != SNAPSHOT_VERSION {
            return Answer::Refused("it runs another release of xsan: install the same on all hosts".to_owned());
        }
        let mut answer = Answer::Ok;
        // The coordinator is woken by a complete survey, and by a participant that is done.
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
                }
                Step::Done => return session.decisions.contains_key(&replica) && session.done.insert(replica),
            }
            false
        });
        answer
    }
}

impl Session {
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
            Some(0) => return Err("this host is the same node as the one that coordinates"),
            // The command was started again there.
            Some(at) => self.surveys[at] = survey,
            None => self.surveys.push(survey),
        }
        Ok(())
    }
}
