//! Checks that all hosts of a schedule reach one and the same repository.

use crate::runner::{Destination, Runner};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::probe::{self, Probe};
use xsan_cluster::{ClusterError, Member};
use xsan_env::Env;
use xsan_types::{ErrorKind, NodeId};

/// How long a host may take for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(70);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Asks a host to perform one step of the check. The response to its last step is the repository's identity.
#[derive(Serialize, Deserialize)]
pub struct CheckBackup {
    destination: Destination,
    step: Step,
}
xsan_cluster::request!(CheckBackup -> Result<String, ApiError>);

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Step {
    Open {
        may_create: bool,
    },
    /// A host that finds the probe also writes and deletes one of its own.
    #[serde(untagged)]
    Probe(Probe),
}

impl CheckBackup {
    /// Performs the step on this host.
    pub(crate) async fn perform(&self, env: &Env, runner: &dyn Runner) -> Result<String, ApiError> {
        env.timeout(STEP_TIMEOUT, self.perform_unlimited(env, runner)).await.unwrap_or_else(|| {
            let text = format!("{} did not respond within {} s", self.destination.place, STEP_TIMEOUT.as_secs());
            Err(ApiError::new(ErrorKind::Unavailable, text, "check the mount or the network on that node"))
        })
    }

    async fn perform_unlimited(&self, env: &Env, runner: &dyn Runner) -> Result<String, ApiError> {
        let (destination, place) = (&self.destination, &self.destination.place);
        let failed = |error: xsan_backup::StoreError| {
            let advice = "the daemon needs read and write access; under systemd, /etc and /usr are read-only for it";
            let advice = if place.starts_with('/') { advice } else { crate::system::CREDENTIALS_ADVICE };
            ApiError::new(error.kind, format!("{place}: {error}"), advice)
        };
        let steps = match (self.step, env.random()) {
            (Step::Open { may_create }, _) => return Ok(runner.open(destination, may_create).await?.id()),
            (Step::Probe(read @ Probe::Read(_)), own) => vec![read, Probe::Write(own), Probe::Delete(own)],
            (Step::Probe(step), _) => vec![step],
        };
        let objects = runner.objects(destination).await?;
        for step in steps {
            if !step.perform(&*objects, "probes/").await.map_err(failed)? {
                return Err(not_shared(place));
            }
        }
        Ok(String::new())
    }
}

fn not_shared(place: &str) -> ApiError {
    let text = format!("{place} is not the same storage as on the other nodes");
    ApiError::new(ErrorKind::Invalid, text, "mount the same share, or configure the same S3 server, on every node")
}

/// One check of a destination.
pub(crate) struct Check<'a> {
    pub member: &'a Member,
    pub runner: &'a dyn Runner,
    pub destination: Destination,
    /// The caller could exclude a node that fails.
    pub is_of_schedule: bool,
}

impl Check<'_> {
    /// Returns the identity of the repository. It is created only after all nodes have seen the same storage.
    pub(crate) async fn run(&self, first: NodeId, others: &[NodeId], may_create: bool) -> Result<String, ClusterError> {
        let reads = probe::run(self.member.env.random(), first, others, |node, step| self.on(node, Step::Probe(step)));
        self.require_all(others, reads.await.map_err(|error| self.refusal(&[first], error))?)?;
        let id = self.on_all(&[first], Step::Open { may_create }).await?.concat();
        let ids = self.on_all(others, Step::Open { may_create: false }).await?;
        match others.iter().zip(ids).find(|(_, other)| *other != id) {
            Some((node, _)) => Err(self.refusal(&[*node], not_shared(&self.destination.place))),
            None => Ok(id),
        }
    }

    async fn on_all(&self, nodes: &[NodeId], step: Step) -> Result<Vec<String>, ClusterError> {
        self.require_all(nodes, join_all(nodes.iter().map(|node| self.on(*node, step))).await)
    }

    /// An error names all nodes that fail like the first.
    fn require_all(
        &self,
        nodes: &[NodeId],
        results: Vec<Result<String, ApiError>>,
    ) -> Result<Vec<String>, ClusterError> {
        let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else {
            return Ok(results.into_iter().flatten().collect());
        };
        let alike = nodes.iter().zip(&results).filter(|(_, result)| result.as_ref().err() == Some(error));
        Err(self.refusal(&alike.map(|(node, _)| *node).collect::<Vec<_>>(), error.clone()))
    }

    async fn on(&self, node: NodeId, step: Step) -> Result<String, ApiError> {
        let request = CheckBackup { destination: self.destination.clone(), step };
        if self.member.is(node) {
            return request.perform(&self.member.env, self.runner).await;
        }
        let silent = || ApiError::new(ErrorKind::Unavailable, "the daemon did not respond", "try again");
        let (env, call) = (&self.member.env, || self.member.call(node, &request, CALL_TIMEOUT));
        let (began, mut response) = (env.now(), call().await);
        // Deriving the key can make a busy host so slow that its connection is replaced. Every step can be repeated.
        if response.is_none() && env.now().since(began) < CALL_TIMEOUT {
            env.sleep(RETRY_AFTER).await;
            response = call().await;
        }
        response.unwrap_or_else(|| Err(silent()))
    }

    fn refusal(&self, nodes: &[NodeId], error: ApiError) -> ClusterError {
        let view = self.member.view();
        let names: Vec<&str> = nodes.iter().filter_map(|node| view.node(*node)).map(|it| it.name.as_str()).collect();
        let kinds = [ErrorKind::Invalid, ErrorKind::NotFound, ErrorKind::NoSpace, ErrorKind::Corrupt];
        let kind = kinds.into_iter().find(|kind| xsan_api::kind_name(*kind) == error.kind);
        let (message, next_step) = match self.member.own() {
            None => (error.message, error.next_step.unwrap_or_default()),
            Some(_) if !self.is_of_schedule => (
                format!("{} cannot use the repository: {}", names.join(", "), error.message),
                error.next_step.unwrap_or_default(),
            ),
            Some(_) => (
                format!("cannot run backups on {}: {}", names.join(", "), error.message),
                error.next_step.map_or_else(String::new, |advice| format!("{advice}; or "))
                    + "list the nodes that may run the schedule with --node",
            ),
        };
        ClusterError::Refused { kind: kind.unwrap_or(ErrorKind::Unavailable), message, next_step }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_keep_their_json() {
        for text in [r#"{"Write":1}"#, r#"{"Read":1}"#, r#"{"Delete":1}"#, r#"{"Open":{"may_create":true}}"#] {
            assert_eq!(serde_json::to_string(&serde_json::from_str::<Step>(text).unwrap()).unwrap(), text);
        }
    }
}
