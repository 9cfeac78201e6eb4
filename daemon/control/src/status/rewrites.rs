//! The progress of volumes whose data is rewritten, because they move to another pool (docs/design/index.md#changing-pools) or
//! are being encrypted (docs/design/security.md#conversion).

use raft_meta::{MetaState, Volume};
use xsan_api::{Encryption, EncryptionState, PoolMove, command};
use xsan_cluster::redundancy::Known;
use xsan_cluster::report::{Facts, PlainData};

/// The progress of a volume, if it has data in other pools than its own.
pub(super) fn pool_move(facts: &Facts, known: &Known<'_>, volume: &Volume) -> Option<PoolMove> {
    let view = &facts.view;
    let leaving = view.leaving.get(&volume.id)?;
    let name = |pool| view.pools.get(pool).map(|pool| pool.name.to_string());
    let from = leaving.pools.iter().filter_map(name).collect();
    let holder = || held_by(view, volume, "snapshots", "data in the old pool");
    let Some(reported) = facts.volume(volume.id).and_then(|reported| reported.home_move.clone()) else {
        // Nobody opens an idle volume for data that only snapshots need.
        let is_held = !known.is_served(volume) && known.space(volume).is_some_and(|it| it.is_held_elsewhere(volume));
        return Some(PoolMove { from, waits_for: holder().filter(|_| is_held), ..PoolMove::default() });
    };
    let rate = Some(reported.rate).filter(|rate| *rate > 0);
    Some(PoolMove {
        from,
        total_bytes: Some(reported.total_bytes),
        left_bytes: Some(reported.left_bytes),
        rate,
        eta_seconds: rate
            .filter(|_| !reported.is_held && reported.waits_for.is_none())
            .map(|rate| reported.left_bytes / rate),
        waits_for: if reported.is_held { holder() } else { reported.waits_for },
    })
}

/// The snapshots or the clone that need `data` which the volume itself no longer uses, and how to free it.
fn held_by(view: &MetaState, volume: &Volume, snapshots: &str, data: &str) -> Option<String> {
    if view.snapshots_of(volume.id).next().is_none() {
        let clone = &view.readers_of(volume.id).into_iter().find_map(|clone| view.volume(clone))?.name;
        return Some(format!("clone {clone} still needs {data}; run `{}`", command!("volume flatten {}", clone)));
    }
    let remedy = match view.is_trashed(volume.id) {
        true => "they are deleted with the volume (see `xsan volume trash`)".to_owned(),
        false => format!("delete them (see `{}`)", command!("snapshot list {}", volume.name)),
    };
    Some(format!("{snapshots} still need {data}; {remedy}"))
}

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
        Some(plain) => plain_holder(view, volume, plain),
    };
    let plain_bytes = plain.map(|plain| plain.live_bytes);
    Encryption { state: EncryptionState::Encrypting, was_plain, plain_bytes, waits_for }
}

/// What keeps plain data when the volume's own live data is encrypted.
fn plain_holder(view: &MetaState, volume: &Volume, plain: PlainData) -> Option<String> {
    let parent = view.plain_parent(volume.id);
    if let Some(parent) = parent.and_then(|id| view.volume(id)).filter(|_| !view.flattening.contains(&volume.id)) {
        let flatten = command!("volume flatten {}", volume.name);
        return Some(format!("its parent {} has plain data; run `{flatten}`", parent.name));
    }
    let is_held = plain.is_in_snapshots || parent.is_some() && plain.borrowed_bytes == 0;
    held_by(view, volume, "older snapshots", "plain data").filter(|_| is_held)
}
