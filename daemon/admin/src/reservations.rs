//! Refuses requests whose space reservations do not fit. The state machine cannot, because only the hosts know the usage.

use crate::cluster::Cluster;
use raft_meta::format::SPACE_SINCE;
use raft_meta::options::{POLICY_SPACE_RESERVATION, Target};
use raft_meta::{Command, MetaState, Name, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_cluster::Facts;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reservations::{Demand, Increase};
use xsan_cluster::{ClusterError, refused};
use xsan_types::{ErrorKind, format_bytes};

/// So many commands are counted after an announcement whose change has failed.
const ANNOUNCED_FOR: u64 = 32;

/// Counts the commands that have raised reservations, so that concurrent ones cannot be given the same space.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increases {
    count: u64,
    /// Below this count, all commands are counted, because they may add to a policy that is about to reserve more.
    counts_all_until: u64,
}

impl Record for Increases {
    const TABLE: Table = Table::ReservedSizes;
}

impl Increases {
    pub fn of(view: &MetaState) -> Self {
        view.record(None, "").ok().flatten().unwrap_or_default()
    }

    fn counts_all(self) -> bool {
        self.count < self.counts_all_until
    }

    fn next(self, view: &MetaState) -> Transaction {
        let mut records = Transaction::default();
        records.put(view, None, "", &Self { count: self.count.wrapping_add(1), ..self });
        records
    }

    /// The records of a command that raises nothing in `view`. They keep it from passing a change of a policy unnoticed.
    pub fn unchanged(view: &MetaState) -> Transaction {
        if Self::of(view).counts_all() {
            return Self::of(view).next(view);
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
}

/// Whether a command could raise a reservation.
pub(crate) fn is_concerned(command: &Command) -> bool {
    match command {
        Command::Batch(batch) => batch.steps().any(is_concerned),
        Command::Records(records) if !records.names(Table::ReservedSizes) => false,
        Command::RaiseVersion { .. } => false,
        _ => true,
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

/// Checks a change of the metadata. A repeated check reuses `facts`, so that other commands have little time to interfere.
pub(crate) async fn check(
    cluster: &dyn Cluster,
    before: &MetaState,
    after: &MetaState,
    is_tenant: bool,
    facts: &mut Option<Facts>,
) -> Result<Checked, ClusterError> {
    let (of_policy, increases) = (raises_policy(before, after), Increases::of(before));
    let increase = Increase::between(before, after);
    if let Some(increase) = &increase {
        let facts = match facts {
            Some(facts) => facts,
            None => facts.insert(cluster.facts().await),
        };
        increase.check(&Known::new(increase.after(), facts.reports())).map_err(|demand| refusal(&demand, is_tenant))?;
    }
    let until = |counts_all_until| Increases { counts_all_until, ..increases }.next(before);
    Ok(match of_policy {
        true if increases.counts_all() => Checked::Fits(until(0)),
        true => Checked::Announced(until(increases.count.saturating_add(ANNOUNCED_FOR))),
        false if increase.is_some() => Checked::Fits(increases.next(before)),
        false => Checked::Fits(Increases::unchanged(before)),
    })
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
    refused(ErrorKind::NoSpace, message, next_step)
}
