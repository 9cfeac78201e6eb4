//! `xsan volume salvage`: outside of the ranges that it lists, the copy must hold the flushed data.

use super::workload::{Tracked, VOLUME_BYTES};
use crate::canary::Canary;
use crate::daemons::fleet::{Fleet, POOL};
use crate::daemons::machine::Daemon;
use serde_json::{Value, json};
use std::ops::Range;
use xsan_api::{ApiError, SalvageVolume, Salvaged};

/// Salvages a volume into a new one, checks that, and deletes it.
pub(super) async fn salvage(fleet: &Fleet, daemon: &Daemon, source: &Tracked, copy: &str) -> Result<(), ApiError> {
    let delete = || async {
        daemon.call::<Value>(&format!("DELETE /v1/volumes/{copy}"), &json!({"force": true, "now": true})).await
    };
    if daemon.host.view().volume_named(copy).is_some() {
        // An earlier attempt has left it.
        delete().await?;
    }
    daemon.call::<Value>("POST /v1/volumes", &json!({"name": copy, "size": VOLUME_BYTES, "pool": POOL})).await?;
    let request = SalvageVolume { source: source.name.clone() };
    let salvaged = daemon.call::<Salvaged>(&format!("POST /v1/volumes/{copy}/salvage"), &request).await;
    if let Ok(Salvaged { lost, unconfirmed, empty, .. }) = &salvaged {
        fleet.executor.note(|| {
            let (name, lost, unconfirmed, empty) = (&source.name, lost.bytes, unconfirmed.bytes, empty.bytes);
            format!("{name} is salvaged; bytes lost: {lost}, unconfirmed: {unconfirmed}, empty: {empty}")
        });
        let listed = [lost, unconfirmed, empty].into_iter().flat_map(|doubtful| &doubtful.ranges);
        let listed = listed.filter(|_| fleet.canary != Canary::SalvageHidesDoubts);
        let doubtful: Vec<Range<u64>> = listed.map(|range| range.offset..range.offset + range.bytes).collect();
        source.check_copy(daemon, copy, &doubtful).await;
    }
    delete().await?;
    salvaged.map(drop)
}
