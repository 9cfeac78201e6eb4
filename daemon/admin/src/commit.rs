//! Proposes the commands of a request together with its conditions: its tenant's quota, and its receipt
//! (docs/design/management.md#repeated-requests).
//!
//! The conditions belong to the task, so operations that background work also uses need not pass them on.

use crate::cluster::Cluster;
use crate::reservations::{self, Checked, Increases};
use raft_meta::receipts::{NewReceipt, Receipt, StoredResponse};
use raft_meta::{
    Batch, Command, MetaError, MetaState, Name, Outcome, PinId, Quota, SnapshotCommand, Transaction, Volume,
};
use serde::Serialize;
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use xsan_access::{boundary, tenants};
use xsan_cluster::ClusterError;
use xsan_env::Moment;
use xsan_types::VolumeId;

/// How often a transaction is decided again because another one has interfered. Another host's whole queue may come first.
const ATTEMPTS: usize = 512;
/// A request counts as running for so long after its start or its last renewal.
pub(crate) const RUNNING_MILLIS: u64 = 60_000;

tokio::task_local! {
    static CONDITIONS: Arc<Conditions>;
}

/// What applies to all commands of a request.
#[derive(Default)]
pub(crate) struct Conditions {
    quota: Option<Quota>,
    receipt: Option<NewReceipt>,
    has_receipt: AtomicBool,
    /// A receipt that appears now may be its own.
    is_storing_receipt: AtomicBool,
    pub arrival: Option<Moment>,
    /// The connection was closed before the response.
    has_caller_left: AtomicBool,
    /// The volume that the path has given by its ID, and the name that it had then.
    subject: OnceLock<(String, VolumeId)>,
    /// The same for a snapshot.
    snapshot: OnceLock<(Name, PinId)>,
}

impl Conditions {
    pub fn new(quota: Option<Quota>, receipt: Option<NewReceipt>, arrival: Option<Moment>) -> Arc<Self> {
        Arc::new(Self { quota, receipt, arrival, ..Self::default() })
    }

    pub fn current() -> Arc<Self> {
        CONDITIONS.try_with(Arc::clone).unwrap_or_default()
    }

    pub fn apply_to<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        CONDITIONS.scope(self, work)
    }

    /// The step that keeps `batch` from reaching a later snapshot of the bound name. Records never refer to one by name.
    fn expectation(&self, batch: &Batch) -> Option<Command> {
        let (name, pin) = self.snapshot.get()?.clone();
        let may_use_name = batch.steps().any(|step| !matches!(step, Command::Records(_)));
        may_use_name.then_some(Command::Snapshot(SnapshotCommand::Expect { pin, name }))
    }

    /// Whether this execution of the request has stored its receipt.
    pub fn has_receipt(&self) -> bool {
        self.has_receipt.load(Ordering::Relaxed)
    }

    /// The condition that no other execution of the request has stored its receipt. It is empty for a request without a key.
    pub fn not_superseded(&self, view: &MetaState) -> Result<Transaction, MetaError> {
        let mut condition = Transaction::default();
        if let Some(name) = self.receipt.as_ref().filter(|_| !self.has_receipt()).map(NewReceipt::name) {
            view.record::<Receipt>(None, &name)?.map_or(Ok(()), |_| Err(MetaError::Repeated))?;
            condition.require::<Receipt>(view, None, &name);
        }
        Ok(condition)
    }

    /// Whether the caller still waits for this execution.
    pub fn is_awaited(&self, view: &MetaState) -> bool {
        !self.has_caller_left.load(Ordering::Relaxed)
            && (self.is_storing_receipt.load(Ordering::Relaxed) || self.not_superseded(view).is_ok())
    }

    /// Waits for the response in the task of the connection, which drops it if the caller leaves.
    pub async fn respond<T>(&self, response: impl Future<Output = T>) -> T {
        let departure = DropGuard::new(&self.has_caller_left, |has_left| has_left.store(true, Ordering::Relaxed));
        let response = response.await;
        DropGuard::dismiss(departure);
        response
    }
}

/// Makes the name of `volume` stand for no other volume for the rest of the request.
pub(crate) fn bind_name(volume: &Volume) {
    Conditions::current().subject.get_or_init(|| (volume.name.to_string(), volume.id));
}

/// Whether the request may mean `volume` by its name. See [`bind_name`].
pub(crate) fn may_mean(volume: &Volume) -> bool {
    Conditions::current().subject.get().is_none_or(|(name, id)| *id == volume.id || name != volume.name.as_str())
}

/// As [`bind_name`], for a snapshot.
pub(crate) fn bind_snapshot(name: &Name, pin: PinId) {
    Conditions::current().snapshot.get_or_init(|| (name.clone(), pin));
}

/// As [`may_mean`], for a snapshot.
pub(crate) fn may_mean_snapshot(name: &str, pin: PinId) -> bool {
    Conditions::current().snapshot.get().is_none_or(|(bound, id)| *id == pin || bound.as_str() != name)
}

fn json(response: &impl Serialize) -> StoredResponse {
    serde_json::to_string(response).map_or(StoredResponse::Withheld, StoredResponse::Json)
}

/// Proposes the command that makes a request take effect. A repetition of the request gets `response`.
pub(crate) fn commit<'a, C: Into<Command>, R: Serialize>(
    cluster: &'a dyn Cluster,
    command: C,
    response: &R,
) -> impl Future<Output = Result<Outcome, ClusterError>> + use<'a, C, R> {
    propose(cluster, command.into(), Some(json(response)))
}

/// Proposes a command that only prepares the effect, and may be repeated.
pub(crate) async fn prepare(cluster: &dyn Cluster, command: Command) -> Result<Outcome, ClusterError> {
    propose(cluster, command, None).await
}

/// Marks the start of an effect that has several steps and must not be repeated.
pub(crate) async fn begin(cluster: &dyn Cluster) -> Result<(), ClusterError> {
    propose(cluster, Batch::default().into(), Some(StoredResponse::Pending)).await.map(drop)
}

/// Proposes a command that sets a state, in a request whose receipt is stored afterwards.
pub(crate) async fn set(cluster: &dyn Cluster, command: Command) -> Result<Outcome, ClusterError> {
    let condition = Conditions::current().not_superseded(&cluster.view())?;
    propose_if_it_fits(cluster, Batch::from_iter([condition.into(), command]).into()).await
}

/// Confirms the quorum, and keeps the repetitions of a running request from getting `outcome_unknown`.
pub(crate) async fn renew(cluster: &dyn Cluster) -> bool {
    let Ok(view) = newest_view(cluster).await else { return false };
    let (conditions, mut records) = (Conditions::current(), Transaction::default());
    if let Some(name) = conditions.receipt.as_ref().filter(|_| conditions.has_receipt()).map(NewReceipt::name)
        && let Ok(Some(receipt @ Receipt { response: StoredResponse::Pending, .. })) = view.record(None, &name)
    {
        records.put(&view, None, &name, &Receipt { at_millis: cluster.time().millis, ..receipt });
    }
    records.is_empty() || cluster.propose(records.into()).await.is_ok()
}

async fn newest_view(cluster: &dyn Cluster) -> Result<Arc<MetaState>, ClusterError> {
    match cluster.serving() {
        Some(serving) => serving.member().newest_view().await,
        None => Ok(cluster.view()),
    }
}

async fn propose(
    cluster: &dyn Cluster,
    command: Command,
    response: Option<StoredResponse>,
) -> Result<Outcome, ClusterError> {
    let (conditions, mut batch) = (Conditions::current(), Batch::from_iter([command]));
    let receipt = conditions.receipt.clone().filter(|_| !conditions.has_receipt());
    batch.receipt = receipt.zip(response).map(|(receipt, response)| NewReceipt { response, ..receipt });
    batch.quota.clone_from(&conditions.quota);
    let has_receipt = batch.receipt.is_some();
    if batch.steps().next().is_none() && !has_receipt {
        return Ok(Outcome::Done);
    }
    let expectation = conditions.expectation(&batch);
    let command = Command::from(expectation.into_iter().chain([batch.into()]).collect::<Batch>());
    // The version is raised first, because a refused command stays in the log without raising it.
    if let Some(raise) = cluster.view().raise_command(command.version()) {
        cluster.propose(raise).await?;
    }
    conditions.is_storing_receipt.store(has_receipt, Ordering::Relaxed);
    let outcome = propose_if_it_fits(cluster, command).await;
    conditions.has_receipt.fetch_or(has_receipt && outcome.is_ok(), Ordering::Relaxed);
    conditions.is_storing_receipt.store(false, Ordering::Relaxed);
    outcome
}

/// Checks the result of a command, so that no way to give a right or to add metadata is missed (docs/design/security.md#tenants).
fn check_tenants(view: &MetaState, command: &Command) -> Result<(), ClusterError> {
    // A command that cannot be applied gets its error from the metadata.
    let Some(Ok(after)) = view.has_tenants().then(|| preview(view, command)) else { return Ok(()) };
    Conditions::current().quota.iter().try_for_each(|quota| tenants::check_metadata(quota, view, &after))?;
    boundary::check(view, &after)
}

/// Proposes a command, unless it crosses the boundary of a tenant or raises space reservations beyond what fits.
async fn propose_if_it_fits(cluster: &dyn Cluster, command: Command) -> Result<Outcome, ClusterError> {
    check_tenants(&cluster.view(), &command)?;
    if !reservations::is_concerned(&command) {
        return cluster.propose(command).await;
    }
    let (is_tenant, mut facts) = (Conditions::current().quota.is_some(), None);
    loop {
        let mut view = cluster.view();
        let checked = if reservations::may_rise(&view, &command) {
            view = newest_view(cluster).await?;
            let after = Box::new(preview(&view, &command)?);
            reservations::check(cluster, &view, &after, is_tenant, &mut facts).await?
        } else {
            Checked::Fits(Increases::unchanged(&view))
        };
        let records = match checked {
            Checked::Fits(records) => records,
            Checked::Announced(records) => match cluster.propose(records.into()).await {
                Ok(_) | Err(ClusterError::Meta(MetaError::RecordChanged)) => continue,
                Err(error) => return Err(error),
            },
        };
        let outcome = cluster.propose(Batch::from_iter([command.clone(), records.into()]).into()).await;
        // It is repeated only if another request has succeeded meanwhile.
        let is_conflict = matches!(outcome, Err(ClusterError::Meta(MetaError::RecordChanged)));
        if !is_conflict || Increases::of(&*newest_view(cluster).await?) == Increases::of(&view) {
            return outcome;
        }
    }
}

/// Commits the records that `decide` changes for the newest metadata. It returns the response.
pub(crate) async fn transact<T: Serialize>(
    cluster: &dyn Cluster,
    mut decide: impl FnMut(&MetaState, &mut Transaction) -> Result<T, ClusterError>,
) -> Result<T, ClusterError> {
    transact_with(cluster, |view, records, _| decide(view, records), json).await
}

/// As [`transact`], with further commands, which are applied before the records.
pub(crate) async fn transact_batch<T: Serialize>(
    cluster: &dyn Cluster,
    decide: impl FnMut(&MetaState, &mut Transaction, &mut Batch) -> Result<T, ClusterError>,
) -> Result<T, ClusterError> {
    transact_with(cluster, decide, json).await
}

/// As [`transact`], for a response that must not be stored.
pub(crate) async fn transact_secret<T>(
    cluster: &dyn Cluster,
    mut decide: impl FnMut(&MetaState, &mut Transaction) -> Result<T, ClusterError>,
) -> Result<T, ClusterError> {
    transact_with(cluster, |view, records, _| decide(view, records), |_| StoredResponse::Withheld).await
}

async fn transact_with<T>(
    cluster: &dyn Cluster,
    mut decide: impl FnMut(&MetaState, &mut Transaction, &mut Batch) -> Result<T, ClusterError>,
    stored: impl Fn(&T) -> StoredResponse,
) -> Result<T, ClusterError> {
    let mut turn = None;
    for attempt in 0..ATTEMPTS {
        // If all losers of a conflict tried again at once, only one would succeed in each round.
        if let Some(daemon) = cluster.daemon().ok().filter(|_| attempt > 0 && turn.is_none()) {
            turn = Some(daemon.conflicts.lock().await);
        }
        let view = newest_view(cluster).await?;
        let (mut records, mut batch) = Default::default();
        let response = decide(&view, &mut records, &mut batch)?;
        batch.push(records);
        let stored = stored(&response);
        match propose(cluster, batch.into(), Some(stored)).await {
            Err(ClusterError::Meta(MetaError::RecordChanged)) => {}
            outcome => return outcome.map(|_| response),
        }
    }
    Err(MetaError::RecordChanged.into())
}

/// The metadata as it would be after `command`, from which the response can be made before it is committed.
pub(crate) fn preview(view: &MetaState, command: &Command) -> Result<MetaState, ClusterError> {
    let mut after = view.clone();
    after.apply(command)?;
    Ok(after)
}
