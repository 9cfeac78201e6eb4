//! What a process does while it leads the metadata. It plans where data goes, stops waiting for devices that are away for long,
//! looks after volumes that nobody serves, and empties the trash.
//! The same for a host's daemon, for `xsan dev` and in the simulator.

use crate::Done;
use crate::events::News;
use crate::moves::{self, Rebuilds};
use crate::repair::absence::Absences;
use crate::repair::care;
use crate::serving::volumes::VolumeManager;
use crate::trash::emptying;
use raft_meta::{Command, MetaState, Outcome, RaftGroup, ReplicaId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
pub use xsan_cluster::report::Reports;
use xsan_env::runtime::{BoxFuture, TaskHandle};
use xsan_env::{Env, Moment};
use xsan_types::DeviceId;

/// What a process remembers that may lead.
#[derive(Default)]
pub struct Memory {
    pub(crate) absences: Mutex<Absences>,
    pub(crate) rebuilds: Mutex<Rebuilds>,
}

impl Memory {
    /// For how many seconds devices are away, if this process leads.
    #[must_use]
    pub fn away(&self, now: Moment) -> BTreeMap<DeviceId, u64> {
        self.absences.lock().unwrap_or_else(PoisonError::into_inner).told(now)
    }
}

/// A process that may lead the metadata.
pub trait Keeper: Send + Sync + 'static {
    /// The world.
    fn env(&self) -> &Env;
    /// The metadata.
    fn group(&self) -> &RaftGroup;
    /// The volumes it serves.
    fn volumes(&self) -> &VolumeManager;
    /// What it remembers.
    fn memory(&self) -> &Memory;
    /// Proposes a metadata command.
    fn propose(&self, command: Command) -> Done<'_, Outcome>;
    /// Asks all nodes that may answer.
    fn reports(&self, view: Arc<MetaState>) -> BoxFuture<'_, Reports>;
    /// Tells all nodes what has happened.
    fn tell(&self, news: News);
    /// Whether this process stands in for the one that leads, because that is of a release that does not look after volumes.
    fn stands_in(&self, leader: ReplicaId) -> BoxFuture<'_, bool>;
}

/// Starts all of it.
pub fn start(keeper: &Arc<impl Keeper>) -> Vec<TaskHandle> {
    let of_it = || Arc::clone(keeper) as Arc<dyn Keeper>;
    let env = keeper.env();
    vec![
        env.spawn("moves", moves::plan(of_it())),
        env.spawn("care", care::run(of_it())),
        env.spawn("trash", emptying::run(of_it())),
    ]
}
