//! Creates and deletes the temporary volumes.
//!
//! They have the mark of incomplete volumes (docs/design/ownership.md#incomplete-volumes).
//! It keeps guests, snapshots and backups away, distinguishes them from users' volumes, and shows whether their run is still connected.
//! A volume gets the operation [`BENCHMARK`] only once it is connected: before that, a concurrent run could not tell it from a leftover.

use crate::load::Disk;
use crate::{Error, error, progress};
use futures::future::BoxFuture;
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{
    BENCHMARK, BENCHMARK_SETUP, ClusterStatus, CreateVolume, DeleteVolume, MarkIncomplete, TOKEN_SEPARATOR, VolumeInfo,
    command,
};
use xsan_env::Env;
use xsan_types::ErrorKind::Unavailable;

/// Limits each step of the cleanup, which would wait for offline hosts.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Bypasses the trash, where a volume would keep its space.
const PERMANENTLY: DeleteVolume = DeleteVolume { force: false, with_snapshots: false, now: true };
const FORCED: DeleteVolume = DeleteVolume { force: true, ..PERMANENTLY };

/// The volumes of one run.
pub(crate) struct Volumes {
    client: Client,
    env: Env,
    token: u64,
    next_number: u32,
    /// The volumes that may exist.
    names: Vec<String>,
    /// The request for the last of them. It outlives an interruption, because the volume may still appear.
    creating: Option<BoxFuture<'static, Result<xsan_api::VolumeSummary, Error>>>,
}

impl Volumes {
    pub fn new(client: &Client, env: &Env) -> Self {
        // 53 bits survive every JSON parser.
        let (client, token, env) = (client.clone(), env.random() >> 11, env.clone());
        Self { client, env, token, next_number: 1, names: Vec::new(), creating: None }
    }

    /// What the names of all its volumes begin with.
    pub fn prefix(&self) -> String {
        format!("bench-{:08x}-", self.token as u32)
    }

    /// Creates a volume with the size, pool and policy of `template`, and connects to it.
    pub async fn create(&mut self, template: &CreateVolume) -> Result<Disk, Error> {
        let (name, token) = (format!("{}{}", self.prefix(), self.next_number), self.token);
        let mark = |operation: &str| MarkIncomplete::new(token, operation, None);
        let request = CreateVolume { name: name.clone(), incomplete: Some(mark(BENCHMARK_SETUP)), ..template.clone() };
        let client = self.client.clone();
        self.next_number += 1;
        self.names.push(name.clone());
        self.creating = Some(Box::pin(async move { client.create_volume(&request).await }));
        self.finish_creating().await?;
        let volume = self.client.volume(&name).await?;
        let disk = Disk::connect(&volume.uri, &name, &format!("{name}{TOKEN_SEPARATOR}{token}")).await?;
        self.client.mark_incomplete(&name, &mark(BENCHMARK)).await?;
        Ok(disk)
    }

    async fn finish_creating(&mut self) -> Result<(), Error> {
        let Some(request) = &mut self.creating else { return Ok(()) };
        let created = request.await;
        self.creating = None;
        // Either the name belongs to somebody else, or the request was not sent.
        if is_refusal(&created, "exists") || matches!(created, Err(Error::Connect { .. })) {
            self.names.pop();
        }
        created.map(drop)
    }

    /// Deletes all its volumes. It stops at the first failure, and can be repeated.
    pub async fn delete_all(&mut self) -> Result<(), Error> {
        let env = self.env.clone();
        let timed_out = || error(Unavailable, "the daemon did not respond in time", "");
        // After a failed request, the deletion finds out whether the volume exists.
        let _ = env.timeout(CLEANUP_TIMEOUT, self.finish_creating()).await.ok_or_else(timed_out)?;
        while let Some(name) = self.names.last() {
            progress::show(&format!("deleting {}", counted(self.names.len(), "volume")));
            // Forced, because the daemon may not have noticed yet that the connection is closed.
            env.timeout(CLEANUP_TIMEOUT, delete(&self.client, name, FORCED)).await.ok_or_else(timed_out)??;
            self.names.pop();
        }
        Ok(())
    }

    /// Describes the volumes that are left, and how to delete them.
    pub fn remainder(&self) -> Option<String> {
        let (count, prefix) = (counted(self.names.len(), "temporary volume"), self.prefix());
        (!self.names.is_empty()).then(|| format!("{count} named {prefix}* may be left; run `xsan bench --clean`"))
    }
}

fn is_refusal<T>(result: &Result<T, Error>, kind: &str) -> bool {
    matches!(result, Err(Error::Refused(refusal)) if refusal.kind == kind)
}

/// Succeeds if the volume is gone.
async fn delete(client: &Client, name: &str, request: DeleteVolume) -> Result<(), Error> {
    let deleted = client.delete_volume(name, &request).await;
    if is_refusal(&deleted, "not_found") { Ok(()) } else { deleted.map(drop) }
}

/// Deletes the volume of `xsan policy reservable --measure`, which also has a policy of its own name, and may have a snapshot.
/// `is_own`: it is not a leftover, and the caller may still be connected.
pub async fn delete_measurement(client: &Client, name: &str, is_own: bool) -> Result<(), Error> {
    delete(client, name, DeleteVolume { force: is_own, with_snapshots: true, now: true }).await?;
    match client.delete_policy(name).await {
        // A concurrent run has deleted it, or somebody has put it to use.
        Err(Error::Refused(refusal)) if !is_own || refusal.kind == "not_found" => Ok(()),
        deleted => deleted.map(drop),
    }
}

/// The result of [`remove_leftovers`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct Cleaned {
    /// The volumes that were deleted.
    pub deleted: Vec<String>,
    /// The benchmark volumes that were kept, because their run may not have ended.
    pub kept: Vec<String>,
}

impl Cleaned {
    /// A sentence for users.
    pub fn summary(&self) -> String {
        let deleted = match self.deleted.len() {
            0 => "no volumes of killed benchmarks were deleted".to_owned(),
            count => format!("deleted {} that a killed benchmark had left", counted(count, "volume")),
        };
        match self.kept.len() {
            0 => deleted,
            count => format!("{deleted}; kept {} that may still be in use", counted(count, "volume")),
        }
    }
}

/// Deletes the volumes of benchmarks that are known to have ended. For any others that are not connected, it prints a command.
pub async fn remove_leftovers(client: &Client, status: &ClusterStatus) -> Result<Cleaned, Error> {
    let (mut cleaned, mut running) = (Cleaned::default(), 0_usize);
    for VolumeInfo { name, incomplete, policy, .. } in &status.volumes {
        let Some(mark) = incomplete else { continue };
        match (mark.operation.as_str(), mark.running) {
            (BENCHMARK, Some(false)) => {
                match policy.as_ref() == Some(name) {
                    true => delete_measurement(client, name, false).await?,
                    false => delete(client, name, PERMANENTLY).await?,
                }
                cleaned.deleted.push(name.clone());
                continue;
            }
            (BENCHMARK | BENCHMARK_SETUP, Some(true)) => running += 1,
            (BENCHMARK | BENCHMARK_SETUP, _) => progress::note(&format!(
                "volume {name} belongs to a benchmark that may still be running; if it has ended, run `{}`",
                command!("volume delete {} --yes --force --now", name)
            )),
            _ => continue,
        }
        cleaned.kept.push(name.clone());
    }
    if running > 0 {
        progress::note(&format!("another benchmark is running on {}", counted(running, "volume")));
    }
    Ok(cleaned)
}
