//! Creates and changes groups, and their roles. Each change is appended to a batch that the caller proposes.
#![allow(clippy::missing_errors_doc, reason = "each refuses an invalid request, and says why")]

mod selection;

pub use selection::Selected;
pub(crate) use selection::select;

use crate::limits::{EVERY_SECONDS, check_new};
use crate::records::{Group, Guest, Named, Peer, Point, Promotion, Role, Selection, Settings, volume_name};
use crate::retention::{KEEP_DAYS_MAX, PERIODS_MAX};
use crate::site::Site;
use crate::{Result, invalid, overtaken, refused, store, watch};
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Batch, MetaState, Periods, PinId};
use std::collections::BTreeMap;
use xsan_api::{
    ChangeReplication, CreateReplication, ErrorCode, GuestDefinition, PromoteReplication, RecoveryPoint, command,
};
use xsan_cluster::ClusterError;
use xsan_cluster::points::is_state_volume;
use xsan_types::{ErrorKind, VolumeId};

fn selection_of(change: &ChangeReplication) -> Result<Option<Selection>> {
    match (&change.volumes, &change.label, &change.guest) {
        (None, None, None) => Ok(None),
        (Some(_), None, None) => Ok(Some(Selection::Volumes)),
        (None, Some(label), None) => {
            xsan_cluster::labels::check_selector(label).map(|()| Some(Selection::Label(label.clone())))
        }
        (None, None, Some(guest)) => Ok(Some(Selection::Guest(guest.clone()))),
        _ => invalid("a group has either volumes, a label or a guest", ""),
    }
}

/// Finds the members that a request names, if it names any.
pub async fn members(site: &Site, name: &str, change: &ChangeReplication) -> Result<Option<Selected>> {
    let view = site.member().view();
    let selected = match selection_of(change)? {
        None => return Ok(None),
        Some(Selection::Volumes) => Selected::named(&view, change.volumes.iter().flatten())?,
        Some(Selection::Label(label)) => Selected::labeled(&view, name, &label),
        Some(Selection::Guest(guest)) => Selected::of_named_guest(site, name, &guest).await?,
    };
    match selected.volumes.is_empty() {
        true => invalid("the group would have no volumes", "see `xsan volume list`; a volume can be in only one group"),
        false => Ok(Some(selected.explicit())),
    }
}

/// Creates a group whose primary is this site. `selected` is the result of [`members`].
pub fn create(
    site: &Site,
    view: &MetaState,
    batch: &mut Batch,
    request: &CreateReplication,
    selected: Option<&Selected>,
) -> Result<()> {
    let CreateReplication { name, peer, settings: change } = request;
    check_new(view, name, peer)?;
    let Some(selection) = selection_of(change)? else {
        return invalid("a group needs volumes, a label or a guest", "");
    };
    let (member, settings) = (site.member(), Settings { selection, every_seconds: EVERY_SECONDS, warn_seconds: None });
    let group = Group::new(member.env.random(), peer, Role::Primary, settings, member.time().millis);
    apply(site, view, batch, (name, group), change, selected)
}

/// Changes the settings of a group. `selected` is the result of [`members`].
pub fn change(
    site: &Site,
    view: &MetaState,
    batch: &mut Batch,
    name: &str,
    change: &ChangeReplication,
    selected: Option<&Selected>,
) -> Result<()> {
    let group = Group::find(view, name)?;
    let &ChangeReplication { keep_days, keep_months, keep_years, .. } = change;
    if group.role != Role::Primary
        && *change != (ChangeReplication { keep_days, keep_months, keep_years, ..ChangeReplication::default() })
    {
        return invalid(
            format!("this site is not the primary of group {name}, so it can change only its own history"),
            "run this at the primary",
        );
    }
    apply(site, view, batch, (name, group), change, selected)
}

fn apply(
    site: &Site,
    view: &MetaState,
    batch: &mut Batch,
    (name, mut group): (&str, Group),
    change: &ChangeReplication,
    selected: Option<&Selected>,
) -> Result<()> {
    let old = group.settings.clone();
    group.settings = Settings {
        selection: selection_of(change)?.unwrap_or(old.selection),
        every_seconds: change.every_seconds.unwrap_or(old.every_seconds),
        warn_seconds: change.warn_seconds.or(old.warn_seconds),
    };
    group.settings.check()?;
    group.keep_days = change.keep_days.unwrap_or(group.keep_days);
    let Periods { monthly, yearly } = &mut group.marks.periods;
    (*monthly, *yearly) = (change.keep_months.unwrap_or(*monthly), change.keep_years.unwrap_or(*yearly));
    if change.all_guests || change.excluded_guests.is_some() {
        return invalid(format!("{name} is a single group, and cannot select all guests"), "use another name for that");
    }
    if group.marks.periods != Periods::default() && view.version() < raft_meta::format::GUESTS_SINCE {
        return invalid("months and years need release 0.4.0 on all hosts", "run `xsan cluster upgrade finalize`");
    }
    let Periods { monthly, yearly } = PERIODS_MAX;
    if group.keep_days > KEEP_DAYS_MAX || group.marks.periods.monthly > monthly || group.marks.periods.yearly > yearly {
        return invalid(
            format!(
                "a site keeps recovery points for at most {KEEP_DAYS_MAX} days, {monthly} months and {yearly} years"
            ),
            "use backups for longer times",
        );
    }
    selected.map_or(Ok(()), |selected| selected.apply(&site.member().env, view, name, &mut group, batch))?;
    store::put(view, batch, name, group, site.member().time().confirmed_millis)
}

/// Ends the replication of a group at this site. Its volumes stay.
pub fn delete(site: &Site, view: &MetaState, batch: &mut Batch, name: &str) -> Result<()> {
    let group = Group::find(view, name)?;
    if group.role.is_replica() && group.intact_points(view).next().is_some() {
        let next_step = format!(
            "delete the group at the primary first; then run `{}` here, and repeat this",
            command!("replication promote {} --force", name)
        );
        return invalid(
            format!("the volumes of group {name} are replicas, which may be between two points"),
            &next_step,
        );
    }
    store::remove(view, batch, name, &group, site.member().time().confirmed_millis);
    Ok(())
}

/// Follows [`delete`], and deletes the former definitions that did not fit into its batch.
pub async fn finish_deletion(site: &Site, name: &str) -> Result<()> {
    let release = |view: &MetaState, records: &mut raft_meta::Transaction| {
        if Group::get(view, name)?.is_none() {
            crate::definitions::release(view, records, name, &[]);
        }
        Ok(records.is_empty())
    };
    while !site.member().transact(release).await? {}
    Ok(())
}

/// Asks the peer of a group for its role now.
pub async fn refresh(site: &Site, name: &str) -> Result<Result<()>> {
    let peer = Group::find(&site.member().view(), name)?.peer;
    Ok(watch::contact(site, &peer).await)
}

/// The volumes of a primary, with the admission counters at which they had no clients.
#[derive(Default)]
pub struct Unused(Option<Selected>, BTreeMap<VolumeId, u64>);

impl Unused {
    /// Why the last point will lack something of its guest, or have an outdated version of it.
    pub fn omissions(self) -> Vec<String> {
        self.0.map_or_default(|selected| selected.description.omissions)
    }
}

/// Checks that no client has a volume of a group, and stores the state of its guest for the last point.
pub async fn prepare_demotion(site: &Site, name: &str, accepts_loss: bool) -> Result<Unused> {
    // A guest that runs after this instant may change its state after it was stored.
    let before = site.member().view();
    let group = Group::find(&before, name)?;
    if group.role != Role::Primary {
        return Ok(Unused::default());
    }
    let (mut selected, view, mut counters) = (select(site, name, &group).await?, site.member().view(), BTreeMap::new());
    for volume in selected.volumes.iter().filter_map(|volume| view.volume(*volume)) {
        counters.insert(volume.id, before.admissions(volume.id));
        let in_use = |clients| {
            let message = format!("volume {} is in use by {}", volume.name, xsan_api::text::counted(clients, "client"));
            let next_step =
                format!("shut its guest down first; `{}` shows its clients", command!("volume stat {}", volume.name));
            refused(ErrorKind::Invalid, message, &next_step).with_code(ErrorCode::InUse)
        };
        site.serving.run_if_unused(volume, in_use, async { Ok(()) }).await?;
    }
    let received = group.point(group.common).filter(|it| it.received_millis.is_some() && group.awaits_guest(&view));
    if let Some(point) = received
        && selected.equal(site, &view, point).await
    {
        // The other site gets back what it has sent.
        selected.description.omissions.clear();
    }
    // A peer that is a primary takes nothing from this site.
    if group.seen.as_ref().is_some_and(|seen| seen.role == Role::Primary) {
        selected.description.omissions.clear();
    }
    if !accepts_loss && !selected.description.omissions.is_empty() {
        let (peer, causes) = (&group.peer, selected.description.omissions.join("; "));
        let remedy = match group.awaits_guest(&view) {
            true => format!(
                "if the guest has run here, run `{}`, and repeat this",
                command!("replication set {} --guest NAME", name)
            ),
            false => "correct that, and repeat this".to_owned(),
        };
        let next_step = format!(
            "{remedy}; to continue with what earlier rounds have stored, run `{}`",
            command!("replication demote {} --accept-data-loss", name)
        );
        let message = format!("site {peer} would not get all of the guest's present state: {causes}");
        return Err(refused(ErrorKind::Invalid, message, next_step).with_code(ErrorCode::WouldLoseData));
    }
    Ok(Unused(Some(selected.for_demotion()), counters))
}

/// Closes the volumes of a primary to guests. A replica consents to follow an outdated primary, or gives up a planned promotion.
pub fn demote(
    site: &Site,
    view: &MetaState,
    batch: &mut Batch,
    name: &str,
    Unused(selected, counters): &Unused,
) -> Result<()> {
    let mut group = Group::find(view, name)?;
    match group.role {
        Role::Demoted { .. } => {}
        Role::Replica { .. } => {
            group.promotion.take_if(|promotion| *promotion == Promotion::Planned);
            group.epoch =
                group.seen.as_ref().filter(|_| group.has_outdated_primary()).map_or(group.epoch, |seen| seen.epoch);
        }
        Role::Primary => {
            selected.as_ref().ok_or_else(overtaken)?.apply(&site.member().env, view, name, &mut group, batch)?;
            for (&volume, &admissions) in counters {
                if !view.is_as_expected(volume, admissions, true) {
                    return Err(xsan_serving::guard::opened());
                }
                batch.push(OwnershipCommand::Expect { volume, admissions, is_unused: true });
            }
            group.role = Role::Demoted { last: None };
        }
    }
    store::put(view, batch, name, group, site.member().time().confirmed_millis)
}

fn find_point<'a>(view: &'a MetaState, name: &str, group: &'a Group, point: Option<&str>) -> Result<&'a Point> {
    let found = group.intact_points(view).filter(|it| point.is_none_or(|point| it.name(view) == point)).last();
    found.ok_or_else(|| {
        let which = point.map_or_else(|| "yet".to_owned(), |point| format!("{point:?}"));
        let next_step = format!("see `{}`", command!("replication show {}", name));
        refused(ErrorKind::NotFound, format!("group {name} has no recovery point {which} at this site"), &next_step)
    })
}

/// Begins a promotion, which the runner completes. `contact` is the result of [`refresh`].
pub fn promote(
    site: &Site,
    view: &MetaState,
    batch: &mut Batch,
    name: &str,
    request: &PromoteReplication,
    contact: Option<&ClusterError>,
) -> Result<()> {
    let mut group = Group::find(view, name)?;
    let (force, peer) = (command!("replication promote {} --force", name), group.peer.clone());
    if request.point.is_some() && (!request.force || matches!(group.role, Role::Demoted { .. })) {
        return invalid("only the forced promotion of a replica can choose a recovery point", "");
    }
    let seen = group.seen.as_ref().map(|seen| (seen.role, seen.epoch));
    let is_reached = Peer::get(view, &peer)?.is_some_and(|peer| peer.is_reached);
    match (group.role, seen) {
        (Role::Primary, Some((Role::Primary, _))) if request.force && !is_reached => {
            group.become_primary(group.next_epoch())
        }
        (Role::Primary, _) => {}
        (Role::Demoted { .. }, _) if !request.force && !group.may_resume() => {
            let message = format!("site {peer} has been a primary of group {name} too, and may have newer data");
            return invalid(message, &format!("to use the data of this site, run `{force}`"));
        }
        (Role::Demoted { .. }, _) => group.become_primary(group.next_epoch()),
        (Role::Replica { .. }, _) if request.force => {
            let point = find_point(view, name, &group, request.point.as_deref())?.id;
            group.promotion = Some(Promotion::Decided { point, epoch: group.next_epoch() });
        }
        _ if group.promotion.is_some() => {}
        _ if contact.is_some() => {
            let cause = contact.map(ToString::to_string).unwrap_or_default();
            let next_step = format!("if that site is lost, run `{force}`");
            return invalid(format!("a planned failover needs site {peer}: {cause}"), &next_step);
        }
        (_, Some((Role::Demoted { .. }, _))) => group.promotion = Some(Promotion::Planned),
        (_, Some((Role::Replica { handed_over: Some(point) }, epoch)))
            if epoch > group.epoch && group.point(Some(point)).is_some() =>
        {
            group.promotion = Some(Promotion::Decided { point, epoch });
        }
        (_, Some((Role::Primary, _))) => {
            let next_step =
                format!("shut its guests down, and run `{}` there", command!("replication demote {}", name));
            return invalid(format!("site {peer} is still the primary of group {name}"), &next_step);
        }
        _ => {
            let next_step = format!("promote that site instead, or run `{force}` here");
            return invalid(format!("site {peer} has not handed group {name} over"), &next_step);
        }
    }
    store::put(view, batch, name, group, site.member().time().confirmed_millis)
}

/// A snapshot, and why a volume with its content is suspect.
pub type Source = (PinId, Option<String>);

/// A recovery point, by default the newest, and its snapshots.
pub fn point(
    view: &MetaState,
    name: &str,
    point: Option<&str>,
    now_millis: u64,
) -> Result<(RecoveryPoint, Vec<Source>)> {
    let group = Group::find(view, name)?;
    let point = find_point(view, name, &group, point)?;
    let disks = point.pins.iter().filter(|(_, pin)| !is_state_volume(view, pin.volume));
    let pins = disks.map(|(key, pin)| (*pin, group.marks.flaw(point.id, *key).suspicion()));
    Ok((crate::status::point(view, &group, point, now_millis), pins.collect()))
}

/// The guest of a group with its files, as it is now or in a recovery point.
pub async fn guest(site: &Site, name: &str, point: Option<&str>) -> Result<GuestDefinition> {
    let view = &*site.member().newest_view().await?;
    let group = Group::find(view, name)?;
    let point = point.map(|point| find_point(view, name, &group, Some(point))).transpose()?;
    let found =
        point.map_or_else(|| Guest::get(view, name), |point| crate::definitions::of_point(view, name, point.id))?;
    let Some(Guest { definition, disks }) = found else {
        let next_step = "only a group that was created with --guest has one, after its first recovery point";
        return Err(refused(ErrorKind::NotFound, format!("group {name} has no definition of a guest"), next_step));
    };
    // A primary keeps the points, but not the members, that it has had as a replica.
    let volume = |key| point.map_or(group.members.get(&key).map(|it| it.volume), |it| Some(it.pins.get(&key)?.volume));
    let disk = |(target, key)| Some((target, volume_name(view, volume(key)?)?.to_owned()));
    let hypervisor = if definition.trim_start().starts_with('<') { "libvirt" } else { "proxmox" }.to_owned();
    let (name, _) = group.described_by(&definition);
    let mut guest = GuestDefinition {
        hypervisor,
        name,
        definition,
        disks: disks.into_iter().filter_map(disk).collect(),
        files: Vec::new(),
    };
    // The volumes of a replica may be between two points.
    let point = point.or(group.intact_points(view).last().filter(|_| group.role.is_replica()));
    let mut volumes = match point {
        Some(point) => Vec::from_iter(point.pins.values().map(|pin| pin.volume)),
        None => group.selected().map(|(_, volume)| volume).collect(),
    };
    volumes.retain(|volume| is_state_volume(view, *volume));
    if let Some(&volume) = volumes.first() {
        let snapshot = point.map(|point| point.name(view));
        guest.files = site.scheduler.read_state(volume, snapshot.as_deref()).await?.shown(Vec::new()).files;
    }
    Ok(guest)
}
