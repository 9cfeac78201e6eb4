//! Which volumes lose data if the contents of devices are discarded. Commands that discard them ask here first.

use super::offline::{check_blocked_by, names_of_nodes, names_of_offline};
use super::{Scenario, assess_with};
use std::collections::BTreeSet;
pub use xsan_api::AtRisk;
use xsan_api::Fate;
use xsan_cluster::error::ClusterError;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::report::Facts;
use xsan_types::DeviceId;

/// The volumes that are not known to be readable without the contents of `destroyed`.
pub fn data_loss(facts: &Facts, destroyed: &BTreeSet<DeviceId>) -> Vec<AtRisk> {
    let view = &facts.view;
    let destroyed: BTreeSet<DeviceId> = destroyed.iter().copied().filter(|device| !view.is_given_up(*device)).collect();
    let known = Known::new(view, facts.reports());
    let survival = assess_with(facts, &known, &Scenario { destroyed: destroyed.clone(), ..Scenario::default() });
    // Whatever the available positions lack may be on the witness.
    let hits_witness = destroyed.iter().any(|device| view.is_on_witness(*device));
    let affected = survival.volumes.iter().filter(|(_, verdict)| {
        !verdict.relies_on.is_disjoint(&destroyed) || hits_witness && verdict.fate != Fate::Readable
    });
    let present = std::cell::LazyCell::new(|| assess_with(facts, &known, &Scenario::default()));
    let at_risk = affected.filter_map(|(&id, verdict)| {
        let volume = view.volume(id)?;
        // Devices that are offline cannot receive its first data meanwhile.
        let has_nothing_there = known.is_unwritten(volume) && !destroyed.iter().any(|device| known.is_present(*device));
        if has_nothing_there && !verdict.lacks_journal {
            return None;
        }
        let others = names_of_offline(facts, &verdict.waits_for).join(", ");
        let damaged = names_of_nodes(facts, &(&verdict.damaged - &destroyed)).join(", ");
        let is_short = verdict.lacks_journal
            || view.pools.get(&volume.pool).is_some_and(|pool| verdict.missing > pool.scheme.tolerates());
        let (why, is_certain, is_pending) = match (known.condition(volume), verdict.fate) {
            _ if known.has_confirmed_loss(volume) => ("data is already lost, and more may be lost".to_owned(), false, false),
            _ if known.is_lost(volume) => ("data may already be lost, and more may be lost".to_owned(), false, false),
            (_, Fate::Lost) if verdict.lacks_journal => {
                ("the newest writes are on no other disk".to_owned(), true, false)
            }
            (_, Fate::Lost) if view.is_clone(id) => {
                ("too few shards are on other disks, of the clone itself or of its parent".to_owned(), true, false)
            }
            (_, Fate::Lost) => ("too few shards are on other disks".to_owned(), true, false),
            _ if !damaged.is_empty() => (format!("shards on {damaged} are damaged and could not be repaired"), false, false),
            (_, Fate::Waits) if is_short && !others.is_empty() => {
                (format!("the online disks hold too few shards; also offline: {others}"), false, false)
            }
            _ if verdict.has_blocked_reads => ("reads are waiting for offline disks".to_owned(), false, false),
            // It has no owner that could check it, so waiting does not help.
            _ if view.is_held(id) => (
                "kept closed after a cluster recovery, so it cannot be checked; salvage it first, or afterwards if the salvage \
                 waits for a disk that will not return"
                    .to_owned(),
                false,
                false,
            ),
            (Condition::Closed(fault), _) => (format!("it cannot be opened for a check: {}", fault.why), false, true),
            _ => match check_blocked_by(facts, &present, id) {
                Some(cause) => (format!("it cannot be checked now: {cause}"), false, true),
                None => ("not checked yet, so these disks may hold its only copy; the check takes up to two minutes after a host failure".to_owned(), false, true),
            },
        };
        Some(AtRisk { id, name: volume.name.to_string(), is_certain, is_pending, why })
    });
    at_risk.collect()
}

/// Refuses to discard the contents of `destroyed` if that may lose data, unless the operator has accepted the loss.
///
/// # Errors
/// [`ClusterError::WouldLoseData`], which names the volumes.
pub fn check_consent(
    facts: &Facts,
    destroyed: &BTreeSet<DeviceId>,
    accept_data_loss: bool,
) -> Result<(), ClusterError> {
    match AtRisk::describe(&data_loss(facts, destroyed)) {
        Some(loss) if accept_data_loss => {
            tracing::warn!(devices = ?destroyed, loss, "the administrator accepted data loss");
            Ok(())
        }
        Some(loss) => Err(ClusterError::WouldLoseData(loss)),
        None => Ok(()),
    }
}
