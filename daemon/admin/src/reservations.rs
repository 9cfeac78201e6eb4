//! Refuses requests whose space reservations do not fit. The state machine cannot, because only the hosts know the usage.

use crate::cluster::Cluster;
use raft_meta::format::SPACE_SINCE;
use raft_meta::{Command, MetaState, Record, Table, Transaction};
use serde::{Deserialize, Serialize};
use xsan_cluster::ClusterError;
use xsan_cluster::redundancy::Known;
use xsan_cluster::reservations::{Demand, Increase};
use xsan_types::{ErrorKind, format_bytes};

/// Counts the commands that have raised reservations, so that concurrent ones cannot be given the same space.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Increases(u64);

impl Record for Increases {
    const TABLE: Table = Table::ReservedSizes;
}

impl Increases {
    pub fn of(view: &MetaState) -> Self {
        view.record(None, "").ok().flatten().unwrap_or_default()
    }
}

/// Spares most commands the preview of their result.
pub(crate) fn may_rise(view: &MetaState, command: &Command) -> bool {
    match command {
        Command::Batch(batch) => batch.steps().any(|step| may_rise(view, step)),
        Command::Records(records) => records.names(Table::ReservedSizes) && view.has_space_reservations(),
        Command::RaiseVersion { .. } => false,
        _ => command.version() >= SPACE_SINCE || view.has_space_reservations(),
    }
}

/// Checks a change of the metadata, and returns the records to commit with it.
pub(crate) async fn check(
    cluster: &dyn Cluster,
    before: &MetaState,
    after: &MetaState,
    is_tenant: bool,
) -> Result<Transaction, ClusterError> {
    let mut records = Transaction::default();
    if let Some(increase) = Increase::between(before, after) {
        let facts = cluster.facts().await;
        increase.check(&Known::new(increase.after(), facts.reports())).map_err(|demand| refusal(&demand, is_tenant))?;
        records.put(before, None, "", &Increases(Increases::of(before).0.wrapping_add(1)));
    }
    Ok(records)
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
