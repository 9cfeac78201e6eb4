//! Checks that the newest backups of schedules are still in their repositories (docs/design/guests.md#protection).

use crate::attempt::{self, STALL_TIMEOUT};
use crate::runner::Repository;
use crate::scheduler::Scheduler;
use raft_meta::BackupSchedule;
use std::time::Duration;
use xsan_api::ApiError;
use xsan_cluster::backup_tasks::message;
use xsan_cluster::points::{Doubt, Point};
use xsan_control::backups::usable_nodes;

const CHECK_EVERY: Duration = Duration::from_hours(1);
/// A command has at most 1 MiB.
const POINTS_AT_ONCE: usize = 16;

impl Scheduler {
    /// Records which of a schedule's newest backups are damaged or gone, or that its repository cannot be opened.
    pub(crate) async fn check_points(&self, schedule: &BackupSchedule, repository: Result<&dyn Repository, ApiError>) {
        let points = Point::backups(&self.member.view(), schedule.id);
        if points.is_empty() {
            return;
        }
        let checking = async { repository?.faults(points.iter().map(|(_, point)| point.clone()).collect()).await };
        let unchecked = |cause: &str| {
            vec![Some(Doubt::Unchecked(message(&format!("the repository cannot be read: {cause}")))); points.len()]
        };
        let doubts = match self.member.env.timeout(STALL_TIMEOUT, checking).await {
            Some(Ok(faults)) => faults.into_iter().map(|fault| fault.map(Doubt::Unreadable)).collect(),
            Some(Err(error)) => unchecked(&error.message),
            None => unchecked("it does not respond"),
        };
        let changed =
            Vec::from_iter(points.into_iter().zip(doubts).filter(|((_, point), doubt)| point.doubt != *doubt));
        for some in changed.chunks(POINTS_AT_ONCE) {
            let recorded = self.member.transact(|view, records| {
                for ((key, point), doubt) in
                    some.iter().filter(|((key, point), _)| key.get(view).as_ref() == Some(point))
                {
                    key.set(view, records, Some(&Point { doubt: doubt.clone(), ..point.clone() }));
                }
                Ok(())
            });
            // The next check tries again.
            drop(recorded.await);
        }
    }

    /// Repeats that check between the runs, on the first online node of each schedule.
    pub(crate) async fn check_repositories(&self) {
        loop {
            self.member.env.sleep(CHECK_EVERY).await;
            let schedules = self.member.view().backup_schedules.clone();
            for (name, schedule) in schedules.iter() {
                let view = self.member.view();
                let is_own = usable_nodes(&view, schedule).first().is_some_and(|node| self.member.is(*node));
                if is_own && !Point::backups(&view, schedule.id).is_empty() {
                    let opened = attempt::open(self, name, schedule).await;
                    self.check_points(schedule, opened.as_deref().map_err(Clone::clone)).await;
                }
            }
        }
    }
}
