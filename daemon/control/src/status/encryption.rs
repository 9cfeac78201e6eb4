//! The encryption of volumes, and the progress of their conversion (docs/design/security.md#conversion).

use super::pool_moves::snapshot_remedy;
use raft_meta::{MetaState, Volume};
use xsan_api::{Encryption, EncryptionState, JobStatus, VolumeInfo, command};
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Facts, PlainData};

pub(super) fn encryption(facts: &Facts, known: &Known<'_>, volume: &Volume) -> Encryption {
    let view = &facts.view;
    let was_plain = view.conversion(volume.id).is_some();
    if !view.is_converting(volume.id) {
        let state = if view.encrypts(volume.id) { EncryptionState::Encrypted } else { EncryptionState::Off };
        return Encryption { state, was_plain, ..Encryption::default() };
    }
    let plain = known.space(volume).and_then(|space| space.plain);
    let owner = facts.volume(volume.id);
    let waits_for = match plain {
        None if owner.is_some() || known.lost_its_server(volume) => {
            Some("its host has not confirmed the setting, so new writes may still be plain".to_owned())
        }
        None => None,
        Some(plain) if plain.lacks_key => Some("its host does not have the key; see `xsan health`".to_owned()),
        Some(plain) if plain.live_bytes > 0 => owner.and_then(|owner| owner.engine.copy_waits_for.clone()),
        Some(plain) => held_by(view, volume, plain),
    };
    let plain_bytes = plain.map(|plain| plain.live_bytes);
    Encryption { state: EncryptionState::Encrypting, was_plain, plain_bytes, waits_for }
}

/// What keeps plain data when the volume's own live data is encrypted.
fn held_by(view: &MetaState, volume: &Volume, plain: PlainData) -> Option<String> {
    let name = &volume.name;
    if let Some(parent) = view.plain_parent(volume.id).and_then(|parent| view.volume(parent))
        && !view.flattening.contains(&volume.id)
    {
        return Some(format!(
            "its parent {} has plain data; run `{}`",
            parent.name,
            command!("volume flatten {}", name)
        ));
    }
    if plain.is_in_snapshots || view.plain_parent(volume.id).is_some() && plain.borrowed_bytes == 0 {
        if view.snapshots_of(volume.id).next().is_some() {
            return Some(format!("older snapshots still need plain data; {}", snapshot_remedy(view, volume)));
        }
        let clone = view.readers_of(volume.id).into_iter().find_map(|clone| view.volume(clone))?;
        return Some(format!(
            "clone {} still needs plain data; run `{}`",
            clone.name,
            command!("volume flatten {}", clone.name)
        ));
    }
    None
}

/// The conversion among the cluster's jobs.
pub(super) fn job(volume: &VolumeInfo) -> Option<JobStatus> {
    let Encryption { state, plain_bytes, waits_for, .. } = volume.encryption.clone();
    let bytes = volume.live_bytes.zip(plain_bytes).filter(|(live, _)| *live > 0 && waits_for.is_none());
    (state == EncryptionState::Encrypting).then(|| JobStatus {
        job: "encrypt".into(),
        subject: format!("volume {}", volume.name),
        state: if waits_for.is_some() { "waits" } else { "runs" }.into(),
        done_bytes: bytes.map(|(live, plain)| live.saturating_sub(plain)),
        total_bytes: bytes.map(|(live, _)| live),
        reason: waits_for,
        ..JobStatus::default()
    })
}
