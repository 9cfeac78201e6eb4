//! The primary's part of a round (docs/design/replication.md#rounds).

use crate::groups::{Selected, select};
use crate::protocol::{Offer, OfferedVolume};
use crate::records::{Fault, Group, Named, Point, PointId, Role, volume_name};
use crate::site::Site;
use crate::store::{name_pins, update};
use crate::{Result, definitions, invalid, overtaken, refused};
use futures::future::try_join_all;
use raft_meta::{AckPolicy, MetaState, PinId};
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::{ApiError, command};
use xsan_cluster::ClusterError;
use xsan_serving::snapshots::until_named;
use xsan_types::{ErrorKind, VolumeId};

/// After the cleaner has moved the data of a large volume, a comparison can take longer than any request may. A new point does not.
const COMPARE_FOR: Duration = Duration::from_secs(25);

pub(super) async fn confirm(site: &Site, name: &str, id: u64, has: &[PointId]) -> Result<Group> {
    let confirmed = update(site.member(), name, |view, group, _| {
        if group.id != id || group.role.is_replica() {
            let next_step = format!("run `{}` at one of the sites", command!("replication promote {}", name));
            return Err(refused(ErrorKind::Unavailable, "it is not the primary either", &next_step));
        }
        group.confirm(has);
        while group.offer().is_some_and(|offer| !offer.is_intact(view)) {
            group.points.pop();
        }
        Ok(())
    });
    confirmed.await
}

pub(super) async fn run(site: &Site, name: &str, id: u64, epoch: u64, has: &[PointId]) -> Result<Offer> {
    let began_millis = site.member().time().millis;
    if Group::find(&site.member().view(), name)?.epoch < epoch {
        return invalid("its role is older than that of this site", "see `xsan health`");
    }
    let mut group = confirm(site, name, id, has).await?;
    // The peer must not be able to pause guests more often than they have agreed to.
    let is_recent = group.point(group.common).is_some_and(|point| {
        point.current_millis.abs_diff(began_millis) < u64::from(group.settings.every_seconds) * 500
    });
    if group.offer().is_none() && !(is_recent && group.role == Role::Primary) {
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
    let (member, serving) = (site.member(), &site.serving);
    let selected = match before.role {
        Role::Primary => select(site, name, before).await?,
        _ => Selected::members(&member.view(), before),
    };
    let view = member.view();
    let names: Vec<String> =
        selected.volumes.iter().filter_map(|id| Some(volume_name(&view, *id)?.to_owned())).collect();
    if names.is_empty() {
        return invalid("the group has no volumes", &format!("see `{}`", command!("replication show {}", name)));
    }
    let pins: Option<Vec<PinId>> = match before.point(before.common) {
        Some(common)
            if selected.has_definition_of(&view, name, common)?
                && is_unchanged(site, &view, common, &selected.volumes).await? =>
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
        _ => Some(serving.pin_group(&names).await?),
    };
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
                let keyed = group.selected().map(pin_of).collect::<Option<_>>().ok_or_else(overtaken)?;
                batch.push(name_pins(view, pins.clone(), "point-", began_millis)?);
                group.points.push(Point { id, current_millis: 0, received_millis: None, pins: keyed });
                group.points.last_mut()
            }
        };
        let newest = newest.ok_or_else(overtaken)?;
        newest.current_millis = began_millis;
        if let Role::Demoted { last } = &mut group.role {
            *last = Some(newest.id);
        }
        Ok(())
    });
    advanced.await
}

async fn is_unchanged(site: &Site, view: &MetaState, point: &Point, volumes: &BTreeSet<VolumeId>) -> Result<bool> {
    if !point.is_intact(view) || *volumes != point.pins.values().map(|pin| pin.volume).collect() {
        return Ok(false);
    }
    let snapshot = point.name(view);
    let names = volumes.iter().filter_map(|volume| volume_name(view, *volume));
    let answers = try_join_all(names.map(|name| site.serving.is_unchanged(name, &snapshot)).collect::<Vec<_>>());
    let answers = site.member().env.timeout(COMPARE_FOR, answers).await.transpose()?;
    Ok(answers.is_some_and(|answers| answers.into_iter().all(|is_unchanged| is_unchanged)))
}

fn describe(view: &MetaState, name: &str, group: &Group, began_millis: u64) -> Result<Offer> {
    let base = group.point(group.common);
    let point = group.offer().or(base).ok_or_else(overtaken)?;
    let volume = |(&key, pin): (_, &PinId)| {
        let (_, record) = view.snapshot_named(pin.volume, point.snapshot(view, key, pin.volume)?)?;
        let grants = xsan_access::copies::Audience::of(view, pin.volume).shown(view);
        Some(OfferedVolume {
            key,
            name: volume_name(view, pin.volume)?.to_owned(),
            size: record.size,
            has_base: base.is_some_and(|base| base.snapshot(view, key, pin.volume).is_some()),
            is_encrypted: view.encrypts(pin.volume),
            is_shared: Some(view.is_shared(pin.volume)),
            is_persisted: view.volume(pin.volume)?.ack == AckPolicy::Persisted,
            is_restricted: grants.is_some(),
            grants,
            labels: view.labels(pin.volume, None).into(),
        })
    };
    Ok(Offer {
        point: point.id,
        base: group.common,
        age_millis: began_millis.saturating_sub(point.current_millis),
        is_last: group.role == Role::Demoted { last: Some(point.id) },
        volumes: point.pins.iter().map(volume).collect::<Option<_>>().ok_or_else(overtaken)?,
        guest: definitions::of_point(view, name, point.id)?,
    })
}
