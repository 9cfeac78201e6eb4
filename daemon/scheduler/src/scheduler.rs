//! The state that the modules of this crate share.

use crate::meter::Meter;
use crate::restart_state::Restarts;
use crate::runner::Runner;
use crate::thaws::Thawer;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use xsan_api::ApiError;
use xsan_cluster::Member;
use xsan_cluster::report::FrozenGuest;
use xsan_control::backups::verification;
use xsan_env::{Moment, Mutex};
use xsan_serving::Serving;
use xsan_types::ErrorKind;

/// The scheduler of a process.
pub struct Scheduler {
    pub(crate) member: Member,
    pub(crate) serving: Arc<Serving>,
    pub(crate) runner: OnceLock<Arc<dyn Runner>>,
    pub(crate) thawer: Arc<Thawer>,
    pub(crate) scans: Scans,
    pub(crate) restarts: Restarts,
    /// The tasks that an earlier process of this node was running.
    pub(crate) inherited: Vec<Task>,
    /// A task owns its meter.
    pub(crate) meters: Mutex<BTreeMap<Task, Weak<Meter>>>,
}

/// The guests that a scan could not read, each with the cause; `None` if the host has no hypervisor.
pub(crate) type Scanned = Result<Option<BTreeMap<String, String>>, ApiError>;

/// The scans of this host.
#[derive(Default)]
pub(crate) struct Scans {
    pub turn: tokio::sync::Mutex<()>,
    /// When the last one began, and its result.
    pub last: Mutex<Option<(Moment, Scanned)>>,
}

pub(crate) fn describe(error: &ApiError) -> String {
    error.next_step.as_ref().map_or_else(|| error.message.clone(), |advice| format!("{} ({advice})", error.message))
}

/// An attempt to run a schedule, or to verify its backups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Task {
    pub(crate) schedule: u32,
    pub(crate) attempt: u64,
    pub(crate) is_verification: bool,
}

impl Task {
    /// Those that the leader has assigned to this process.
    pub(crate) fn assigned(member: &Member) -> Vec<Self> {
        let view = member.view();
        let backups = view.backup_schedules.values().map(|it| (it.id, it.running, false));
        let verifications = verification::all(&view).map(|(schedule, it)| (schedule.id, it.running, true));
        let tasks = backups.chain(verifications).filter_map(|(schedule, running, is_verification)| {
            running.filter(|it| member.is(it.node)).map(|it| Self { schedule, attempt: it.number, is_verification })
        });
        tasks.collect()
    }
}

impl Scheduler {
    /// Creates a scheduler that does nothing until it is started.
    pub fn new(serving: &Arc<Serving>) -> Self {
        let member = serving.member().clone();
        let (thawer, inherited) = (Arc::new(Thawer::new(&member.env)), Task::assigned(&member));
        Self {
            restarts: Restarts::new(member.env.now()),
            member,
            serving: Arc::clone(serving),
            runner: OnceLock::new(),
            thawer,
            scans: Scans::default(),
            inherited,
            meters: Mutex::default(),
        }
    }

    pub(crate) fn runner(&self) -> Result<&dyn Runner, ApiError> {
        let starting = || ApiError::new(ErrorKind::Unavailable, "the daemon is still starting", "try again");
        self.runner.get().map(Arc::as_ref).ok_or_else(starting)
    }

    pub(crate) fn admin_socket(&self) -> Result<&Path, ApiError> {
        self.runner()?.admin_socket().ok_or_else(|| ApiError::new(ErrorKind::NotFound, "this host is simulated", ""))
    }

    /// The guests of this host that backups may have left frozen.
    pub fn frozen_guests(&self) -> Vec<FrozenGuest> {
        self.thawer.failed.lock().values().cloned().collect()
    }
}
