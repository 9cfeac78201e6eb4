//! Labels and descriptions of volumes and snapshots.

use crate::handler::{Admin, Answer, Routes, find_snapshot, find_volume};
use crate::paths::Path;
use axum::Json;
use raft_meta::{MetaState, Transaction};
use xsan_api::op;
use xsan_api::{ChangeLabels, Labels};
pub(crate) use xsan_cluster::labels::check;
use xsan_types::VolumeId;

pub(super) fn routes() -> Routes {
    Routes::default().serve(op::label_volume(), of_volume).serve(op::label_snapshot(), of_snapshot)
}

/// Sets the labels of a volume, or of its snapshot with this root.
pub(crate) fn put(view: &MetaState, records: &mut Transaction, volume: VolumeId, root: Option<u64>, new: Labels) {
    let (name, is_empty) = (raft_meta::Labels::name(root), new.is_empty());
    match (raft_meta::Labels { description: new.description, labels: new.labels }) {
        new if new == view.labels(volume, root) => {}
        _ if is_empty => records.delete::<raft_meta::Labels>(view, Some(volume), &name),
        new => records.put(view, Some(volume), &name, &new),
    }
}

async fn change(admin: Admin, name: String, snapshot: Option<String>, request: ChangeLabels) -> Answer<Labels> {
    let volume = find_volume(&admin.cluster.view(), &name)?.id;
    let changed = admin.transact(|view, records| {
        let root = snapshot.as_ref().map(|snapshot| find_snapshot(view, &name, snapshot).map(|pin| pin.root));
        let root = root.transpose()?;
        let mut new = Labels::from(view.labels(volume, root));
        new.description = request.description.clone().unwrap_or(new.description);
        new.labels.retain(|key, _| !request.labels.contains_key(key));
        new.labels.extend(request.labels.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
        check(&new)?;
        put(view, records, volume, root, new.clone());
        Ok(new)
    });
    changed.await
}

async fn of_volume(admin: Admin, Path(name): Path<String>, Json(request): Json<ChangeLabels>) -> Answer<Labels> {
    change(admin, name, None, request).await
}

async fn of_snapshot(
    admin: Admin,
    Path((name, snapshot)): Path<(String, String)>,
    Json(request): Json<ChangeLabels>,
) -> Answer<Labels> {
    change(admin, name, Some(snapshot), request).await
}
