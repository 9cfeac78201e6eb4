//! Creates and expires recovery points in snapshots (docs/design/guests.md#recovery-points).

use crate::cut::{Cut, Selected};
use crate::scheduler::Scheduler;
use crate::snapshots::Group;
use crate::state::State;
use raft_meta::{BackupSchedule, MetaError, MetaState, Name};
use xsan_api::text::name_of_time;
use xsan_api::{ApiError, SCHEDULED_POINT};
use xsan_cluster::ClusterError;
use xsan_cluster::guests::GuestId;
use xsan_cluster::points::{Point, PointKey};
use xsan_cluster::zone::Zone;
use xsan_control::guests::garbage;
use xsan_types::ErrorKind;

/// Who creates a point.
#[derive(Clone, Copy)]
pub enum Author<'a> {
    /// The schedule with this ID.
    Schedule(u32),
    /// A user, who may have chosen its name.
    User(Option<&'a str>),
}

fn series(view: &MetaState, owner: GuestId, schedule: Option<u32>) -> Vec<(PointKey, Point)> {
    let mut points = Point::local(view, Some(owner));
    points.retain(|(_, point)| point.schedule == schedule && !point.is_pending());
    points
}

impl Scheduler {
    /// Creates a point of `owner`, and returns it together with what is wrong with it.
    ///
    /// # Errors
    /// The name is taken, or the snapshots cannot be created.
    pub async fn create_point(
        &self,
        owner: GuestId,
        selected: &Selected,
        author: Author<'_>,
    ) -> Result<(Point, Option<ApiError>), ApiError> {
        if selected.volumes.is_empty() {
            let text = format!("the guest has no volume that can get a snapshot: {}", selected.unusable.join(", "));
            return Err(ApiError::new(ErrorKind::Invalid, text.trim_end_matches([':', ' ']), "see `xsan volume list`"));
        }
        let schedule = if let Author::Schedule(id) = author { Some(id) } else { None };
        let previous = series(&self.member.view(), owner, schedule).pop().map(|(_, point)| point);
        let state = match &selected.found {
            Some(found) => Some(self.keep_state(owner.0, &found.guest, previous.as_ref().map(|it| &*it.name)).await),
            None => None,
        };
        let volumes = selected.volumes.iter().copied().chain(state.clone().and_then(Result::ok)).collect();
        // The record comes first, so that no interruption leaves snapshots that nothing deletes.
        let (key, group) = self.reserve(owner, selected, Group { name: String::new(), volumes }, author).await?;
        let mut cut = match self.cut(selected, &group).await {
            Ok(cut) => cut,
            Err(error) => {
                drop(self.delete_point(&key).await);
                return Err(error);
            }
        };
        if let Some(found) = selected.found.as_ref().filter(|_| cut.guest.is_some())
            && let Some(state) = state
        {
            self.member.newest_view().await?;
            // Another run may have written to the volume in between.
            let stored = async { Ok(self.read_state(state?, Some(&group.name)).await?) }.await;
            let differs =
                || ApiError::new(ErrorKind::Unavailable, "the guest's state changed during its snapshots", "try again");
            if let Err(error) = stored.and_then(|it| (it == State::of(&found.guest)).ok_or_else(differs)) {
                cut = Cut { guest: None, fault: Some(error), ..cut };
            } else {
                cut.guest = Some(found.guest.clone());
            }
        }
        let is_repeat = schedule.is_some() && self.is_unchanged_since(&group, previous.as_ref()).await;
        let recorded = self.member.transact(|view, records| {
            key.get(view).ok_or(MetaError::Outdated)?;
            group.volume_names(view)?;
            let point = Point { schedule, is_repeat, ..selected.point(view, &group, Some(&cut)) };
            key.set(view, records, Some(&point));
            Ok(point)
        });
        Ok((recorded.await?, cut.fault))
    }

    /// Chooses the name of a point, and records it as pending.
    async fn reserve(
        &self,
        owner: GuestId,
        selected: &Selected,
        mut group: Group,
        author: Author<'_>,
    ) -> Result<(PointKey, Group), ClusterError> {
        let created_millis = self.member.time().millis;
        let reserved = self.member.transact(|view, records| {
            let points = Point::local(view, Some(owner));
            let is_free = |name: &str| {
                group.volumes.iter().all(|it| view.snapshot_named(*it, name).is_none())
                    && points.iter().all(|(_, it)| it.name != name)
            };
            let (time, schedule) =
                (name_of_time(created_millis), if let Author::Schedule(id) = author { Some(id) } else { None });
            // Two schedules may have the same volumes, and run in the same second.
            let stem = schedule.map_or(time.clone(), |id| format!("{SCHEDULED_POINT}{time}-s{id}"));
            group.name = match author {
                Author::User(Some(name)) if is_free(name) => name.parse::<Name>()?.to_string(),
                Author::User(Some(name)) => {
                    let text = format!("the guest or one of its volumes already has a snapshot named {name}");
                    return Err(ApiError::new(ErrorKind::Exists, text, "choose another name").into());
                }
                _ => [stem.clone()]
                    .into_iter()
                    .chain((2..).map(|it| format!("{stem}-{it}")))
                    .find(|it| is_free(it))
                    .unwrap_or(stem),
            };
            let key = PointKey::next(view, owner);
            key.set(view, records, Some(&Point { schedule, created_millis, ..selected.point(view, &group, None) }));
            Ok(key)
        });
        Ok((reserved.await?, group))
    }

    async fn is_unchanged_since(&self, group: &Group, previous: Option<&Point>) -> bool {
        let (view, Some(previous)) = (self.member.view(), previous) else { return false };
        let mut is_unchanged = previous.volumes.len() == group.volumes.len();
        for volume in group.volumes.iter().filter_map(|id| view.volume(*id)) {
            is_unchanged = is_unchanged
                && previous.snapshot(&view, volume.id).is_some()
                && self.serving.is_unchanged(volume.name.as_str(), &previous.name).await.unwrap_or(false);
        }
        is_unchanged
    }

    /// Deletes a point together with its snapshots.
    ///
    /// # Errors
    /// One of them is locked or mapped.
    pub async fn delete_point(&self, key: &PointKey) -> Result<(), ClusterError> {
        let view = self.member.newest_view().await?;
        let Some(point) = key.get(&view) else { return Ok(()) };
        let command = garbage::deletion(&view, key, &point, self.member.time().confirmed_millis).ok_or_else(|| {
            let text = format!("a snapshot of recovery point {} is locked or mapped", point.name);
            ApiError::new(ErrorKind::Invalid, text, "see `xsan snapshot list`")
        })?;
        self.member.propose(command).await.map(drop)
    }

    /// Deletes the points that a schedule no longer keeps. What fails is repeated by its next run.
    pub(crate) async fn expire_points(&self, view: &MetaState, owner: GuestId, schedule: &BackupSchedule) {
        let (points, rule) = (series(view, owner, Some(schedule.id)), xsan_control::backups::rule(view, schedule));
        let expired = match &points[..] {
            // Identical points would displace older ones that differ, and a stopped guest would lose its history.
            [.., middle, newest]
                if middle.1.is_repeat && newest.1.is_repeat && middle.1.omissions == newest.1.omissions =>
            {
                vec![middle]
            }
            _ => garbage::expired(view, &points, (&rule, &Zone::of_backups(view, schedule.id), &self.member.time())),
        };
        for (key, _) in expired {
            drop(self.delete_point(key).await);
        }
    }
}
