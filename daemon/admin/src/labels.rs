//! Labels and descriptions of volumes and snapshots.

use crate::commit::transact;
use crate::handler::{Admin, Answer, Routes, find_snapshot, find_volume, invalid};
use crate::pages::is_label_byte;
use crate::paths::Path;
use axum::Json;
use raft_meta::{MetaState, Transaction};
use xsan_api::{ChangeLabels, Labels, Role};
use xsan_cluster::ClusterError;
use xsan_types::VolumeId;

const LABELS_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 256;
const DESCRIPTION_CHARS_MAX: usize = 1024;
/// Of all keys and values together. Every host keeps them in memory.
const TOTAL_BYTES_MAX: usize = 4096;

pub(super) fn routes() -> Routes {
    Routes::new()
        .patch("/v1/volumes/{name}/labels", Role::Operator, "Change the labels of a volume", of_volume)
        .for_tenants()
        .patch(
            "/v1/volumes/{name}/snapshots/{snapshot}/labels",
            Role::Operator,
            "Change the labels of a snapshot",
            of_snapshot,
        )
        .for_tenants()
}

pub(crate) fn check(Labels { description, labels }: &Labels) -> Result<(), ClusterError> {
    if let Some(key) =
        labels.keys().find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len()) || !key.bytes().all(is_label_byte))
    {
        let key: String = key.chars().take(KEY_BYTES_MAX).collect();
        return invalid(format!(
            "the label {key:?} must have 1 to {KEY_BYTES_MAX} letters, digits, '.', '_', '-' and '/'"
        ));
    }
    if let Some((key, _)) = labels.iter().find(|(_, value)| value.len() > VALUE_BYTES_MAX || value.contains(',')) {
        return invalid(format!("the value of label {key} must have at most {VALUE_BYTES_MAX} bytes, and no comma"));
    }
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if labels.len() > LABELS_MAX || bytes > TOTAL_BYTES_MAX {
        return invalid(format!(
            "an object can have at most {LABELS_MAX} labels, with {TOTAL_BYTES_MAX} bytes in total"
        ));
    }
    if description.chars().count() > DESCRIPTION_CHARS_MAX {
        return invalid(format!("a description can have at most {DESCRIPTION_CHARS_MAX} characters"));
    }
    // They are printed in terminals.
    if labels.values().chain([description]).any(|text| text.contains(char::is_control)) {
        return invalid("labels and descriptions must not contain line breaks or other control characters");
    }
    Ok(())
}

/// Sets the labels of a volume, or of its snapshot with this root. If nothing changes, older hosts support the transaction.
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
    let changed = transact(&*admin.cluster, |view, records| {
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
    Ok(Json(changed.await?))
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
