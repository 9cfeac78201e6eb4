//! Cold tiers that cannot be reached, or have lost data (docs/design/object-storage.md#lost-cold-objects).

use super::Seen;
use crate::survival::offline::is_readable_by_guests;
use raft_meta::{MetaState, Pool, Volume};
use xsan_api::text::{counted, in_words, names, time_of};
use xsan_api::{HealthCode, ObjectKind, Problem, command};
use xsan_cluster::cold::{COLD_LOSSES_MAX, ColdLosses, ColdScrub};
use xsan_cluster::cold_readers::Unshared;
use xsan_types::NodeId;

pub(super) fn problems(view: &MetaState) -> Vec<Problem> {
    if view.tiers.is_empty() {
        return Vec::new();
    }
    // Deleting a volume ends its problem, as with other losses.
    view.live_volumes()
        .filter(|volume| is_readable_by_guests(view, volume.id))
        .filter_map(|volume| lost(view, volume))
        .chain(unchecked(view))
        .chain(view.pools.values().filter_map(|pool| unshared(view, pool)))
        .collect()
}

fn unshared(view: &MetaState, pool: &Pool) -> Option<Problem> {
    let (Unshared { place, holders, failing, is_recalled }, name) =
        (Unshared::of(view, pool.id)?, pool.name.to_string());
    let named =
        |nodes: &[NodeId]| names(&Vec::from_iter(nodes.iter().filter_map(|id| Some(view.node(*id)?.name.as_str()))));
    let readers: Vec<NodeId> = holders.iter().copied().filter(|node| !failing.contains(node)).collect();
    let mut message =
        format!("pool {name}: {} cannot read the bucket {place} that {} can", named(&failing), named(&readers));
    let mut advice = "mount the same share, or configure the same S3 server, on every host".to_owned();
    if is_recalled {
        message += "; its data lacks the pool's redundancy, and is being recalled";
        advice += &format!(
            ". While `xsan tier status` shows stored data, only {} may have it: keep that running, and copy the directory to \
             the share before you mount over it",
            named(&holders)
        );
    }
    Some(HealthCode::TIER_UNSHARED.problem(&name, message, advice))
}

fn unchecked(view: &MetaState) -> Option<Problem> {
    let (pass, ended_millis) = ColdScrub::of(view)?.last.filter(|(pass, _)| pass.unchecked > 0)?;
    let (ended, volumes) = (time_of(ended_millis), counted(pass.unchecked, "volume"));
    let message = format!("the scrub of the cold tier that ended at {ended} could not check {volumes}");
    let advice = "check that the metadata leader reaches the buckets, and that they archive no objects; its log names each volume and the cause \
                  (\"cannot scrub the cold data\"); then run `xsan scrub start`";
    Some(HealthCode::COLD_SCRUB_INCOMPLETE.problem("cold tier", message, advice))
}

pub(crate) fn lost(view: &MetaState, volume: &Volume) -> Option<Problem> {
    let (name, count) = (volume.name.to_string(), ColdLosses::of(view, volume.id).0.len());
    if count == 0 {
        return None;
    }
    let at_least = if count >= COLD_LOSSES_MAX { "at least " } else { "" };
    let objects = counted(count, "missing or damaged object");
    let message = format!("the cold tier has {at_least}{objects} of volume {name} or its snapshots");
    let otherwise = match view.is_trashed(volume.id) {
        true => {
            "check its clones with `xsan volume lost`, or restore it from the trash to see what is affected".to_owned()
        }
        false => {
            format!(
                "rewrite the ranges that `{}` lists, and delete the snapshots that have them",
                command!("volume lost {}", name)
            )
        }
    };
    let advice = format!("restore the objects in the bucket and run `xsan scrub start`; otherwise {otherwise}");
    // Only the owner of the volume checks whether the missing blocks are in use, and reports that as `VOLUME_LOST`.
    let problem = Problem { unconfirmed: true, ..HealthCode::COLD_DATA_LOST.problem(&name, message, advice) };
    Some(problem.about(ObjectKind::Volume, (!view.is_trashed(volume.id)).then_some(&name)))
}

pub(super) fn unreachable_tiers(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for tier in seen.tiers {
        let worst = tier.troubles.iter().max_by_key(|trouble| (trouble.reads, trouble.seconds));
        let Some(trouble) = worst else { continue };
        let effect = if trouble.reads { "reads of cold data are blocked" } else { "uploads of cold data have stopped" };
        let nodes: Vec<&str> = tier.troubles.iter().map(|trouble| trouble.node.as_str()).collect();
        let text = format!(
            "pool {}: {} could not use bucket {} for the last {}, and {effect}: {}",
            tier.pool,
            names(&nodes),
            tier.place,
            in_words(trouble.seconds),
            trouble.reason
        );
        let advice = "check that these hosts can reach the bucket and write to it, and that it has free space; XSAN \
             retries automatically";
        found.push(HealthCode::TIER_SILENT.problem(&tier.pool, text, advice));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_meta::Transaction;
    use xsan_cluster::cold::ColdPass;

    #[test]
    fn a_scrub_that_could_not_check_a_volume_is_reported_until_a_pass_is_complete() {
        let mut state = MetaState::new(xsan_types::ClusterId(1), false);
        for count in [2, 0] {
            let (pass, mut change) = (ColdPass { unchecked: count, ..ColdPass::default() }, Transaction::default());
            ColdScrub { last: Some((pass, 0)), ..ColdScrub::default() }.put(&state, &mut change);
            state.apply(&change.into()).unwrap();
            assert_eq!(unchecked(&state).is_some(), count > 0);
        }
    }
}
