//! Refuses requests whose space reservations do not fit. The state machine cannot, because only the hosts know the usage.

use crate::cluster::Cluster;
use raft_meta::format::SPACE_SINCE;
use raft_meta::options::{POLICY_SPACE_RESERVATION, Target};
use raft_meta::{Command, MetaState, Name, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_cluster::ClusterError;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reservations::{Demand, Increase};
use xsan_types::{ErrorKind, format_bytes};

/// Counts the commands that have raised reservations, so that concurrent ones cannot be given the same space.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increases {
    count: u64,
    /// A policy is about to reserve more. Until then any command may add to that, so all are counted.
    counts_all: bool,
}

impl Record for Increases {
    const TABLE: Table = Table::ReservedSizes;
}

impl Increases {
    pub fn of(view: &MetaState) -> Self {
        view.record(None, "").ok().flatten().unwrap_or_default()
    }

    fn next(view: &MetaState, counts_all: bool) -> Transaction {
        let mut records = Transaction::default();
        records.put(view, None, "", &Self { count: Self::of(view).count.wrapping_add(1), counts_all });
        records
    }

    /// The records of a command that raises nothing in `view`. They keep it from passing a change of a policy unnoticed.
    pub fn unchanged(view: &MetaState) -> Transaction {
        if Self::of(view).counts_all {
            return Self::next(view, true);
        }
        let mut records = Transaction::default();
        records.require::<Self>(view, None, "");
        records
    }
}

/// What follows from the check of a command.
pub(crate) enum Checked {
    /// It is committed with these records.
    Fits(Transaction),
    /// These records are committed alone, and it is checked again.
    Announced(Transaction),
    /// These records are committed alone, and it fails.
    Refused(Transaction, ClusterError),
}

/// Whether a command could raise a reservation, possibly one that `view` does not have yet.
pub(crate) fn is_concerned(view: &MetaState, command: &Command) -> bool {
    match command {
        Command::Batch(batch) => batch.steps().any(|step| is_concerned(view, step)),
        Command::Records(records) if !records.names(Table::ReservedSizes) => false,
        Command::RaiseVersion { .. } => false,
        _ => command.version().max(view.version()) >= SPACE_SINCE,
    }
}

/// Spares most of those the preview of their result.
pub(crate) fn may_rise(view: &MetaState, command: &Command) -> bool {
    command.version() >= SPACE_SINCE || view.has_space_reservations()
}

fn raises_policy(before: &MetaState, after: &MetaState) -> bool {
    let percent = |view: &MetaState, name: &Name| {
        view.option(Target::Policy(name.clone()), POLICY_SPACE_RESERVATION).unwrap_or(0)
    };
    after.policies.named.keys().any(|name| percent(after, name) > percent(before, name))
}

/// Checks a change of the metadata.
pub(crate) async fn check(cluster: &dyn Cluster, before: &MetaState, after: &MetaState, is_tenant: bool) -> Checked {
    let (of_policy, counts_all) = (raises_policy(before, after), Increases::of(before).counts_all);
    if of_policy && !counts_all {
        return Checked::Announced(Increases::next(before, true));
    }
    let records = Increases::next(before, counts_all && !of_policy);
    let Some(increase) = Increase::between(before, after) else {
        return Checked::Fits(if of_policy { records } else { Increases::unchanged(before) });
    };
    let facts = cluster.facts().await;
    match increase.check(&Known::new(increase.after(), facts.reports())) {
        Ok(()) => Checked::Fits(records),
        Err(demand) => {
            Checked::Refused(if of_policy { records } else { Transaction::default() }, refusal(&demand, is_tenant))
        }
    }
}

/// A tenant does not learn about the pools and the usage of others.
fn refusal(demand: &Demand, is_tenant: bool) -> ClusterError {
    let (reason, next_step) = match is_tenant {
        true => ("the pool has too little free space".to_owned(), "reserve less, or ask an admin for more space"),
        false => (
            format!(
                "pool {} can hold {}, and the data and reservations on its disks would need {} more",
                demand.pool,
                format_bytes(demand.limit_bytes),
                format_bytes(demand.needed_bytes - demand.limit_bytes)
            ),
            "lower this or another reservation (`--space-reservation` of volumes and policies), add devices (`xsan device \
             add PATH`), or delete data; `xsan volume trash` lists deleted volumes that still use space",
        ),
    };
    let message = format!("the space reservation does not fit: {reason}");
    ClusterError::Refused { kind: ErrorKind::NoSpace, message, next_step: next_step.to_owned() }
}
