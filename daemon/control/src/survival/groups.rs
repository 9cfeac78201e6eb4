//! Counts the unavailable shards in the placement groups of a pool.

use super::Verdict;
use raft_meta::{MetaState, Pool, Volume};
use std::collections::{BTreeMap, BTreeSet};
use xsan_api::Fate;
use xsan_cluster::redundancy::{Condition, Known};
use xsan_types::DeviceId;

/// The smallest journal set of a scheme that tolerates a failure, unless all other domains are given up (P3).
const JOURNAL_DOMAINS_MIN: usize = 2;

/// Devices that are not fully usable.
#[derive(Clone, Debug, Default)]
pub(super) struct Devices {
    /// Their contents are gone.
    pub(super) destroyed: BTreeSet<DeviceId>,
    /// They may return.
    pub(super) offline: BTreeSet<DeviceId>,
    /// Damaged: they answer, but add no redundancy.
    pub(super) unreliable: BTreeSet<DeviceId>,
    /// Marked out: they take no journal members.
    pub(super) leaving: BTreeSet<DeviceId>,
}

impl Devices {
    fn is_unavailable(&self, device: &DeviceId) -> bool {
        self.destroyed.contains(device) || self.offline.contains(device)
    }

    /// The verdict on a volume whose journal set has no available member.
    pub(super) fn judge_journal(&self, members: &BTreeSet<DeviceId>) -> Option<Verdict> {
        if members.is_empty() || !members.iter().all(|member| self.is_unavailable(member)) {
            return None;
        }
        let waits_for = members - &self.destroyed;
        Some(Verdict {
            fate: if waits_for.is_empty() { Fate::Lost } else { Fate::Waits },
            spare: Some(0),
            needed_back: waits_for.len().min(1),
            waits_for,
            relies_on: members.clone(),
            lacks_journal: true,
            ..Verdict::default()
        })
    }
}

/// Shards that a volume lacks on devices that may well be online.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gaps {
    /// Devices that lack shards of the same placement group; see `Finding::gaps`.
    certain: BTreeSet<BTreeSet<DeviceId>>,
    /// Devices that may lack any shard.
    possible: BTreeSet<DeviceId>,
    /// Every device may.
    is_unchecked: bool,
    /// Stand-ins (docs/design/writes.md#stand-ins) make up for `certain` while at most so many failure domains are unavailable.
    covered: Option<usize>,
}

impl Gaps {
    pub(super) fn of(view: &MetaState, known: &Known<'_>, volume: &Volume, condition: &Condition) -> Self {
        let lacks = match condition {
            Condition::Blank | Condition::Whole => return Self::default(),
            Condition::Lacks(devices) if !devices.is_empty() => devices,
            _ => return Self { is_unchecked: true, ..Self::default() },
        };
        let new_places = |device: DeviceId| {
            let pools = view.pools_of(volume).filter_map(|pool| view.pools.get(&pool));
            pools.flat_map(move |pool| view.new_places_of(pool, device))
        };
        let finding = known.finding(volume);
        let covered = finding.and_then(|finding| finding.protection.survives);
        let Some(certain) = finding.and_then(|finding| finding.gaps.as_ref()) else {
            // The targets of a rebuild lack the shards that are being rebuilt. Whether they lack others is not known.
            let rebuilt = view.devices.keys().copied().filter(|device| !known.is_present(*device));
            let targets = rebuilt.flat_map(new_places).collect();
            return Self { certain: [lacks - &targets].into(), possible: lacks.clone(), is_unchecked: false, covered };
        };
        let named: BTreeSet<DeviceId> = certain.iter().flatten().copied().collect();
        let explained = named.iter().copied().flat_map(new_places).chain(named.iter().copied()).collect();
        Self { certain: certain.clone(), possible: lacks - &explained, is_unchecked: false, covered }
    }
}

/// One position of a placement group. While data moves, older segments are at `old` and newer ones at `new`.
#[derive(Clone, Copy)]
struct Position {
    old: Option<DeviceId>,
    new: Option<DeviceId>,
    /// The volume lacks this shard.
    is_gap: bool,
}

impl Position {
    fn either(self, test: impl Fn(&DeviceId) -> bool) -> bool {
        [self.old, self.new].iter().any(|place| place.as_ref().is_none_or(&test))
    }

    fn may_be_missing(self, devices: &Devices, gaps: &Gaps) -> bool {
        let is_doubtful = |device: &DeviceId| devices.is_unavailable(device) || gaps.possible.contains(device);
        self.is_gap || gaps.is_unchecked || self.either(is_doubtful)
    }
}

/// Where the older and where the newer segments are.
const PLACES: [fn(&Position) -> Option<DeviceId>; 2] = [|position| position.old, |position| position.new];

/// Every placement group, once with each combination of gaps.
fn cases<'a>(pool: &'a Pool, gaps: &'a Gaps) -> impl Iterator<Item = Vec<Position>> + 'a {
    let combinations = gaps.certain.iter().map(Some).chain([None]);
    combinations.flat_map(move |lacking| {
        pool.table.positions.iter().zip(&pool.places().positions).map(move |(old, new)| {
            let is_gap = |old: Option<DeviceId>| lacking.zip(old).is_some_and(|(lacking, old)| lacking.contains(&old));
            old.iter().zip(new).map(|(&old, &new)| Position { old, new, is_gap: is_gap(old) }).collect()
        })
    })
}

/// The unavailable shards of a segment.
#[derive(Default)]
struct Missing {
    /// On devices that may return.
    offline: BTreeSet<DeviceId>,
    /// On destroyed devices, or without a device.
    destroyed: usize,
    /// Never written.
    gaps: usize,
}

impl Missing {
    fn of(group: &[Position], place: fn(&Position) -> Option<DeviceId>, devices: &Devices) -> Self {
        let mut missing = Self::default();
        for position in group {
            match place(position).filter(|device| !devices.destroyed.contains(device)) {
                None => missing.destroyed += 1,
                // A device that does not answer is reported as lacking its shards, so this outranks a gap.
                Some(device) if devices.offline.contains(&device) => drop(missing.offline.insert(device)),
                Some(_) => missing.gaps += usize::from(position.is_gap),
            }
        }
        missing
    }

    fn count(&self) -> usize {
        self.offline.len() + self.destroyed + self.gaps
    }
}

/// How many failure domains a group can lose if only the shards on `intact` count. Two of them may share a domain.
fn spare(pool: &Pool, domains: &BTreeMap<DeviceId, String>, intact: impl Iterator<Item = DeviceId>) -> usize {
    let mut by_domain: BTreeMap<Option<&String>, usize> = BTreeMap::new();
    intact.for_each(|device| *by_domain.entry(domains.get(&device)).or_default() += 1);
    let mut shards: Vec<usize> = by_domain.into_values().collect();
    shards.sort_unstable();
    // The domains with the fewest shards are the last to fail.
    let mut kept = 0;
    let needed = shards.iter().position(|count| {
        kept += count;
        kept >= pool.scheme.k()
    });
    needed.map_or(0, |last| shards.len() - last - 1)
}

/// The verdict on data with these gaps in a pool. `domains` names the failure domain of every device.
pub(super) fn judge(pool: &Pool, domains: &BTreeMap<DeviceId, String>, devices: &Devices, gaps: &Gaps) -> Verdict {
    let by_positions = judge_positions(pool, domains, devices, gaps);
    // A stand-in can be on any device, also on one that has no position in the pool.
    let domains_of = |test: &dyn Fn(&DeviceId) -> bool| {
        domains.iter().filter(|(device, _)| test(device)).map(|(_, domain)| domain).collect::<BTreeSet<_>>().len()
    };
    let Some(covered) = gaps.covered.filter(|most| domains_of(&|device| devices.is_unavailable(device)) <= *most)
    else {
        return by_positions;
    };
    let verdict = judge_positions(pool, domains, devices, &Gaps { certain: BTreeSet::new(), ..gaps.clone() });
    let left = covered.saturating_sub(domains_of(&|it| devices.is_unavailable(it) || devices.unreliable.contains(it)));
    let spare = verdict.spare.zip(by_positions.spare).map(|(most, least)| most.min(left).max(least));
    Verdict { spare, ..verdict }
}

/// The same without stand-ins.
fn judge_positions(pool: &Pool, domains: &BTreeMap<DeviceId, String>, devices: &Devices, gaps: &Gaps) -> Verdict {
    let tolerates = pool.scheme.tolerates();
    let mut verdict = Verdict::default();
    let (mut spare_most, mut spare_least) = (tolerates, tolerates);
    let is_unreliable = |device: &DeviceId| devices.unreliable.contains(device);
    for group in cases(pool, gaps) {
        for place in PLACES {
            let missing = Missing::of(&group, place, devices);
            verdict.missing = verdict.missing.max(missing.count());
            if missing.destroyed > 0 && missing.destroyed + missing.gaps > tolerates {
                verdict.fate = Fate::Lost;
            } else if missing.count() > tolerates && !missing.offline.is_empty() {
                verdict.fate = verdict.fate.max(Fate::Waits);
                verdict.needed_back = verdict.needed_back.max(missing.offline.len().min(missing.count() - tolerates));
                verdict.waits_for.extend(missing.offline);
            }
            let intact = group.iter().filter(|position| !position.is_gap).filter_map(place);
            let intact = intact.filter(|device| !devices.is_unavailable(device) && !is_unreliable(device));
            spare_most = spare_most.min(spare(pool, domains, intact));
            let proven = group.iter().filter(|it| !it.may_be_missing(devices, gaps) && !it.either(is_unreliable));
            spare_least = spare_least.min(spare(pool, domains, proven.filter_map(place)));
        }
        if group.iter().filter(|position| position.may_be_missing(devices, gaps)).count() > tolerates {
            verdict.fate = verdict.fate.max(Fate::Unknown);
            let places = group.iter().flat_map(|position| [position.old, position.new]).flatten();
            verdict.relies_on.extend(places.filter(|device| devices.is_unavailable(device)));
        }
    }
    verdict.spare = (spare_most == spare_least).then_some(spare_least);
    let online: BTreeSet<&String> =
        domains.iter().filter(|(device, _)| !devices.is_unavailable(device)).map(|(_, domain)| domain).collect();
    let left: BTreeSet<&String> = domains
        .iter()
        .filter(|(device, _)| !devices.destroyed.contains(device) && !devices.leaving.contains(device))
        .map(|(_, domain)| domain)
        .collect();
    if tolerates > 0 && online.len() < JOURNAL_DOMAINS_MIN.min(left.len()) {
        let offline = &devices.offline - &devices.destroyed;
        verdict.fate = verdict.fate.max(Fate::Waits);
        verdict.needed_back = verdict.needed_back.max(offline.len().min(1));
        verdict.waits_for.extend(offline);
        verdict.lacks_domains = true;
    }
    verdict
}
