//! The events that some problems record besides `problem_began` (docs/design/management.md#events).

use std::collections::BTreeSet;
use xsan_api::health::Alarm;
use xsan_api::{ClusterStatus, HealthCode, ObjectKind, Problem};
use xsan_cluster::events::News;
use xsan_cluster::report::is_full;

/// A device has free space again when this fraction of it is free. With less, cleaning would raise its alarm again and again.
const FREE_DIVISOR: u64 = 8;

/// The alarms that the leader has raised, each with its subject and with what tells it from others of that subject.
#[derive(Default)]
pub struct Alarms(BTreeSet<(Alarm, String, String)>);

impl Alarms {
    /// The events for the alarms that have ended or begun since the previous status.
    pub fn update(&mut self, status: &ClusterStatus) -> News {
        let mut news = News::new();
        let mut add = |kind: &str, subject: &str, message| news.push((kind.to_owned(), subject.to_owned(), message));
        for (alarm, subject, device) in
            self.0.extract_if(.., |(alarm, subject, id)| has_ended(status, *alarm, subject, id))
        {
            match alarm {
                Alarm::RedundancyLost => {
                    add("redundancy_back", &subject, "all volumes have full redundancy again".into())
                }
                Alarm::DeviceFull => {
                    add("device_has_room", &subject, format!("device {device} of node {subject} has free space again"));
                }
                Alarm::DataLost | Alarm::VolumeFull | Alarm::WriteConflict => {}
            }
        }
        for (alarm, problem) in status.problems.iter().filter_map(|problem| Some((problem.alarm?, problem))) {
            let mut is_new =
                |subject: &str, detail: &str| self.0.insert((alarm, subject.to_owned(), detail.to_owned()));
            let (name, message) = (problem.subject.as_str(), &problem.message);
            match alarm {
                Alarm::RedundancyLost if is_new("volumes", "") => {
                    add("redundancy_lost", "volumes", "volumes are degraded: see `xsan health`".into());
                }
                // The label changes when the loss is confirmed.
                Alarm::DataLost if is_new(name, &problem.label()) => add("data_lost", name, message.clone()),
                Alarm::VolumeFull if is_new(name, "") => {
                    add("volume_full", name, format!("the pool of volume {name} has no free space for its writes"));
                }
                Alarm::WriteConflict if is_new(name, message) => add("volume_write_conflict", name, message.clone()),
                Alarm::DeviceFull => {
                    let devices = status.devices().filter(|(_, it)| problem.concerns(ObjectKind::Device, &it.id));
                    for (node, it) in
                        devices.filter(|(node, it)| is_full(it.capacity, it.used) && is_new(&node.name, &it.id))
                    {
                        add("device_full", &node.name, format!("device {} of node {} is full", it.id, node.name));
                    }
                }
                _ => {}
            }
        }
        news
    }
}

/// Whether the cause of an alarm is seen to have ended. Its problem also vanishes when nothing can be checked.
fn has_ended(status: &ClusterStatus, alarm: Alarm, subject: &str, device: &str) -> bool {
    let any = |test: &dyn Fn(&Problem) -> bool| status.problems.iter().any(test);
    match alarm {
        Alarm::RedundancyLost => {
            // A lack of space or of a key says nothing about shards.
            let is_unrelated = |it: &Problem| {
                matches!(it.code, HealthCode::QUOTA_REACHED | HealthCode::KEY_MISSING)
                    || it.alarm == Some(Alarm::VolumeFull)
            };
            let is_doubtful = any(&|it| {
                it.alarm == Some(alarm)
                    || it.stalls() && !is_unrelated(it)
                    || it.code == HealthCode::POSITIONS_UNCHECKED
            });
            !is_doubtful && status.pools.iter().all(|pool| pool.positions_down == 0)
        }
        Alarm::DeviceFull => status.devices().any(|(node, it)| {
            it.id == device
                && node.answers
                && !it.missing
                && !is_full(it.capacity, it.used + it.capacity / FREE_DIVISOR)
        }),
        // A guest that has stopped writing has not got space.
        Alarm::VolumeFull
            if any(&|it| it.code == HealthCode::POOL_FULL && it.concerns(ObjectKind::Volume, subject)) =>
        {
            false
        }
        _ => !any(&|it| it.alarm == Some(alarm) && it.subject == subject),
    }
}
