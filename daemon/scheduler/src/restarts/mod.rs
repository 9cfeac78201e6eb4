//! Restarts the guests of failed hosts (docs/design/restarts.md). `xsan_control` decides.
//!
//! | Module | Purpose |
//! |---|---|
//! | `arrivals` | guests from another site or a backup |
//! | `lease` | the lease of a host, and pausing guests without it |
//! | `readiness` | the files of this host's guests, and what it offers to those of others |
//! | `successor` | starts a guest here, and ends one that this host has lost |

pub mod arrivals;
pub mod lease;
mod readiness;
mod successor;

pub(crate) use readiness::stored_files;

use crate::restart_state::{Lease, Veto};
use crate::scheduler::Scheduler;
use futures::FutureExt;
use futures::future::join_all;
use raft_meta::{Consensus, MetaState, Table, Transaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use xsan_cluster::guests::{GuestId, GuestRecord};
use xsan_cluster::restarts::{Jury, Rules, Standing};
use xsan_cluster::{ClusterError, duties};
use xsan_control::guests::placement::Scene;
use xsan_control::guests::restarts::{Step, needs_leader};
use xsan_types::NodeId;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const STANDING_TIMEOUT: Duration = Duration::from_secs(1);
/// The most records that the leader changes at once, so that they fit into a command.
const CHANGES_MAX: usize = 64;

/// Asks a node what restarts need to know.
#[derive(Serialize, Deserialize)]
pub struct AskStanding {}
xsan_cluster::request!(AskStanding -> Standing);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Lease,
    Files,
    Offer,
    Lead,
    /// The attempt that began at this time.
    Start(GuestId, u64),
    End(GuestId),
}

fn duties_of(view: &MetaState, here: NodeId) -> Vec<Duty> {
    let (mut duties, mut is_used) = (Vec::new(), Rules::of(view).are_used());
    for (id, GuestRecord { restart, .. }) in GuestRecord::all(view) {
        is_used |= restart.guard.is_some() || restart.due.is_some() || !restart.former.is_empty();
        duties.extend(restart.running().filter(|it| it.node == here).map(|it| Duty::Start(id, it.millis)));
        duties.extend(restart.former.contains(&here).then_some(Duty::End(id)));
    }
    duties.extend([Duty::Lease, Duty::Files, Duty::Offer, Duty::Lead].into_iter().filter(|_| is_used));
    duties
}

impl Scheduler {
    /// Runs until it is aborted.
    pub(crate) async fn restart_guests(self: Arc<Self>) {
        let mut known: Option<(Arc<MetaState>, Vec<Duty>)> = None;
        let duties = || {
            let view = self.member.view();
            let is_same = |before: &MetaState| {
                view.changed_records(before).all(|key| ![Table::BackupTasks, Table::Plans].contains(&key.table))
            };
            let all = known
                .take()
                .filter(|(before, _)| is_same(before))
                .map_or_else(|| duties_of(&view, self.here()), |(_, all)| all);
            if !all.contains(&Duty::Lease) {
                *self.restarts.lease.lock() = Lease::default();
            }
            let task = |duty: &Duty| (*duty, Arc::clone(&self).fulfill(*duty).boxed());
            known.insert((view, all)).1.iter().map(task).collect()
        };
        duties::follow(&self.member.env, self.member.group.subscribe(), duties).await;
    }

    /// The task is aborted when the metadata shows that the duty has ended.
    async fn fulfill(self: Arc<Self>, duty: Duty) {
        let (env, mut copies) = (&self.member.env, readiness::Copies::default());
        loop {
            let done = match duty {
                Duty::Lead => Box::pin(self.assign_guests()).await,
                _ if self.member.is_witness() => return,
                Duty::Lease => Box::pin(self.keep_lease()).await,
                Duty::Files => Box::pin(self.store_files(&mut copies)).await,
                Duty::Offer => Box::pin(self.check_needs()).await,
                Duty::Start(id, began) => Box::pin(self.attempt_start(id, began)).await,
                Duty::End(id) => Box::pin(self.end_copy(id)).await,
            };
            if let Err(error) = done {
                tracing::debug!(%error, "a step for the restarts of guests failed; will retry");
            }
            env.sleep(LOOK_EVERY).await;
        }
    }

    /// Lets replication prevent restarts. Only the first call has an effect.
    pub fn set_veto(&self, veto: Veto) {
        drop(self.restarts.veto.set(veto));
    }

    /// Handles [`AskStanding`].
    pub fn standing(&self) -> Standing {
        let (offer, view) = (self.restarts.offer.lock(), self.member.view());
        Standing {
            silent: self.silent_nodes(&view),
            voters: self.member.voters(),
            memory_bytes: if self.has_lease() { offer.memory_bytes } else { 0 },
            lacks: offer.lacks.clone(),
            has_deputy: self.has_deputy(),
        }
    }

    /// The same for a report, which omits it while restarts are not in use.
    pub fn reported_standing(&self) -> Option<Standing> {
        let is_used =
            self.restarts.lease.lock().is_kept || self.member.is_witness() && Rules::of(&self.member.view()).are_used();
        is_used.then(|| self.standing())
    }

    fn jury(&self, view: &MetaState) -> Jury {
        Jury::of(view, self.member.voters())
    }

    /// Those of all nodes that respond.
    async fn standings(&self, view: &MetaState) -> BTreeMap<NodeId, Standing> {
        let others = self.jury(view).nodes.into_iter().filter(|node| !self.member.is(*node));
        let asked =
            others.map(async |node| Some((node, self.member.call(node, &AskStanding {}, STANDING_TIMEOUT).await?)));
        join_all(asked).await.into_iter().flatten().chain([(self.here(), self.standing())]).collect()
    }

    async fn assign_guests(&self) -> Result<(), ClusterError> {
        let view = self.member.view();
        if !self.member.leads() || !GuestRecord::all(&view).any(|(_, guest)| needs_leader(&view, &guest)) {
            return Ok(());
        }
        let (standings, mut records) = (self.standings(&view).await, Transaction::default());
        let steps = Scene::new(&view, standings.iter().map(|(node, it)| (*node, it)).collect())
            .steps(self.member.time().millis);
        let changes = steps
            .iter()
            .filter_map(|(id, step)| if let Step::Change(guest) = step { Some((*id, guest)) } else { None });
        changes.take(CHANGES_MAX).for_each(|(id, guest)| GuestRecord::set(&view, &mut records, id, Some(guest)));
        if !records.is_empty() {
            self.member.propose(records.into()).await?;
        }
        Ok(())
    }
}
