//! The flaws of points, and what a replica reports of them (docs/design/replication.md#flaws). Pure.

use crate::records::{
    Alarm, Description, Flaw, Group, Key, Marks, Point, PointId, Report, Role, Selection, VOLUMES_MAX, volume_name,
};
use raft_meta::MetaState;
use raft_meta::format::GUESTS_SINCE;
use std::ops::Range;

/// The blocks of a span, the unit in which flaws are located and volumes are first compared.
pub(crate) const SPAN_BLOCKS: u64 = 256;
/// Further ranges of spans are merged, which keeps the record within its limit.
const RANGES_MAX: usize = 16;

impl Flaw {
    pub fn add_blocks(&mut self, blocks: Range<u64>) {
        self.spans.push(blocks.start / SPAN_BLOCKS..blocks.end.div_ceil(SPAN_BLOCKS));
        self.spans.sort_by_key(|spans| spans.start);
        self.merge(RANGES_MAX);
    }

    /// Joins ranges that touch, and then the nearest ones until at most `count` are left.
    fn merge(&mut self, count: usize) {
        let gap = |spans: &[Range<u64>], at: usize| spans[at].start.saturating_sub(spans[at - 1].end);
        while let Some(at) = (1..self.spans.len()).min_by_key(|at| gap(&self.spans, *at))
            && (self.spans.len() > count || gap(&self.spans, at) == 0)
        {
            let end = self.spans.remove(at).end;
            self.spans[at - 1].end = end.max(self.spans[at - 1].end);
        }
    }

    pub fn blocks(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.spans.iter().map(|it| it.start.saturating_mul(SPAN_BLOCKS)..it.end.saturating_mul(SPAN_BLOCKS))
    }

    /// Why a volume with this content is suspect.
    pub fn suspicion(&self) -> Option<String> {
        let cause = match self {
            Self { is_suspect: true, .. } => "whose primary was suspect or had unreadable blocks",
            Self { is_damaged: true, .. } => "whose replica was damaged",
            _ => return None,
        };
        Some(format!("it has the content of a recovery point {cause}"))
    }
}

impl Marks {
    pub fn flaw(&self, point: PointId, key: Key) -> Flaw {
        self.flaws.get(&point).and_then(|flaws| flaws.get(&key)).cloned().unwrap_or_default()
    }

    /// Whether the rounds of a replica omit a volume.
    pub fn omits(&self, key: Key) -> bool {
        self.omitted.contains_key(&key) || self.refused.contains_key(&key)
    }

    /// Why a point lacks something of its guest.
    pub fn omissions(&self, point: PointId) -> Vec<String> {
        self.descriptions.get(&point).map_or_default(|it| it.omissions.clone())
    }

    pub fn flaw_mut(&mut self, point: PointId, key: Key) -> &mut Flaw {
        self.flaws.entry(point).or_default().entry(key).or_default()
    }

    /// The members that have such a flaw in a point.
    pub fn keys(&self, point: PointId, test: fn(&Flaw) -> bool) -> impl Iterator<Item = Key> + '_ {
        self.flaws.get(&point).into_iter().flatten().filter(move |(_, flaw)| test(flaw)).map(|(key, _)| *key)
    }

    /// The members whose damage is not located yet.
    pub fn searches(&self) -> impl Iterator<Item = (Key, Alarm)> + '_ {
        self.alarms.iter().filter(|(_, alarm)| alarm.cursor.is_some()).map(|(key, alarm)| (*key, *alarm))
    }

    /// Whether a point may be unreadable.
    pub fn is_damaged(&self, point: PointId) -> bool {
        self.keys(point, |flaw| flaw.is_damaged).next().is_some() || self.searches().next().is_some()
    }
}

impl Group {
    /// These blocks of a member cannot be read. Any point may share them, also the one in transfer.
    pub fn add_damage(&mut self, key: Key, blocks: Range<u64>) {
        let points = self.points.iter().filter(|point| point.pins.contains_key(&key)).map(|point| point.id);
        for point in points.chain(self.transfer.as_ref().map(|transfer| transfer.point)) {
            let flaw = self.marks.flaw_mut(point, key);
            flaw.is_damaged = true;
            flaw.add_blocks(blocks.clone());
        }
    }

    /// `None` while this site cannot store flaws.
    pub fn report(&self, view: &MetaState) -> Option<Report> {
        let marks = &self.marks;
        let of = |Point { id, pins, .. }: &Point| Report {
            point: Some(*id),
            volumes: pins.keys().copied().collect(),
            suspect: marks.keys(*id, |flaw| flaw.is_suspect).collect(),
            is_damaged: marks.is_damaged(*id),
            wants_point: marks.keys(*id, |it| it.is_damaged || it.is_omitted).any(|it| !marks.omits(it)),
        };
        (view.version() >= GUESTS_SINCE).then(|| self.intact_points(view).last().map_or_default(of))
    }

    /// Remembers the selected members of a primary that were deleted. Only a list has to account for one that is gone for good.
    pub fn note_lost(&mut self, view: &MetaState) {
        let deleted = Vec::from_iter(self.selected().filter(|(_, volume)| volume_name(view, *volume).is_none()));
        for (key, volume) in deleted.into_iter().filter(|_| self.role == Role::Primary) {
            let name = view.volumes.get(&volume).map_or_else(|| volume.to_string(), |it| it.name.to_string());
            if self.marks.lost.len() < VOLUMES_MAX {
                self.marks.lost.entry(key).or_insert((volume, name));
            }
        }
        let is_list = self.settings.selection == Selection::Volumes;
        self.marks.lost.retain(|_, (volume, _)| is_list || view.volume(*volume).is_some());
    }

    /// The marks that still apply.
    pub fn needed_marks(&self) -> Marks {
        let (mut marks, in_transfer) = (self.marks.clone(), self.transfer.as_ref().map(|transfer| transfer.point));
        marks
            .flaws
            .retain(|id, flaws| !flaws.is_empty() && (in_transfer == Some(*id) || self.point(Some(*id)).is_some()));
        let history = marks.flaws.iter_mut().filter(|(id, _)| ![self.common, in_transfer].contains(&Some(**id)));
        history.flat_map(|(_, flaws)| flaws.values_mut()).for_each(|flaw| flaw.merge(1));
        let member = |key: &Key| self.members.get(key).filter(|_| self.role.is_replica());
        marks.half_written.retain(|key, _| member(key).is_some_and(|member| member.is_torn));
        marks.omitted.retain(|key, _| member(key).is_some());
        marks.alarms.retain(|key, _| member(key).is_some());
        let known = [self.confirmed(), self.offer()].map(|point| point.map(|point| point.id));
        let is_received = |id| self.point(Some(id)).is_some_and(|point| point.received_millis.is_some());
        marks
            .descriptions
            .retain(|id, it| (known.contains(&Some(*id)) || is_received(*id)) && *it != Description::default());
        match self.role.is_replica() {
            true => Marks { report: None, released: None, lost: [].into(), former_starts: None, ..marks },
            false => Marks { refused: [].into(), ..marks },
        }
    }
}
