//! Checks that all hosts of a schedule reach one and the same repository.

use crate::runner::Destination;
use crate::scheduler::Scheduler;
use futures::future::join_all;
use raft_meta::{MetaState, Node};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::ClusterError;
use xsan_cluster::maps::answers;
use xsan_cluster::probe::{self, Probe};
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

impl Scheduler {
    /// Performs a step on this host; `None` if the scheduler has not started.
    pub async fn serve(&self, request: CheckBackup) -> Option<Result<String, ApiError>> {
        self.runner.get()?;
        Some(self.member.env.timeout(STEP_TIMEOUT, self.perform(&request)).await.unwrap_or_else(|| {
            let text = format!("{} did not respond within {} s", request.destination.place, STEP_TIMEOUT.as_secs());
            Err(ApiError::new(ErrorKind::Unavailable, text, "check the mount or the network on that node"))
        }))
    }

    async fn perform(&self, CheckBackup { destination, step }: &CheckBackup) -> Result<String, ApiError> {
        let (runner, place) = (self.runner()?, &destination.place);
        let failed = |error: xsan_backup::StoreError| {
            let advice = "the daemon needs read and write access; under systemd, /etc and /usr are read-only for it";
            let advice = if place.starts_with('/') { advice } else { crate::system::CREDENTIALS_ADVICE };
            ApiError::new(error.kind, format!("{place}: {error}"), advice)
        };
        let steps = match (*step, self.member.env.random()) {
            (Step::Open { may_create }, _) => return Ok(runner.open(destination, may_create).await?.id()),
            (Step::Probe(read @ Probe::Read(_)), own) => vec![read, Probe::Write(own), Probe::Delete(own)],
            (Step::Probe(step), _) => vec![step],
        };
        let location = runner.connect(destination).await?;
        for step in steps {
            if !step.perform(&*location.objects, "probes/").await.map_err(failed)? {
                return Err(not_shared(place));
            }
        }
        Ok(String::new())
    }

    /// Returns the repository's identity, and the names of the nodes that are offline. `nodes` are those of a schedule.
    pub(crate) async fn check(
        &self,
        view: &MetaState,
        destination: Destination,
        nodes: Option<&BTreeSet<NodeId>>,
        may_create: bool,
    ) -> Result<(String, Vec<String>), ClusterError> {
        self.runner()?;
        nodes.into_iter().flatten().try_for_each(|node| xsan_cluster::witness::refuse(view, Some(*node)))?;
        let allowed =
            view.data_nodes().filter(|node| nodes.is_none_or(|nodes| nodes.is_empty() || nodes.contains(&node.id)));
        let (mut online, offline): (Vec<&Node>, Vec<&Node>) = allowed.partition(|node| answers(node.state));
        // The operator has probably prepared this host, so errors are reported against it.
        online.sort_by_key(|node| !self.member.is(node.id));
        let Some((first, others)) = online.split_first() else {
            let advice = "start one, or choose others with --node";
            return Err(ApiError::new(ErrorKind::Unavailable, "none of the schedule's nodes is online", advice).into());
        };
        // One check covers all nodes of a process.
        let is_other = |node: &&&Node| !self.member.is(first.id) || !self.member.is(node.id);
        let others = Vec::from_iter(others.iter().filter(is_other).map(|node| node.id));
        let unchecked = offline.iter().filter(is_other).map(|node| node.name.to_string()).collect();
        let check = Check { scheduler: self, destination, is_of_schedule: nodes.is_some() };
        Ok((check.run(first.id, &others, may_create).await?, unchecked))
    }
}

fn not_shared(place: &str) -> ApiError {
    let text = format!("{place} is not the same storage as on the other nodes");
    ApiError::new(ErrorKind::Invalid, text, "mount the same share, or configure the same S3 server, on every node")
}

/// One check of a destination.
struct Check<'a> {
    scheduler: &'a Scheduler,
    destination: Destination,
    /// The caller could exclude a node that fails.
    is_of_schedule: bool,
}

impl Check<'_> {
    /// Returns the identity of the repository. It is created only after all nodes have seen the same storage.
    async fn run(&self, first: NodeId, others: &[NodeId], may_create: bool) -> Result<String, ClusterError> {
        let number = self.scheduler.member.env.random();
        let reads = probe::run(number, first, others, |node, step| self.on(node, Step::Probe(step)));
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
        let (member, request) = (&self.scheduler.member, CheckBackup { destination: self.destination.clone(), step });
        let silent = || ApiError::new(ErrorKind::Unavailable, "the daemon did not respond", "try again");
        if member.is(node) {
            return self.scheduler.serve(request).await.ok_or_else(silent)?;
        }
        let (env, call) = (&member.env, || member.call(node, &request, CALL_TIMEOUT));
        let (began, mut response) = (env.now(), call().await);
        // Deriving the key can make a busy host so slow that its connection is replaced. Every step can be repeated.
        if response.is_none() && env.now().since(began) < CALL_TIMEOUT {
            env.sleep(RETRY_AFTER).await;
            response = call().await;
        }
        response.ok_or_else(silent)?
    }

    fn refusal(&self, nodes: &[NodeId], error: ApiError) -> ClusterError {
        let view = self.scheduler.member.view();
        let names: Vec<&str> = nodes.iter().filter_map(|node| view.node(*node)).map(|it| it.name.as_str()).collect();
        let kinds = [ErrorKind::Invalid, ErrorKind::NotFound, ErrorKind::NoSpace, ErrorKind::Corrupt];
        let kind = kinds.into_iter().find(|kind| *kind == error.error_kind());
        let (message, next_step) = match self.scheduler.member.own() {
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
        ApiError::new(kind.unwrap_or(ErrorKind::Unavailable), message, &next_step).into()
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
