//! A host that reports to the coordinator, and does what that decides.

use super::messages::{Answer, CHUNK_BYTES, Chunk, Decision, Request, Step, encode};
use super::{Progress, REPEAT, Survivor, explain_wait, invalid};
use crate::join::Place;
use raft_meta::format::FEATURE_VERSION;
use raft_meta::raft::format::decode_raft_snapshot;
use std::time::Duration;
use xsan_cluster::connectivity::Resolved;
use xsan_cluster::error::ClusterError;
use xsan_env::Env;
use xsan_wire::join::{JoinError, JoinToken};

/// Pause between two questions for the decision, and before a failed request is repeated.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// How long the coordinator may be unreachable.
const PATIENCE: Duration = Duration::from_secs(20);

/// Sends the survey to the coordinator at `peer`, and waits for its decision. `None`: it was a dry run.
///
/// # Errors
/// The coordinator cannot be reached, refuses or cancels; the directory cannot be written.
pub async fn participate(
    mut survivor: Survivor,
    token: &JoinToken,
    peer: &str,
    progress: Progress<'_>,
) -> Result<Option<Place>, ClusterError> {
    if survivor.survey.cluster != token.cluster() {
        return Err(invalid("this host belongs to a different cluster than the token"));
    }
    // Only once: with a slow lookup for each request, this host would miss the coordinator's roll call.
    let host = Resolved::look_up(&survivor.env, peer).await;
    let host =
        host.map_err(|error| invalid(format!("cannot look up {peer}: {error}. Pass its IP address as --peer")))?;
    let link = Link { env: survivor.env.clone(), token, peer, host, replica: survivor.survey.replica, progress };
    let survey = encode(&survivor.survey);
    for offset in (0..survey.len()).step_by(CHUNK_BYTES) {
        link.ask(Step::Upload(Chunk::of(&survey, offset))).await?;
    }
    progress(&format!("sent the survey to {peer}; waiting for the plan to be confirmed there"));
    let outcome = match link.fetch().await? {
        Decision::Unchanged => Ok(None),
        Decision::Cancelled(reason) => Err(invalid(format!("nothing was changed on this host: {reason}"))),
        Decision::Relocate(addresses) => survivor.relocate(addresses).map(Some),
        Decision::Install { certificate, snapshot } => {
            Ok(Some(survivor.install(&decode_raft_snapshot(&snapshot)?, certificate).await?))
        }
    };
    // This host is done either way. If that is not heard, the coordinator names it.
    let _ = link.try_ask(&link.request(Step::Done)).await;
    outcome
}

struct Link<'a> {
    env: Env,
    token: &'a JoinToken,
    peer: &'a str,
    host: Resolved,
    replica: u64,
    progress: Progress<'a>,
}

impl Link<'_> {
    async fn fetch(&self) -> Result<Decision, ClusterError> {
        let mut whole = Vec::new();
        loop {
            match self.ask(Step::Fetch(whole.len())).await? {
                None => self.env.sleep(ASK_EVERY).await,
                Some(chunk) if !chunk.add_to(&mut whole) => return Err(self.unreadable()),
                Some(chunk) if chunk.is_last => return postcard::from_bytes(&whole).map_err(|_| self.unreadable()),
                Some(_) => {}
            }
        }
    }

    fn request(&self, step: Step) -> Vec<u8> {
        encode(&Request { secret: self.token.secret(), version: FEATURE_VERSION, replica: self.replica, step })
    }

    async fn ask(&self, step: Step) -> Result<Option<Chunk>, ClusterError> {
        let has_reported = matches!(step, Step::Fetch(_));
        let (request, deadline) = (self.request(step), self.env.now().after(PATIENCE));
        let attempts = async {
            loop {
                match self.try_ask(&request).await {
                    Err(error) if self.env.now() < deadline && !matches!(error, JoinError::Stranger(_)) => {
                        self.env.sleep(ASK_EVERY).await;
                    }
                    answer => break answer,
                }
            }
        };
        let (peer, seconds) = (self.peer, PATIENCE.as_secs());
        let reason = || {
            format!("{peer} does not answer; retrying for {seconds} s. Check that the command is still running there")
        };
        let answer = explain_wait(&self.env, attempts, self.progress, reason).await.map_err(|error| {
            invalid(match has_reported {
                true => format!("the recovery was interrupted at {peer}: {error}. Nothing was changed on this host; {REPEAT}"),
                false => format!(
                    "no recovery with this token is running at {peer}: {error}. Use the command that the first host prints"
                ),
            })
        })?;
        match postcard::from_bytes(&answer).map_err(|_| self.unreadable())? {
            Answer::Ok => Ok(None),
            Answer::Chunk(chunk) => Ok(Some(chunk)),
            Answer::Refused(reason) => Err(invalid(format!("{} refused this host: {reason}", self.peer))),
        }
    }

    async fn try_ask(&self, request: &[u8]) -> Result<Vec<u8>, JoinError> {
        let stream = self.env.timeout(PATIENCE, self.host.open()).await.ok_or(JoinError::Silent)?;
        xsan_wire::join::join(&self.env, stream.map_err(JoinError::Ended)?, self.token, request, PATIENCE).await
    }

    fn unreadable(&self) -> ClusterError {
        invalid(format!("the answer of {} cannot be read: install the same release of xsan on all hosts", self.peer))
    }
}
