//! Tells replicas of the damage that the hosts have found (docs/design/replication.md#flaws).

use crate::Result;
use crate::records::{Alarm, Group, Named};
use crate::store::update;
use std::collections::BTreeMap;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_cluster::{Facts, Member};

impl Alarm {
    /// New damage restarts the search. Old damage stays while older points have it. `lost_segments` is `None` if it is not known.
    pub(crate) fn after(self, found_millis: u64, lost_segments: Option<u64>) -> Self {
        let is_new = found_millis > self.found_millis || lost_segments > Some(self.lost_segments);
        let most = lost_segments.unwrap_or(0).max(self.lost_segments);
        Self {
            found_millis: found_millis.max(self.found_millis),
            lost_segments: if lost_segments == Some(0) { 0 } else { most },
            cursor: if is_new { Some(0) } else { self.cursor },
        }
    }
}

/// Starts a search in each replica that has new damage.
///
/// # Errors
/// There is no quorum.
pub async fn note(member: &Member, facts: &Facts) -> Result<()> {
    let (view, known, mut found) = (&*facts.view, Known::new(&facts.view, facts.reports()), BTreeMap::new());
    let damage = facts.reports().flat_map(|report| &report.scrub).flat_map(|scrub| &scrub.damage);
    for damage in damage.filter(|damage| damage.left.is_some()) {
        let millis = found.entry(damage.volume).or_insert(0);
        *millis = damage.at_millis.max(*millis);
    }
    let lost_segments = |volume| match known.condition(view.volume(volume)?) {
        Condition::Closed(fault) if fault.is_lost => {
            Some(facts.volume(volume).map_or(0, |served| served.engine.segments_lost as u64).max(1))
        }
        Condition::Whole => Some(0),
        _ => None,
    };
    let raise = |group: &mut Group| {
        for (key, member) in &group.members {
            let before = group.marks.alarms.get(key).copied().unwrap_or_default();
            let alarm = before.after(found.get(&member.volume).copied().unwrap_or(0), lost_segments(member.volume));
            group.marks.alarms.extend((alarm != before).then_some((*key, alarm)));
        }
    };
    let replicas: Vec<_> = Group::all(view).filter(|(_, group)| group.role.is_replica()).collect();
    for (name, before) in replicas {
        let mut after = before.clone();
        raise(&mut after);
        if after != before {
            let raised = update(member, name, |_, group, _| {
                raise(group);
                Ok(())
            });
            raised.await?;
        }
    }
    Ok(())
}
