//! Failovers, handovers and drills (docs/design/restarts.md#sites). Each is a job with one record for each group or guest.

mod drill;
mod failover;
mod handover;
pub(crate) mod run;

use crate::backup_schedules::scheduler;
use crate::commit::transact;
use crate::handler::{Admin, Answer, Routes, detached, found, invalid};
use crate::jobs::{self, Job, Work};
use crate::paths::Path;
use axum::Json;
use raft_meta::{MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use xsan_api::{
    ApiError, Caller, Done, DrillSchedule, GUESTS_SINCE, RecoveryInfo, RecoveryItem, RecoveryKind, RecoveryStage,
    ReplicationInfo, StartRecovery, op,
};
use xsan_cluster::ClusterError;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::guests::{GuestId, prefixed};
use xsan_cluster::maps::node_name;
use xsan_replication::{status, takeover};
use xsan_scheduler::Arrival;

const ITEMS: &str = "recoveries/";
const ITEMS_MAX: usize = 1024;
const DRILL_EVERY_SECONDS_MIN: u32 = 60;

/// One group or guest of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Item {
    shown: RecoveryItem,
    /// The guest that it stops or starts at this site.
    guest: Option<GuestId>,
    /// When it last changed, in milliseconds since 1970.
    since_millis: u64,
}

impl Record for Item {
    const TABLE: Table = Table::Plans;
}

/// The schedules of drills, by [`DrillSchedule::subject`].
#[derive(Default, Serialize, Deserialize)]
struct Drills(BTreeMap<String, DrillSchedule>);

impl Record for Drills {
    const TABLE: Table = Table::Plans;
}

impl Drills {
    fn of(view: &MetaState) -> Self {
        view.record(None, "drills").ok().flatten().unwrap_or_default()
    }

    fn set(&self, view: &MetaState, records: &mut Transaction) {
        records.set(view, None, "drills", (!self.0.is_empty()).then_some(self));
    }
}

impl Item {
    fn all(view: &MetaState, job: &str) -> Vec<Self> {
        prefixed(view, &format!("{ITEMS}{job}/")).map(|(_, item)| item).collect()
    }

    fn put(&self, view: &MetaState, records: &mut Transaction, job: &str, number: usize) {
        records.set(view, None, &format!("{ITEMS}{job}/{number:04}"), Some(self));
    }

    fn at(mut self, stage: RecoveryStage) -> Self {
        self.shown.stage = stage;
        self.waiting(None)
    }

    fn waiting(mut self, why: Option<String>) -> Self {
        self.shown.waits_for = why.as_deref().map(message);
        self
    }

    fn noting(mut self, note: impl Into<Option<String>>) -> Self {
        self.shown.note = note.into().as_deref().map(message);
        self
    }

    fn failed(self, error: impl Into<ApiError>) -> Self {
        let ApiError { message, next_step, .. } = error.into();
        self.at(RecoveryStage::Failed)
            .noting(next_step.map_or_else(|| message.clone(), |step| format!("{message}; {step}")))
    }
}

/// An item of a plan, with the guest that it would start.
type Planned = (Item, Option<Arrival>);

pub(super) fn routes() -> Routes {
    Routes::default()
        .serve(op::list_recoveries(), list)
        .serve(op::start_recovery(), start)
        .serve(op::show_recovery(), show)
        .serve(op::list_drill_schedules(), list_schedules)
        .serve(op::set_drill_schedule(), set_schedule)
}

fn shown(view: &MetaState, id: &str, job: &Job) -> Option<RecoveryInfo> {
    let Work::Recover(request) = &job.work else { return None };
    let items = Item::all(view, id).into_iter().map(|item| item.shown).collect();
    Some(RecoveryInfo { kind: request.kind, job: Some(job.info(view, id)), warnings: Vec::new(), items })
}

async fn list(admin: Admin) -> Answer<Vec<RecoveryInfo>> {
    let view = admin.current_view().await;
    let all = BTreeMap::from_iter(jobs::running(&view).chain(jobs::ended(&view)));
    Ok(Json(all.iter().rev().filter_map(|(id, job)| shown(&view, id, job)).collect()))
}

async fn show(admin: Admin, Path(id): Path<String>) -> Answer<RecoveryInfo> {
    let view = admin.current_view().await;
    found(jobs::find(&view, &id).and_then(|job| shown(&view, &id, &job)), "recovery", &id)
}

/// The groups that a request names, or else those that `is_fit`.
fn groups(
    admin: &Admin,
    request: &StartRecovery,
    is_fit: fn(&ReplicationInfo) -> bool,
) -> Result<Vec<ReplicationInfo>, ClusterError> {
    let (view, now_millis) = (admin.cluster.view(), admin.cluster.time().millis);
    let (show, mut groups) = (|name: &String| status::show(&view, name, now_millis), BTreeMap::new());
    for named in request.names.iter().map(show) {
        let named = named?;
        let members =
            if named.all_guests { named.groups.iter().map(show).collect::<Result<_, _>>()? } else { vec![named] };
        groups.extend(members.into_iter().map(|group| (group.name.clone(), group)));
    }
    if request.names.is_empty() {
        groups.extend(
            takeover::group_names(&view)
                .iter()
                .filter_map(|name| show(name).ok())
                .filter(is_fit)
                .map(|it| (it.name.clone(), it)),
        );
    }
    Ok(groups.into_values().collect())
}

fn check(request: &StartRecovery) -> Result<(), ClusterError> {
    let (is_drill, of_backups) = (request.kind == RecoveryKind::Drill, request.backup_schedule.is_some());
    if request.force && request.kind != RecoveryKind::Failover || !is_drill && (of_backups || request.network.is_some())
    {
        return invalid("only a failover can be forced, and only a drill has a network or a backup schedule");
    }
    if request.before_millis.is_some() && !(request.force || is_drill && !of_backups) {
        return invalid("only a forced failover and a drill of replicas can choose a time");
    }
    if request.names.len() > ITEMS_MAX || request.network.as_ref().is_some_and(|name| !(1..=64).contains(&name.len())) {
        return invalid(format!(
            "a recovery can have {ITEMS_MAX} groups or guests, and the name of a network 1 to 64 characters"
        ));
    }
    Ok(())
}

/// The items in their order, and the warnings.
async fn plan(admin: &Admin, request: &StartRecovery) -> Result<(Vec<Item>, Vec<String>), ClusterError> {
    let (scheduler, mut warnings) = (scheduler(admin)?, Vec::new());
    admin.serving()?.member().permit(GUESTS_SINCE).await?;
    // A guest may have been started or stopped by hand a moment ago. Hosts without a hypervisor are no reason to stop.
    drop(scheduler.refresh_guests().await);
    let mut planned = match request.kind {
        RecoveryKind::Failover => Box::pin(failover::plan(admin, request, &mut warnings)).await?,
        RecoveryKind::Handover => Box::pin(handover::plan(admin, request, &mut warnings)).await?,
        RecoveryKind::Drill => Box::pin(drill::plan(admin, request)).await?,
    };
    planned.sort_by_key(|(item, _)| item.shown.order);
    let arrivals = Vec::from_iter(planned.iter().filter_map(|(_, arrival)| arrival.as_ref()));
    let (mut places, view) = (scheduler.predict(&arrivals).await.into_iter(), admin.cluster.view());
    let placed = |(mut item, arrival): Planned| match arrival.and_then(|_| places.next()) {
        Some(Ok(node)) => {
            item.shown.node = Some(node_name(&view, node));
            item
        }
        Some(Err(why)) => item.waiting(Some(why)),
        None => item,
    };
    warnings.sort();
    warnings.dedup();
    Ok((planned.into_iter().take(ITEMS_MAX).map(placed).collect(), warnings))
}

/// The running job that a new one would disturb. Failovers and handovers exclude each other, as do drills.
fn rival(view: &MetaState, kind: RecoveryKind) -> Option<RecoveryInfo> {
    let mut running = jobs::running(view).filter_map(|(id, job)| shown(view, id, &job));
    // Two sites may hand groups to each other at the same time.
    let only_waits = |other: &RecoveryInfo| {
        (kind, other.kind) == (RecoveryKind::Failover, RecoveryKind::Handover)
            && other.items.iter().all(|item| item.stage >= RecoveryStage::Demoted)
    };
    running.find(|other| (other.kind == RecoveryKind::Drill) == (kind == RecoveryKind::Drill) && !only_waits(other))
}

fn add(
    admin: &Admin,
    (view, records): (&MetaState, &mut Transaction),
    caller: &Caller,
    request: &StartRecovery,
    items: &[Item],
) -> Result<RecoveryInfo, ClusterError> {
    if let Some(job) = rival(view, request.kind).and_then(|other| other.job) {
        return Err(jobs::busy(format!("{} job {} is still running", job.kind.in_text(), job.id)));
    }
    let subject = match request.kind {
        RecoveryKind::Drill => DrillSchedule { drill: request.clone(), ..DrillSchedule::default() }.subject(),
        RecoveryKind::Failover | RecoveryKind::Handover => "replication groups".to_owned(),
    };
    let work = Work::Recover(StartRecovery { names: Vec::new(), ..request.clone() });
    let job = jobs::add(&*admin.cluster, view, records, caller, work, &subject)?;
    for (number, item) in items.iter().enumerate() {
        let shown = RecoveryItem {
            node: item.shown.node.clone().filter(|_| request.kind == RecoveryKind::Handover),
            ..item.shown.clone()
        };
        Item { shown, since_millis: job.created_millis, guest: item.guest }.put(view, records, &job.id, number);
    }
    Ok(RecoveryInfo {
        kind: request.kind,
        job: Some(job),
        warnings: Vec::new(),
        items: items.iter().map(|it| it.shown.clone()).collect(),
    })
}

async fn start(admin: Admin, caller: Caller, Json(request): Json<StartRecovery>) -> Answer<RecoveryInfo> {
    check(&request)?;
    crate::replication::site(&admin)?;
    // A repeated command follows the job that it has started.
    if let Some(running) = rival(&*admin.current_view().await, request.kind).filter(|it| it.kind == request.kind) {
        return Ok(Json(running));
    }
    detached(admin.clone(), async move {
        let (items, warnings) = plan(&admin, &request).await?;
        if request.dry_run {
            return Ok(Json(RecoveryInfo {
                kind: request.kind,
                job: None,
                warnings,
                items: items.into_iter().map(|it| it.shown).collect(),
            }));
        }
        if items.is_empty() {
            return invalid(format!("there is no group or guest for a {}", request.kind));
        }
        admin
            .transact(|view, records| {
                Ok(RecoveryInfo {
                    warnings: warnings.clone(),
                    ..add(&admin, (view, records), &caller, &request, &items)?
                })
            })
            .await
    })
    .await
}

async fn list_schedules(admin: Admin) -> Answer<Vec<DrillSchedule>> {
    Ok(Json(Drills::of(&*admin.current_view().await).0.into_values().collect()))
}

async fn set_schedule(admin: Admin, Json(schedule): Json<DrillSchedule>) -> Answer<Done> {
    let DrillSchedule { drill, every_seconds, .. } = &schedule;
    check(drill)?;
    if drill.kind != RecoveryKind::Drill
        || drill.dry_run
        || drill.before_millis.is_some()
        || (1..DRILL_EVERY_SECONDS_MIN).contains(every_seconds)
    {
        return invalid("only a drill of the newest points can be scheduled, and at most once a minute");
    }
    if *every_seconds > 0 {
        let (items, _) = Box::pin(plan(&admin, drill)).await?;
        if let Some(why) = items.first().and_then(|item| item.shown.waits_for.as_ref())
            && items.iter().all(|item| item.shown.waits_for.is_some())
        {
            return invalid(format!("no guest of this drill could start: {why}"));
        }
    }
    let changed = admin.transact(|view, records| {
        let mut drills = Drills::of(view);
        let old = drills.0.remove(&schedule.subject());
        if *every_seconds > 0 {
            let last_millis = old.map_or(admin.cluster.time().millis, |old| old.last_millis);
            drills.0.insert(schedule.subject(), DrillSchedule { last_millis, ..schedule.clone() });
        }
        drills.set(view, records);
        Ok(Done {})
    });
    changed.await
}

/// Whether the leader may have to start a recovery by itself.
pub(crate) fn is_expected(view: &MetaState) -> bool {
    xsan_replication::space::has_groups(view) || !Drills::of(view).0.is_empty()
}

/// Starts the drill that is due, or takes the groups that a peer has handed over.
pub(crate) async fn start_due(admin: &Admin) -> Result<(), ClusterError> {
    let (view, now_millis, caller) = (admin.cluster.view(), admin.cluster.time().confirmed_millis, Caller::local(None));
    let is_due = |it: &DrillSchedule| now_millis >= it.last_millis.saturating_add(u64::from(it.every_seconds) * 1000);
    let handed =
        takeover::accept(&view, &mut Transaction::default()).filter(|_| rival(&view, RecoveryKind::Failover).is_none());
    let due = Drills::of(&view).0.into_values().find(is_due).filter(|_| rival(&view, RecoveryKind::Drill).is_none());
    let request = match (&handed, due) {
        (Some(names), _) => {
            StartRecovery { kind: RecoveryKind::Failover, names: names.clone(), ..StartRecovery::default() }
        }
        (None, Some(schedule)) => schedule.drill,
        (None, None) => return Ok(()),
    };
    // An offer is taken only once, so it waits for a link that has just failed.
    if let Some(name) = handed.iter().flatten().next() {
        xsan_replication::groups::refresh(crate::replication::site(admin)?, name).await??;
    }
    // A schedule whose groups are gone must not stay silent.
    let refused = |error: ClusterError| vec![Item::default().failed(error)];
    let items = if handed.as_ref().is_some_and(Vec::is_empty) {
        Vec::new()
    } else {
        Box::pin(plan(admin, &request)).await.map_or_else(refused, |it| it.0)
    };
    let started = transact(&*admin.cluster, |view, records| {
        let (mut drills, subject) =
            (Drills::of(view), DrillSchedule { drill: request.clone(), ..DrillSchedule::default() }.subject());
        let is_wanted = match drills.0.get_mut(&subject).filter(|it| is_due(it)) {
            _ if handed.is_some() => takeover::accept(view, records) == handed && !items.is_empty(),
            Some(schedule) => std::mem::replace(&mut schedule.last_millis, now_millis) < now_millis,
            None => false,
        };
        drills.set(view, records);
        is_wanted.then(|| add(admin, (view, records), &caller, &request, &items)).transpose()
    });
    started.await.map(drop)
}

/// Deletes some of the items whose jobs have expired.
pub(crate) fn expire(view: &MetaState, records: &mut Transaction) {
    let items = prefixed::<Item>(view, ITEMS)
        .filter(|(name, _)| name.split_once('/').is_some_and(|(job, _)| jobs::find(view, job).is_none()));
    items.take(256).for_each(|(name, _)| records.delete::<Item>(view, None, &format!("{ITEMS}{name}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_have_the_documented_bytes() {
        let (text, stage) = (|text: &str| Some(text.to_owned()), RecoveryStage::Failed);
        let (source, guest, point, node, note) = ("s".into(), text("g"), text("p"), text("n"), text("e"));
        let shown = RecoveryItem {
            source,
            guest,
            order: 2,
            starts: true,
            point,
            data_millis: Some(3),
            node,
            stage,
            boot_seconds: Some(4),
            waits_for: None,
            note,
        };
        let item = postcard::to_vec(&Item { shown, guest: Some(GuestId(5)), since_millis: 6 }).unwrap();
        assert_eq!(item, b"\x01s\x01\x01g\x02\x01\x01\x01p\x01\x03\x01\x01n\x09\x01\x04\0\x01\x01e\x01\x05\x06");
        let (names, backup_schedule, network) = (vec!["a".into()], text("b"), text("n"));
        let drill =
            StartRecovery { names, backup_schedule, network, wait_seconds: Some(7), ..StartRecovery::default() };
        let schedule = postcard::to_vec(&DrillSchedule { drill, every_seconds: 8, last_millis: 9 }).unwrap();
        assert_eq!(schedule, b"\x02\x01\x01a\x01\x01b\0\0\x01\x01n\x01\x07\0\x08\x09");
    }
}
