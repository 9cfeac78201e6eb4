//! The settings and marks that a backup stores, and that a restored volume gets.

use crate::handler::{Admin, Answer, Routes, find_volume};
use crate::paths::Path;
use crate::{commit, labels, objects};
use axum::Json;
use raft_meta::options::SPACE_RESERVATION;
use xsan_api::{AddedTraits, VolumeTraits, op};
use xsan_types::ErrorKind;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::volume_traits(), show).serve(op::add_volume_traits(), add)
}

async fn show(admin: Admin, Path(name): Path<String>) -> Answer<VolumeTraits> {
    let view = admin.current_view().await;
    Ok(Json(VolumeTraits::of(&view, find_volume(&view, &name)?.id)))
}

async fn add(admin: Admin, Path(name): Path<String>, Json(mut new): Json<VolumeTraits>) -> Answer<AddedTraits> {
    let view = admin.current_view().await;
    let volume = find_volume(&view, &name)?;
    xsan_cluster::replicas::refuse(&view, volume.id)?;
    let (has, mut dropped) = (VolumeTraits::of(&view, volume.id), Vec::new());
    // A tenant can start a restore, but cannot choose its limits and reservations.
    if objects::volume(&view, volume).tenant.is_some() {
        let policy = new.policy.take().filter(|_| has.policy.is_none()).map(|name| format!("policy {name:?}"));
        let reservation =
            new.options.remove_entry(SPACE_RESERVATION.definition().name).map(|it| format!("option {}", it.0));
        dropped.extend(
            policy.into_iter().chain(reservation).map(|what| format!("{what}: the volume belongs to a tenant")),
        );
    }
    new.policy = has.policy.or(new.policy);
    new.options.extend(has.options);
    new.notes.labels.extend(has.notes.labels.clone());
    if !has.notes.description.is_empty() {
        new.notes.description.clone_from(&has.notes.description);
    }
    if let Err(error) = labels::check(&new.notes) {
        dropped.push(format!("the labels: {error}"));
        new.notes = has.notes;
    }
    let (commands, impossible) = new.commands(&view, volume.id);
    dropped.extend(impossible);
    for command in commands {
        match commit::set(&*admin.cluster, command).await {
            Err(error) if error.kind() == ErrorKind::NoSpace => dropped.push(format!("a reservation: {error}")),
            outcome => drop(outcome?),
        }
    }
    Ok(Json(AddedTraits { dropped }))
}
