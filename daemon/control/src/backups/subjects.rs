//! What a schedule selects, and what it has of each of its subjects (docs/design/guests.md#plans).

use raft_meta::{BackupSchedule, MetaState};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::{BackupScheduleInfo, FreezeMode, PointKind};
use xsan_cluster::backup_guests::ScheduledGuest;
use xsan_cluster::backup_tasks::{AllGuests, GuestRun, ScheduledLabel};
use xsan_cluster::guests::{GuestId, GuestRecord, PlanId, labeled};
use xsan_cluster::maps::node_name;
use xsan_cluster::points::{Doubt, Evidence, Point, PointKey};
use xsan_cluster::schedule::overdue_seconds;
use xsan_cluster::zone::Zone;
use xsan_types::VolumeId;

/// What a run cuts at one instant.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// The name of its series: that of its guest, or empty.
    pub name: String,
    /// Its guest, unless no host has one of that name.
    pub guest: Option<(GuestId, GuestRecord)>,
    /// Whether that is frozen.
    pub freeze: FreezeMode,
    /// Its volumes besides those of the guest.
    pub listed: BTreeSet<VolumeId>,
}

impl Subject {
    /// The ID of its guest.
    pub fn id(&self) -> Option<GuestId> {
        self.guest.as_ref().map(|(id, _)| *id)
    }

    /// All its volumes, according to the guest's record.
    pub fn volumes(&self, view: &MetaState) -> BTreeSet<VolumeId> {
        self.guest.iter().flat_map(|(_, guest)| guest.parts.volumes(view)).chain(self.listed.iter().copied()).collect()
    }
}

/// The subjects that a schedule has now.
pub fn of(view: &MetaState, schedule: &BackupSchedule) -> Vec<Subject> {
    if let Some(AllGuests { excluded, freeze, .. }) = AllGuests::of(view, schedule.id) {
        let mut names = BTreeSet::new();
        let subject = |(id, guest): (GuestId, GuestRecord)| {
            // libvirt's names are unique only on one host.
            let name = match names.insert(guest.name.clone()) {
                true => guest.name.clone(),
                false => format!("{} on {}", guest.name, node_name(view, guest.node)),
            };
            Subject { name, guest: Some((id, guest)), freeze, listed: BTreeSet::new() }
        };
        return GuestRecord::all_but(view, &excluded).map(subject).collect();
    }
    let mut subject = Subject { listed: schedule.settings.volumes.clone(), ..Subject::default() };
    if let Some(ScheduledLabel(label)) = ScheduledLabel::of(view, schedule.id) {
        subject.listed.extend(labeled(view, &label));
    }
    if let Ok(Some(ScheduledGuest { domain, freeze })) = ScheduledGuest::of(view, schedule.id) {
        subject.guest = PlanId::Schedule(schedule.id).guest(view, &domain, &subject.listed);
        (subject.name, subject.freeze) = (subject.guest.as_ref().map_or(domain, |(_, it)| it.name.clone()), freeze);
    }
    vec![subject]
}

/// The evidence of all schedules, and of the points that users have created. `infos` describes the schedules.
pub fn evidence<'a>(
    view: &MetaState,
    infos: impl Iterator<Item = &'a BackupScheduleInfo>,
    now_millis: u64,
) -> Vec<Evidence> {
    let ids: BTreeSet<u32> = view.backup_schedules.values().map(|it| it.id).collect();
    let mut local = BTreeMap::new();
    for (key, point) in Point::local(view, None).into_iter().filter(|(_, point)| !point.is_pending()) {
        local.insert((key.subject(), point.schedule.filter(|id| ids.contains(id))), point);
    }
    let mut all = Vec::new();
    for (info, schedule) in infos.filter_map(|it| Some((it, view.backup_schedules.get(it.name.as_str())?))) {
        let series = BTreeMap::from_iter(GuestRun::all(view, schedule.id).into_iter().map(|it| (it.name.clone(), it)));
        let (zone, settings) = (Zone::of_backups(view, schedule.id), &schedule.settings);
        let (offset, every) = (u64::from(settings.offset_seconds) * 1000, settings.rule.every_seconds.max(1));
        let lateness = |point: &Point| {
            overdue_seconds(zone.next(point.created_millis, offset, u64::from(every) * 1000), every, now_millis)
        };
        for subject in of(view, schedule) {
            // A guest without volumes is a problem of the schedule.
            if info.all_guests && subject.guest.as_ref().is_some_and(|(_, it)| it.parts.disks.is_empty()) {
                continue;
            }
            let (guest, owner) = (subject.id(), subject.id().or(Some(GuestId(schedule.id.into()))));
            let own = series.get(&subject.name);
            let (kind, plan, place, point) = if settings.is_local() {
                let point = local.get(&(owner, Some(schedule.id))).map(|point| present(view, point));
                (PointKind::Snapshot, info.selection(), None, point)
            } else {
                let has_backup = !info.all_guests || own.is_some_and(|it| it.success.is_some());
                let point = PointKey::of_backup(schedule.id, guest).get(view);
                let point = point.or_else(|| undescribed(view, schedule).filter(|_| has_backup));
                (PointKind::Backup, info.name.clone(), Some(info.place.clone()), point)
            };
            let has_failed =
                if info.all_guests { own.is_some_and(|it| it.error.is_some()) } else { info.last_failure.is_some() };
            let late_seconds = point.as_ref().filter(|_| !settings.is_local()).and_then(lateness);
            let (volumes, is_working) = (subject.listed, !has_failed && info.late_seconds.is_none());
            all.push(Evidence { kind, plan, place, guest, volumes, point, late_seconds, is_working });
        }
    }
    let manual = local.iter().filter(|((_, schedule), point)| schedule.is_none() && !point.disks.is_empty());
    all.extend(manual.map(|((guest, _), point)| Evidence {
        kind: PointKind::Snapshot,
        plan: String::new(),
        place: None,
        guest: *guest,
        volumes: BTreeSet::new(),
        point: Some(present(view, point)),
        late_seconds: None,
        is_working: false,
    }));
    all
}

/// What is left of a point in snapshots. A part that was deleted since is no obstacle for the next point.
fn present(view: &MetaState, point: &Point) -> Point {
    Point { omissions: point.omissions.clone(), ..point.remaining(view) }
}

/// Release 0.3.0 does not record what its backups contain.
fn undescribed(view: &MetaState, schedule: &BackupSchedule) -> Option<Point> {
    let success = schedule.success.filter(|_| Point::backups(view, schedule.id).is_empty())?;
    let doubt = Some(Doubt::Unchecked("the next run will show what the backups contain".to_owned()));
    Some(Point { created_millis: success.attempt.started_millis, doubt, ..Point::default() })
}
