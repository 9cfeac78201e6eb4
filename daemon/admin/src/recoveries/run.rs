//! Advances the items of a recovery. Every step can be repeated by the host that takes the job over.

use super::{Item, drill, failover, handover};
use crate::backup_schedules::scheduler;
use crate::commit::transact_batch;
use crate::handler::Admin;
use crate::jobs::{self, Job, Verdict};
use futures::stream::{self, StreamExt};
use raft_meta::{Batch, MetaError, MetaState, Transaction};
use std::collections::BTreeMap;
use std::time::Duration;
use xsan_api::text::names;
use xsan_api::{ApiError, RecoveryKind, RecoveryStage, StartRecovery};
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::maps::{answers, node_name};
use xsan_cluster::restarts::Outcome;
use xsan_control::guests::restarts::{Step, last_error};
use xsan_scheduler::Arrival;
use xsan_types::ErrorKind;

pub(super) const PASS_EVERY: Duration = Duration::from_millis(500);
const AT_ONCE: usize = 16;
const WAIT_SECONDS: u32 = 300;
/// An item fails when it has had the same obstacle for so long.
pub(super) const PATIENCE_SECONDS: u32 = 60;

/// One pass over the items of a job.
pub(super) struct Pass<'a> {
    pub admin: &'a Admin,
    pub id: &'a str,
    pub job: &'a Job,
    pub request: &'a StartRecovery,
    pub items: Vec<Item>,
    steps: BTreeMap<GuestId, Step>,
}

pub(super) fn obstacle(text: impl Into<String>) -> ClusterError {
    ApiError::new(ErrorKind::Invalid, text, "").into()
}

impl Pass<'_> {
    pub fn now_millis(&self) -> u64 {
        self.admin.cluster.time().millis
    }

    /// The seconds since an item has last changed.
    pub fn waited(&self, item: &Item) -> u32 {
        u32::try_from(self.now_millis().saturating_sub(item.since_millis) / 1000).unwrap_or(u32::MAX)
    }

    pub fn wait_seconds(&self) -> u32 {
        self.request.wait_seconds.unwrap_or(WAIT_SECONDS)
    }

    /// Commits a change, unless the job was canceled or another host has taken it.
    pub async fn commit(
        &self,
        change: impl Fn(&MetaState, &mut Transaction, &mut Batch) -> Result<(), ClusterError>,
    ) -> Result<(), ClusterError> {
        let committed = transact_batch(&*self.admin.cluster, |view, records, batch| {
            let job = jobs::find(view, self.id).filter(|job| job.node == self.job.node && job.verdict.is_none());
            job.ok_or(MetaError::Outdated)?.put(view, records, self.id);
            change(view, records, batch)
        });
        committed.await
    }

    /// Commits a change together with the next stage of its item, so that it is not repeated.
    pub async fn step(
        &self,
        (number, item): (usize, Item),
        change: impl Fn(&MetaState, &mut Transaction, &mut Batch) -> Result<(), ClusterError>,
    ) -> Result<Item, ClusterError> {
        let item = Item { since_millis: self.now_millis().max(item.since_millis + 1), ..item };
        let committed = self.commit(|view, records, batch| {
            item.put(view, records, self.id, number);
            change(view, records, batch)
        });
        committed.await.map(|()| item)
    }

    /// Makes the guest of an item due.
    pub async fn import(&self, number: usize, item: Item, arrival: &Arrival) -> Result<Item, ClusterError> {
        let item = Item { guest: Some(arrival.id()), ..item }.at(RecoveryStage::Starting);
        let imported = self.step((number, item), |view, records, _| {
            // An earlier job has left it due, or the operator has started it.
            let runs = |it: &GuestRecord| it.is_active() && view.node(it.node).is_some_and(|node| answers(node.state));
            let is_busy =
                GuestRecord::of(view, arrival.id()).is_some_and(|it| runs(&it) || it.restart.running().is_some());
            Ok(if is_busy { arrival.check(view) } else { arrival.import(view, records) }?)
        });
        imported.await
    }

    /// Follows the start of an item's guest. It gets the stage `then` when that is done.
    pub fn follow_start(&self, mut item: Item, then: RecoveryStage) -> Result<Item, ClusterError> {
        let view = self.admin.cluster.view();
        let (id, guest) = item
            .guest
            .and_then(|id| Some((id, GuestRecord::of(&view, id)?)))
            .ok_or_else(|| obstacle("the guest is gone"))?;
        if guest.restart.due.is_none() {
            let has_started = guest.is_active()
                || !item.shown.starts && guest.is_defined()
                || guest.restart.attempts.last().is_some_and(|it| it.outcome == Some(Outcome::Started));
            item.shown.node = Some(node_name(&view, guest.node));
            return has_started.then(|| item.at(then)).ok_or_else(|| obstacle("its start was canceled"));
        }
        let later = if guest.restart.is_drill { "" } else { "; it starts by itself once that is corrected" };
        // An attempt that runs may still succeed.
        let patience = if guest.restart.running().is_some() { WAIT_SECONDS } else { PATIENCE_SECONDS / 2 };
        match self.steps.get(&id) {
            Some(Step::GivenUp) => Err(obstacle(last_error(&view, &guest).unwrap_or_default())),
            Some(Step::Waits(why)) if self.waited(&item) >= patience && item.shown.waits_for.is_some() => {
                Err(obstacle(format!("{why}{later}")))
            }
            Some(Step::Waits(why)) => Ok(item.waiting(Some(why.clone()))),
            _ => Ok(item),
        }
    }

    async fn advance(&self, number: usize, item: &Item) -> Result<(), ClusterError> {
        let advanced = match self.request.kind {
            RecoveryKind::Failover => Box::pin(failover::advance(self, number, item.clone())).await,
            RecoveryKind::Handover => Box::pin(handover::advance(self, item.clone())).await,
            RecoveryKind::Drill => Box::pin(drill::advance(self, number, item.clone())).await,
        };
        let next = match advanced.map_err(ApiError::from) {
            Ok(next) => next,
            Err(error) if error.retry && self.waited(item) < PATIENCE_SECONDS => {
                item.clone().waiting(Some(error.message))
            }
            Err(error) => item.clone().failed(error),
        };
        if next == *item || next.since_millis != item.since_millis {
            return Ok(());
        }
        let next = Item { since_millis: self.now_millis(), ..next };
        self.commit(|view, records, _| {
            next.put(view, records, self.id, number);
            Ok(())
        })
        .await
    }
}

/// Runs until all items have ended.
pub(crate) async fn run(
    admin: &Admin,
    (id, job): (&str, &Job),
    request: &StartRecovery,
) -> Result<Verdict, ClusterError> {
    loop {
        let items = Item::all(&*admin.current_view().await, id);
        if items.iter().all(|item| item.shown.stage.has_ended()) {
            return Ok(verdict(request.kind, &items));
        }
        let is_starting = items.iter().any(|item| item.shown.stage == RecoveryStage::Starting);
        let steps = if is_starting { scheduler(admin)?.restart_steps().await } else { BTreeMap::new() };
        let pass = Pass { admin, id, job, request, items, steps };
        if request.kind == RecoveryKind::Handover {
            handover::offer(&pass).await?;
        }
        let open = pass.items.iter().enumerate().filter(|(_, item)| !item.shown.stage.has_ended());
        let open = Vec::from_iter(open.map(|(number, item)| pass.advance(number, item)));
        stream::iter(open)
            .buffer_unordered(AT_ONCE)
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        admin.cluster.env().sleep(PASS_EVERY).await;
    }
}

fn verdict(kind: RecoveryKind, items: &[Item]) -> Verdict {
    let failed =
        Vec::from_iter(items.iter().map(|item| &item.shown).filter(|item| item.stage == RecoveryStage::Failed));
    let next_step = if kind == RecoveryKind::Drill { "see `xsan drill show`" } else { "see `xsan replication report`" };
    let text = match failed.first() {
        None if items.is_empty() => "there was no guest to test".to_owned(),
        None => return Verdict::Succeeded(None),
        Some(first) => {
            let listed = names(&Vec::from_iter(failed.iter().map(|item| item.guest.as_ref().unwrap_or(&item.source))));
            format!(
                "{} of {} have failed ({listed}): {}",
                failed.len(),
                items.len(),
                first.note.as_deref().unwrap_or_default()
            )
        }
    };
    Verdict::failed(ApiError::new(ErrorKind::Invalid, text, next_step))
}

/// Follows the verdict. What a failover or a handover has begun continues without it.
pub(crate) async fn clean_up(admin: &Admin, id: &str, request: &StartRecovery) -> Result<(), ClusterError> {
    if request.kind == RecoveryKind::Drill { drill::clean_up(admin, id).await } else { Ok(()) }
}
