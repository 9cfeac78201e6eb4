//! The primary's part of a round (docs/design/replication.md#rounds).

use crate::groups::{Selected, select};
use crate::protocol::{Offer, OfferedVolume};
use crate::records::{Fault, Flaw, Flaws, Group, Named, Point, PointId, Report, Role, Seen, VOLUMES_MAX, volume_name};
use crate::site::Site;
use crate::store::{name_pins, update};
use crate::{Result, definitions, invalid, overtaken, refused};
use futures::future::join_all;
use raft_meta::format::GUESTS_SINCE;
use raft_meta::{MetaState, PinId};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{ApiError, VolumeTraits, command};
use xsan_cluster::ClusterError;
use xsan_cluster::points::{StateKey, is_state_volume};
use xsan_serving::snapshots::until_named;
use xsan_types::{ErrorKind, VolumeId};

/// How long a member may take for a snapshot before it is omitted.
const PROBE_FOR: Duration = Duration::from_secs(120);
/// A cut that waits for a member must not keep later ones from omitting it.
const CUT_FOR: Duration = Duration::from_secs(300);

pub(super) async fn confirm(
    site: &Site,
    name: &str,
    id: u64,
    has: &[PointId],
    report: Option<&Report>,
) -> Result<Group> {
    let report = report.filter(|it| it.volumes.len().max(it.suspect.len()) <= VOLUMES_MAX);
    let confirmed = update(site.member(), name, |view, group, _| {
        if group.id != id || group.role.is_replica() {
            let next_step = format!("run `{}` at one of the sites", command!("replication promote {}", name));
            return Err(refused(ErrorKind::Unavailable, "it is not the primary either", &next_step));
        }
        group.confirm(has);
        group.marks.report = report.cloned();
        // Only a replica asks. The first point of a new group can arrive before a poll has found that.
        group.seen.get_or_insert(Seen { role: Role::REPLICA, epoch: group.epoch, fault: None });
        while group.offer().is_some_and(|offer| !offer.is_intact(view)) {
            group.points.pop();
        }
        Ok(())
    });
    confirmed.await
}

/// The peer must not be able to pause guests more often than they have agreed to.
fn is_recent(group: &Group, point: &Point, now_millis: u64) -> bool {
    let half_interval_millis = u64::from(group.settings.every_seconds) * 500;
    group.role == Role::Primary && point.current_millis.abs_diff(now_millis) < half_interval_millis
}

async fn selection(site: &Site, name: &str, group: &Group) -> Result<Selected> {
    match group.role {
        Role::Primary => select(site, name, group).await,
        _ => Selected::of_demoted(&site.member().view(), name, group),
    }
}

/// Gives up an offer that cannot complete.
async fn drop_offer(site: &Site, name: &str, point: PointId) -> Result<Group> {
    let dropped = update(site.member(), name, |_, group, _| {
        if group.point(Some(point)).is_some_and(|offer| !is_recent(group, offer, site.member().time().millis)) {
            group.drop_offer(point);
        }
        Ok(())
    });
    dropped.await
}

/// Passes on the result of reading a point. Another attempt would meet the same damage, but another point may not.
pub(super) async fn unless_unreadable<T>(site: &Site, name: &str, point: PointId, read: Result<T>) -> Result<T> {
    if read.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt) {
        drop_offer(site, name, point).await?;
    }
    read
}

pub(super) async fn run(
    site: &Site,
    name: &str,
    id: u64,
    epoch: u64,
    has: &[PointId],
    report: Option<&Report>,
) -> Result<Offer> {
    let began_millis = site.member().time().millis;
    let own = Group::find(&site.member().view(), name)?;
    if own.epoch < epoch && own.promotion.is_some() {
        return Err(refused(ErrorKind::Unavailable, "its promotion has not finished", "see `xsan health` there"));
    } else if own.epoch < epoch {
        return invalid("its role is older than that of this site", "see `xsan health`");
    }
    let mut group = confirm(site, name, id, has, report).await?;
    // An operator removes the volume that blocks the offer.
    if let Some(offer) = group.offer()
        && let Ok(selected) = selection(site, name, &group).await
        && offer.pins.values().any(|pin| !selected.volumes.contains(&pin.volume))
    {
        group = drop_offer(site, name, offer.id).await?;
    }
    if group.offer().is_none() && !group.point(group.common).is_some_and(|it| is_recent(&group, it, began_millis)) {
        let advanced = until_named(|| advance(site, name, &group, began_millis)).await.map_err(ApiError::from);
        if let Err(error) = &advanced {
            record_fault(site, name, &group, ClusterError::from(error.clone()).into()).await;
        }
        group = advanced?;
    }
    describe(&site.member().view(), name, &group, began_millis)
}

/// Records why no point was cut, unless another request has succeeded meanwhile.
async fn record_fault(site: &Site, name: &str, before: &Group, fault: Fault) {
    let recorded = update(site.member(), name, |_, group, _| {
        if (group.id, group.role, &group.points) == (before.id, before.role, &before.points) {
            group.fault = Some(fault.clone().after(group.fault.as_ref()));
        }
        Ok(())
    });
    let _ = recorded.await;
}

/// Makes the newest point equal to the volumes: by cutting a new one, or by finding that it still is.
async fn advance(site: &Site, name: &str, before: &Group, began_millis: u64) -> Result<Group> {
    let member = site.member();
    let mut selected = selection(site, name, before).await?;
    let view = member.view();
    let names = Vec::from_iter(selected.volumes.iter().filter_map(|id| volume_name(&view, *id)));
    if names.is_empty() {
        return invalid("the group has no volumes", &format!("see `{}`", command!("replication show {}", name)));
    }
    // A rollback leaves the volumes of a guest between two instants for a while.
    if let Some(name) =
        names.iter().find(|name| view.volume_named(name).is_some_and(|it| view.incomplete(it.id).is_some()))
    {
        return Err(refused(ErrorKind::Unavailable, format!("volume {name} is incomplete"), "see `xsan health`"));
    }
    let pins: Option<Vec<PinId>> = match before.point(before.common) {
        Some(common)
            if !before.marks.report.as_ref().is_some_and(|report| report.wants_point)
                && before.marks.flaws.get(&common.id).cloned().unwrap_or_default() == suspects(&view, common)
                && selected.has_definition_of(&view, name, common)?
                && selected.equal(site, &view, common).await =>
        {
            None
        }
        // Both sites show this text.
        _ if before.is_suspended => {
            return Err(refused(
                ErrorKind::NoSpace,
                "the pool of the sending site is too full to hold a recovery point",
                "free space at the sending site",
            ));
        }
        _ => Some(pin(site, before, &selected.volumes, began_millis).await?),
    };
    if pins.is_some() {
        selected.confirm(site).await;
    }
    let id = member.env.random();
    let advanced = update(member, name, |view, group, batch| {
        // A point is the last one only if the site was demoted before it was cut.
        let state = |it: &Group| (it.id, it.role.shown(), it.epoch, it.common, it.offer().is_some());
        if state(group) != state(before) || group.settings != before.settings || group.members != before.members {
            return Err(overtaken());
        }
        selected.apply(&member.env, view, name, group, batch)?;
        group.fault = None;
        let newest = match &pins {
            None => group.points.iter_mut().find(|point| Some(point.id) == before.common),
            Some(pins) => {
                let pin_of = |(key, volume)| Some((key, *pins.iter().find(|pin| pin.volume == volume)?));
                let keyed = group.selected().filter_map(pin_of).collect();
                batch.push(name_pins(view, pins.clone(), "point-", began_millis)?);
                let point = Point { id, current_millis: 0, received_millis: None, pins: keyed };
                let omitted = group.selected().filter(|(key, _)| !point.pins.contains_key(key));
                let omitted = omitted.map(|(key, _)| (key, Flaw { is_omitted: true, ..Flaw::default() }));
                let flaws = omitted.chain(suspects(view, &point)).collect();
                group.marks.flaws.insert(id, flaws);
                group.points.push(point);
                group.points.last_mut()
            }
        };
        let newest = newest.ok_or_else(overtaken)?;
        newest.current_millis = began_millis;
        // A point that still equals the volumes keeps what an earlier round has confirmed.
        if pins.is_some() || selected.description.guest.is_some() {
            group.marks.descriptions.insert(newest.id, selected.description.clone());
        }
        if let Role::Demoted { last } = &mut group.role {
            *last = Some(newest.id);
        }
        Ok(())
    });
    advanced.await
}

/// Pins the members at one instant. A late group no longer waits for those that cannot be pinned, and then omits them until they can.
async fn pin(site: &Site, group: &Group, volumes: &BTreeSet<VolumeId>, now_millis: u64) -> Result<Vec<PinId>> {
    let (env, view, newest) = (&site.member().env, site.member().view(), group.confirmed());
    let age_millis = now_millis.saturating_sub(newest.map_or(group.created_millis, |point| point.current_millis));
    let is_late = age_millis > u64::from(group.settings.warn_after_seconds()) * 1000;
    let omitted = newest.into_iter().flat_map(|point| group.marks.keys(point.id, |flaw| flaw.is_omitted));
    let omitted = BTreeSet::from_iter(omitted.filter_map(|key| Some(group.members.get(&key)?.volume)));
    // Release 0.3.0 would take the point for a complete one.
    let may_omit = group.marks.report.is_some() && view.version() >= GUESTS_SINCE;
    let silent = || refused(ErrorKind::Unavailable, "a volume of the group does not respond", "see `xsan health`");
    let probe = async |volume: &VolumeId| {
        let name = volume_name(&view, *volume).ok_or_else(overtaken)?;
        if may_omit && (is_late || omitted.contains(volume)) {
            env.timeout(PROBE_FOR, Box::pin(site.serving.pin(name))).await.ok_or_else(silent)??;
        }
        Ok::<_, ClusterError>((name.to_owned(), !is_state_volume(&view, *volume)))
    };
    let mut probes = join_all(Vec::from_iter(volumes.iter().map(probe))).await;
    if !may_omit || !probes.iter().any(|probe| matches!(probe, Ok((_, true)))) {
        probes.extract_if(.., |probe| probe.is_err()).next().transpose()?;
    }
    let names = Vec::from_iter(probes.into_iter().flatten().map(|(name, _)| name));
    env.timeout(CUT_FOR, Box::pin(site.serving.pin_group(&names))).await.ok_or_else(silent)?
}

/// The flaws of a point that is cut now.
fn suspects(view: &MetaState, point: &Point) -> Flaws {
    let suspects = point.pins.iter().filter(|(_, pin)| view.suspicion(pin.volume).is_some());
    suspects.map(|(key, _)| (*key, Flaw { is_suspect: true, ..Flaw::default() })).collect()
}

fn describe(view: &MetaState, name: &str, group: &Group, began_millis: u64) -> Result<Offer> {
    let base = group.point(group.common);
    let point = group.offer().or(base).ok_or_else(overtaken)?;
    let is_omitted = |key| group.marks.flaw(point.id, key).is_omitted;
    let omitted = group.selected().filter(|(key, volume)| is_omitted(*key) && volume_name(view, *volume).is_some());
    let volume = |(key, volume)| {
        let size = match is_omitted(key) {
            true => view.volume(volume)?.register().size,
            false => view.snapshot_named(volume, point.snapshot(view, key, volume)?)?.1.size,
        };
        let grants = xsan_access::copies::Audience::of(view, volume).shown(view);
        Some(OfferedVolume {
            key,
            name: volume_name(view, volume)?.to_owned(),
            size,
            is_omitted: is_omitted(key),
            // A base that this site has received with gaps differs from the peer's.
            has_base: base.is_some_and(|base| {
                base.snapshot(view, key, volume).is_some() && group.marks.flaw(base.id, key).spans.is_empty()
            }),
            is_suspect: group.marks.flaw(point.id, key).is_suspect,
            is_encrypted: view.encrypts(volume),
            traits: Some(VolumeTraits { notes: Default::default(), suspect: None, ..VolumeTraits::of(view, volume) }),
            state_key: StateKey::of(view, volume),
            is_restricted: grants.is_some(),
            grants,
            labels: view.labels(volume, None).into(),
        })
    };
    let mut guest = definitions::of_point(view, name, point.id)?;
    // Release 0.3.0, which sends no report, refuses the target of a backing volume.
    if let Some(guest) = guest.as_mut().filter(|_| group.marks.report.is_none()) {
        guest.disks.retain(|(target, _)| !target.contains('['));
    }
    Ok(Offer {
        point: point.id,
        base: group.common,
        age_millis: began_millis.saturating_sub(point.current_millis),
        is_last: group.role == Role::Demoted { last: Some(point.id) },
        volumes: point
            .pins
            .iter()
            .map(|(key, pin)| (*key, pin.volume))
            .chain(omitted)
            .map(volume)
            .collect::<Option<_>>()
            .ok_or_else(overtaken)?,
        guest,
        omissions: group.marks.omissions(point.id),
        can_compare: group.marks.report.is_some() && view.version() >= GUESTS_SINCE,
    })
}
