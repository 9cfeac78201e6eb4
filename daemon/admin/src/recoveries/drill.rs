//! Starts copies of replicated or backed-up guests on an isolated network, and deletes them again.

use super::run::{PASS_EVERY, PATIENCE_SECONDS, Pass, obstacle};
use super::{Item, Planned, failover, groups};
use crate::backup_schedules::scheduler;
use crate::commit::transact_batch;
use crate::handler::Admin;
use crate::replication::{clone_point, site};
use raft_meta::{BackupSchedule, MetaState};
use xsan_api::{
    ApiError, Caller, CreateImport, DEFAULT_ORDER, Labels, RecoveryItem, RecoveryStage, ReplicationInfo,
    ReplicationRole, StartRecovery,
};
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{Definition, GuestId, GuestRecord};
use xsan_cluster::points::{Point, discard};
use xsan_cluster::restarts::{Due, Rules};
use xsan_control::guests::restarts::canceled;
use xsan_replication::groups as group;
use xsan_scheduler::{Action, Arrival, DRILL_NETWORK, StoredGuest, admit};

const AGENT_CHANNEL: &str = "org.qemu.guest_agent.0";

/// The start of the names of a job's volumes.
fn prefix(job: &str) -> String {
    format!("drill-{job}-")
}

fn schedule<'a>(view: &'a MetaState, name: &str) -> Result<&'a BackupSchedule, ClusterError> {
    let found = view.backup_schedules.iter().find(|(other, it)| other.as_str() == name && !it.settings.is_local());
    Ok(found.ok_or_else(|| ApiError::not_found("backup schedule", name))?.1)
}

/// The copy of a guest. Its UUID is the same whenever a step is repeated.
fn copy(
    admin: &Admin,
    request: &StartRecovery,
    (job, item): (&str, &RecoveryItem),
    stored: StoredGuest,
) -> Result<Arrival, ClusterError> {
    let network = request.network.as_deref().unwrap_or(DRILL_NETWORK);
    let network = if network.contains(':') { network.to_owned() } else { format!("network:{network}") };
    let number = ["a", "b"].map(|half| u128::from(GuestId::of(&format!("{half}{job}{}", item.source)).0));
    let name = format!("{}-drill", stored.name);
    let stored = admit(stored, &|_| Some(network.clone()), Some((&name, number[0] << 64 | number[1])))
        .map_err(ApiError::from)?;
    let due = Due { order: item.order, since_millis: admin.cluster.time().millis, is_imported: true, stays_off: false };
    Ok(Arrival { stored, due, is_drill: true, predecessor: None })
}

fn of_backups(view: &MetaState, name: &str, wanted: &[String]) -> Result<Vec<Planned>, ClusterError> {
    let (wanted, rules) = (
        wanted.iter().map(|name| Ok(GuestRecord::find(view, name)?.0)).collect::<Result<Vec<_>, ApiError>>()?,
        Rules::of(view),
    );
    let plan = |(id, point): (GuestId, Point)| {
        let guest = GuestRecord::of(view, id)
            .filter(|it| if wanted.is_empty() { it.is_defined() && !it.is_proxmox } else { wanted.contains(&id) })?;
        let (order, data_millis) =
            (rules.of_guest(view, id, &guest).map_or(DEFAULT_ORDER, |it| it.order), Some(point.created_millis));
        let shown = RecoveryItem {
            source: point.backup?,
            guest: Some(guest.name),
            order,
            starts: true,
            data_millis,
            ..Default::default()
        };
        Some((Item { shown, ..Item::default() }.noting(point.omissions.into_iter().next()), None))
    };
    let points = Point::backups(view, schedule(view, name)?.id).into_iter();
    Ok(points.filter_map(|(key, point)| Some((key.subject()?, point))).filter_map(plan).collect())
}

pub(super) async fn plan(admin: &Admin, request: &StartRecovery) -> Result<Vec<Planned>, ClusterError> {
    if let Some(name) = &request.backup_schedule {
        return of_backups(&admin.cluster.view(), name, &request.names);
    }
    let mut planned = Vec::new();
    for found in
        groups(admin, request, |it: &ReplicationInfo| it.role == ReplicationRole::Replica && it.guest.is_some())?
    {
        let mut item = failover::of_point(admin, &found, request.before_millis);
        // It tests what a failover would start.
        if !std::mem::replace(&mut item.shown.starts, true) && request.names.is_empty() {
            continue;
        }
        let stored = group::guest(site(admin)?, &found.name, item.shown.point.as_deref()).await;
        planned.push(match stored.and_then(|stored| copy(admin, request, ("", &item.shown), stored.into())) {
            _ if item.shown.stage == RecoveryStage::Failed => (item, None),
            Ok(arrival) => (item, Some(arrival)),
            Err(error) => (item.failed(error), None),
        });
    }
    Ok(planned)
}

/// The guest of an item on new volumes, which exist afterwards.
async fn provide(pass: &Pass<'_>, number: usize, item: &RecoveryItem) -> Result<Arrival, ClusterError> {
    let (admin, view) = (pass.admin, pass.admin.cluster.view());
    let (mut stored, sources) = match &pass.request.backup_schedule {
        Some(name) => scheduler(admin)?.backed_up_guest(schedule(&view, name)?, &item.source).await?,
        None => (group::guest(site(admin)?, &item.source, item.point.as_deref()).await?.into(), Vec::new()),
    };
    let originals = Vec::from_iter(stored.disks.iter().map(|(_, volume)| volume.clone()));
    let name_of =
        |volume: &str| Some(format!("{}{number}-{}", prefix(pass.id), originals.iter().position(|it| it == volume)?));
    stored.disks.iter_mut().for_each(|(_, volume)| *volume = name_of(volume).unwrap_or_default());
    let arrival = copy(admin, pass.request, (pass.id, item), stored)?;
    let is_missing = |name: &String| admin.cluster.view().volume_named(name).is_none();
    if sources.is_empty() && arrival.stored.disks.iter().all(|(_, name)| is_missing(name)) {
        clone_point(admin, &item.source, item.point.as_deref(), &name_of).await?;
    }
    for ((_, name), source) in arrival.stored.disks.iter().zip(sources) {
        if is_missing(name) {
            let import = CreateImport {
                name: name.clone(),
                source,
                size: None,
                pool: None,
                policy: None,
                encrypt: false,
                allow_plain: false,
                incomplete: None,
            };
            crate::sources::create(admin.clone(), Caller::local(None), import, Labels::default())
                .await
                .map(drop)
                .map_err(|refusal| refusal.0)?;
        }
    }
    Ok(arrival)
}

pub(super) async fn advance(pass: &Pass<'_>, number: usize, mut item: Item) -> Result<Item, ClusterError> {
    let (view, precedes) = (pass.admin.cluster.view(), |it: &Item| {
        it.shown.order < item.shown.order && it.shown.stage == RecoveryStage::Planned
    });
    match (item.shown.stage, item.guest) {
        (RecoveryStage::Planned, _) if pass.items.iter().any(precedes) => Ok(item),
        (RecoveryStage::Booting, Some(id))
            if Definition::of(&view, id).is_some_and(|it| it.contains(AGENT_CHANNEL)) =>
        {
            if scheduler(pass.admin)?.act_on(id, Action::Ping).await.is_ok() {
                item.shown.boot_seconds = Some(pass.waited(&item));
                return Ok(item.at(RecoveryStage::Booted));
            }
            let silent = || obstacle(format!("its guest agent has not responded within {} s", pass.wait_seconds()));
            GuestRecord::of(&view, id)
                .filter(GuestRecord::is_active)
                .ok_or_else(|| obstacle("it has stopped while it was booting"))?;
            (pass.waited(&item) < pass.wait_seconds()).then_some(item).ok_or_else(silent)
        }
        (RecoveryStage::Booting, _) => Ok(item
            .at(RecoveryStage::Started)
            .noting("it has no guest agent, so whether it boots is not known".to_owned())),
        (RecoveryStage::Starting, _) => pass.follow_start(item, RecoveryStage::Booting),
        _ => {
            let arrival = Box::pin(provide(pass, number, &item.shown)).await?;
            pass.import(number, item, &arrival).await
        }
    }
}

/// Has the hosts delete the copies, and then deletes their volumes. A host that is down deletes its copies when it returns.
pub(super) async fn clean_up(admin: &Admin, job: &str) -> Result<(), ClusterError> {
    let (cluster, began) = (&*admin.cluster, admin.cluster.env().now());
    let copies = |view: &MetaState| {
        Vec::from_iter(
            Item::all(view, job).into_iter().filter_map(|it| Some((it.guest?, GuestRecord::of(view, it.guest?)?))),
        )
    };
    let ended = transact_batch(cluster, |view, records, _| {
        for (id, guest) in copies(view) {
            let mut guest = canceled(guest);
            let hosts = Vec::from_iter(guest.others.keys().copied().chain(guest.is_defined().then_some(guest.node)));
            guest.restart.former.extend(hosts);
            GuestRecord::set(view, records, id, Some(&guest));
        }
        Ok(())
    });
    ended.await?;
    while copies(&cluster.view()).iter().any(|(_, it)| !it.restart.former.is_empty())
        && cluster.env().now().since(began).as_secs() < PATIENCE_SECONDS.into()
    {
        cluster.env().sleep(PASS_EVERY).await;
    }
    let deleted = transact_batch(cluster, |view, _, batch| {
        let own = view.volume_names.iter().filter(|(name, _)| name.as_str().starts_with(&prefix(job)));
        own.for_each(|(_, volume)| batch.push(discard(*volume, cluster.time().millis)));
        Ok(())
    });
    deleted.await
}
