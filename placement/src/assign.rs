//! Fills the table: keep what may stay, fill what is empty, then let joined devices take their share from the
//! overloaded. Those that return take their former positions first.

use crate::error::PlacementError;
use crate::hash::{self, combine, exponential};
use crate::table::{FormerPositions, PG_COUNT_MAX, PgTable, Position, Shape, WIDTH_MAX};
use crate::targets::{Layout, Slot};
use crate::topology::Topology;
use xsan_types::PgId;

/// A position that no device holds.
const HOLE: u32 = u32::MAX;

/// With a previous table, a device takes positions from others only if it lacks more than this part of its fair share:
/// data is not moved to even out what hashing left.
const LACK_TOLERATED: f64 = 0.05;

/// Positions a device may lack once it has taken its share: it cannot hold half of one.
const LACK_IGNORED: f64 = 0.5;

/// The lowest number of groups that [`suggested_pg_count`] returns.
pub const SUGGESTED_MIN: u32 = 32;

/// A number of groups that spreads well: about 100 positions per device, a power of two, 32..=65536.
pub fn suggested_pg_count(device_count: usize, width: usize) -> u32 {
    let wanted = device_count.saturating_mul(100) / width.max(1);
    u32::try_from(wanted.clamp(SUGGESTED_MIN as usize, 1 << 16)).unwrap_or(1 << 16).next_power_of_two()
}

/// The table of `shape` for `topology`.
///
/// Without `previous`, a fresh one. With it, positions stay where they are; only these change: positions whose device
/// is gone, out or no longer in a domain of its own; and positions that a device which lacks its share takes from
/// devices that hold more than theirs. `previous` may have fewer groups (the pool grows) and another failure domain.
///
/// Deterministic, and independent of the order in which the devices were listed. Time: about
/// `pg_count * domains` hashes when fresh.
///
/// # Errors
/// `TooFewDomains` if fewer than `width` failure domains take data; `Width`, `PgCount`; `PreviousShape`.
pub fn assign(topology: &Topology, shape: Shape, previous: Option<&PgTable>) -> Result<PgTable, PlacementError> {
    assign_with_holes(topology, shape, shape.width, previous)
}

/// As [`assign`], but only `least` failure domains are needed: with fewer domains than positions, some stay holes. For
/// a cluster that lost nodes for good and has no spare ones; `least` is the scheme's k.
///
/// # Errors
/// As [`assign`].
pub fn assign_with_holes(
    topology: &Topology,
    shape: Shape,
    least: usize,
    previous: Option<&PgTable>,
) -> Result<PgTable, PlacementError> {
    assign_with_returns(topology, shape, least, previous, &FormerPositions::new())
}

/// As [`assign_with_holes`], and devices that take data again get their `former` positions back: they still have the shards.
/// Fair shares and failure domains come first.
///
/// # Errors
/// As [`assign`].
pub fn assign_with_returns(
    topology: &Topology,
    shape: Shape,
    least: usize,
    previous: Option<&PgTable>,
    former: &FormerPositions,
) -> Result<PgTable, PlacementError> {
    if !topology.zones().is_empty() {
        return crate::zones::assign(topology, shape, least, previous, former);
    }
    let mut plan = start(topology, shape, least, previous)?;
    let (joined, vacated) = (plan.joined(former), plan.cells.contains(&HOLE));
    plan.balance(&joined, vacated, former);
    Ok(plan.into_table())
}

/// As [`assign_with_returns`], for a table that had `first_groups` groups before it was split. Older groups hold more data, so every
/// device gets its share of the first groups, then of twice as many, and so on. Each step changes only the groups that it adds.
pub(crate) fn assign_by_age(
    topology: &Topology,
    previous: &PgTable,
    first_groups: u32,
    former: &FormerPositions,
) -> Result<PgTable, PlacementError> {
    let shape = previous.shape();
    let whole = start(topology, shape, shape.width, Some(previous))?;
    let (joined, vacated) = (whole.joined(former), whole.cells.contains(&HOLE));
    let (mut table, mut settled) = (PgTable { positions: Vec::new(), ..*previous }, 0);
    while settled < shape.pg_count {
        let pg_count = (2 * settled).max(first_groups).clamp(1, shape.pg_count);
        table.positions.extend_from_slice(&previous.positions[settled as usize..pg_count as usize]);
        let plan = start(topology, Shape { pg_count, ..shape }, shape.width, Some(&table))?;
        let mut plan = Plan { settled, is_partial: pg_count < shape.pg_count, ..plan };
        plan.balance(&joined, vacated, former);
        if first_groups < shape.pg_count && joined.contains(&true) {
            // Many devices that join at once also take from each other, which leaves the old ones overloaded.
            plan.give_excess(Donors::All, |at, slot| joined[at] && slot.is_below_share());
        }
        (table, settled) = (plan.into_table(), pg_count);
    }
    Ok(table)
}

/// Checks the shape, and keeps the positions of `previous` that may stay.
fn start(topology: &Topology, shape: Shape, least: usize, previous: Option<&PgTable>) -> Result<Plan, PlacementError> {
    if shape.width == 0 || shape.width > WIDTH_MAX {
        return Err(PlacementError::Width { width: shape.width });
    }
    if shape.pg_count == 0 || shape.pg_count > PG_COUNT_MAX {
        return Err(PlacementError::PgCount { count: shape.pg_count });
    }
    if let Some(table) = previous {
        let before = table.shape();
        if (before.pool, before.width) != (shape.pool, shape.width) || before.pg_count > shape.pg_count {
            return Err(PlacementError::PreviousShape);
        }
    }
    let layout = Layout::new(topology, shape);
    if layout.domains.len() < least {
        let (found, domain) = (layout.domains.len(), shape.failure_domain);
        return Err(PlacementError::TooFewDomains { domain, found, needed: least });
    }
    let mut plan = Plan::new(layout, shape);
    if let Some(table) = previous {
        plan.keep(table);
    }
    Ok(plan)
}

/// Whether a device lacks at least a position and more than the part `tolerated` of its fair share.
fn lacks(slot: &Slot, tolerated: f64) -> bool {
    -slot.excess() > 1.0_f64.max(tolerated * slot.target)
}

/// From where an underloaded device may take positions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Donors {
    /// Only what was filled just now: no data lies there yet.
    Filled,
    /// Any position: this moves data.
    All,
}

/// The table while it is made: slot numbers, `width` per group.
struct Plan {
    layout: Layout,
    shape: Shape,
    cells: Vec<u32>,
    /// Per cell whether it was taken over from the previous table.
    kept: Vec<bool>,
    pg_hashes: Vec<u64>,
    /// Per domain the last group (plus one) that was seen to use it: a set that is emptied by counting on.
    used_by: Vec<u32>,
    /// The groups below this one were balanced by an earlier step, and do not change.
    settled: u32,
    /// Whether these are only the older groups of a table. A device's share of them may be less than one position.
    is_partial: bool,
}

impl Plan {
    fn new(layout: Layout, shape: Shape) -> Self {
        let pg_hashes = (0..shape.pg_count).map(|index| hash::of_pg(PgId { pool: shape.pool, index })).collect();
        let cells = vec![HOLE; shape.pg_count as usize * shape.width];
        let kept = vec![false; cells.len()];
        let used_by = vec![0; layout.domains.len()];
        Self { layout, shape, cells, kept, pg_hashes, used_by, settled: 0, is_partial: false }
    }

    /// For each slot, whether its device is new or has returned.
    fn joined(&self, former: &FormerPositions) -> Vec<bool> {
        self.layout.slots.iter().map(|slot| slot.load == 0 || former.contains_key(&slot.id)).collect()
    }

    fn balance(&mut self, joined: &[bool], vacated: bool, former: &FormerPositions) {
        self.fill();
        self.even_out(Donors::Filled, |_, slot| slot.excess() < -LACK_IGNORED);
        self.give_excess(Donors::Filled, |_, _| true);
        // One kind of movement at a time, so that each is minimal: a loss moves only what was lost, a join only what the
        // joined devices take. Without either, what lacks for another reason (a weight grew) is evened out.
        if joined.contains(&true) {
            self.give_back(former);
            let is_partial = self.is_partial;
            let wants = |slot: &Slot| lacks(slot, LACK_TOLERATED) || (is_partial && slot.load == 0);
            self.even_out(Donors::All, |at, slot| joined[at] && wants(slot));
        } else if !vacated {
            self.even_out(Donors::All, |_, slot| lacks(slot, LACK_TOLERATED));
        }
    }

    fn group(&self, pg: u32) -> &[u32] {
        &self.cells[pg as usize * self.shape.width..][..self.shape.width]
    }

    fn kept_of(&self, pg: u32) -> &[bool] {
        &self.kept[pg as usize * self.shape.width..][..self.shape.width]
    }

    fn set(&mut self, pg: u32, position: usize, slot: u32) {
        let cell = &mut self.cells[pg as usize * self.shape.width + position];
        if *cell != HOLE {
            self.layout.unload(*cell);
        }
        *cell = slot;
        self.layout.load(slot);
    }

    /// Marks the domains that a group uses.
    fn mark(&mut self, pg: u32) {
        for position in 0..self.shape.width {
            let slot = self.group(pg)[position];
            if slot != HOLE {
                self.used_by[self.layout.slots[slot as usize].domain as usize] = pg + 1;
            }
        }
    }

    /// Takes over every position whose device takes data and is alone in its failure domain.
    fn keep(&mut self, previous: &PgTable) {
        for (pg, devices) in (0..).zip(&previous.positions) {
            for (position, device) in devices.iter().enumerate().take(self.shape.width) {
                let Some(slot) = device.and_then(|id| self.layout.find(id)) else { continue };
                let used = &mut self.used_by[self.layout.slots[slot as usize].domain as usize];
                if *used != pg + 1 {
                    *used = pg + 1;
                    self.kept[pg as usize * self.shape.width + position] = true;
                    self.set(pg, position, slot);
                }
            }
        }
        self.used_by.fill(0);
    }

    /// Fills holes, group by group.
    fn fill(&mut self) {
        let mut picked = Vec::with_capacity(self.shape.width);
        for pg in 0..self.shape.pg_count {
            let holes = self.group(pg).iter().filter(|slot| **slot == HOLE).count();
            if holes == 0 {
                continue;
            }
            self.mark(pg);
            self.pick_domains(pg, holes, &mut picked);
            let hash = self.pg_hashes[pg as usize];
            let mut slots: Vec<u32> = picked.iter().map(|(_, domain)| self.pick_slot(hash, *domain)).collect();
            // Highest score first would put heavy devices on the low positions, and those serve all reads.
            slots.sort_by_key(|slot| combine(!hash, self.layout.slots[*slot as usize].hash));
            let mut slots = slots.into_iter();
            for position in 0..self.shape.width {
                if self.group(pg)[position] == HOLE
                    && let Some(slot) = slots.next()
                {
                    self.set(pg, position, slot);
                }
            }
        }
    }

    /// The `count` best domains that the group does not use: those with space by weighted score; when they do not
    /// suffice, those that are least beyond their share. Fewer only if there are no more.
    fn pick_domains(&self, pg: u32, count: usize, picked: &mut Vec<(f64, u32)>) {
        picked.clear();
        let hash = self.pg_hashes[pg as usize];
        let mut offer = |score: f64, domain: u32, count: usize| {
            if picked.len() == count && picked.last().is_some_and(|(worst, _)| *worst <= score) {
                return;
            }
            let at = picked.partition_point(|(other, _)| *other <= score);
            picked.insert(at, (score, domain));
            picked.truncate(count);
        };
        let free = || (0u32..).zip(&self.layout.domains).filter(|(at, _)| self.used_by[*at as usize] != pg + 1);
        for (at, domain) in free().filter(|(_, domain)| domain.is_below_share()) {
            offer(exponential(combine(hash, domain.hash)) / domain.weight, at, count);
        }
        if picked.len() == count {
            return;
        }
        // Near the end of a fresh table few domains have space: go on with those that are nearest to their share.
        let mut rest: Vec<(f64, u32)> = free()
            .filter(|(_, domain)| !domain.is_below_share())
            .map(|(at, domain)| (f64::from(domain.load) - domain.target, at))
            .collect();
        rest.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let missing = count - picked.len();
        picked.extend(rest.into_iter().take(missing));
    }

    /// The device of a domain for a group: by weighted score among those with space, else the one least beyond its
    /// share.
    fn pick_slot(&self, hash: u64, domain: u32) -> u32 {
        let score = |slot: &Slot| match slot.is_below_share() {
            true => (0, exponential(combine(hash, slot.hash)) / slot.weight),
            false => (1, slot.excess()),
        };
        self.layout
            .slots_of(domain)
            .map(|(at, slot)| (score(slot), at))
            .min_by(|(a, x), (b, y)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)).then(x.cmp(y)))
            .map(|(_, at)| at)
            .expect("a domain has at least one device")
    }

    /// Gives devices their former positions, until they have their share.
    fn give_back(&mut self, former: &FormerPositions) {
        for (device, positions) in former {
            let Some(receiver) = self.layout.find(*device) else { continue };
            for position in positions {
                if self.may_take_back(receiver, *position) {
                    self.set(position.group, position.index.into(), receiver);
                }
            }
        }
    }

    /// Whether the receiver has space, the holder has its share at least, and no two positions would be in one domain.
    fn may_take_back(&self, receiver: u32, Position { group, index }: Position) -> bool {
        if !(self.settled..self.shape.pg_count).contains(&group) {
            return false;
        }
        let slot = |at: &u32| self.layout.slots.get(*at as usize);
        let (to, group, index) = (&self.layout.slots[receiver as usize], self.group(group), usize::from(index));
        let mut others = group.iter().enumerate().filter(|(other, _)| *other != index).filter_map(|(_, at)| slot(at));
        to.is_below_share()
            && group.get(index).and_then(slot).is_some_and(|from| from.excess() >= 0.0)
            && others.all(|other| other.domain != to.domain)
    }

    /// Lets the chosen devices take positions from devices that hold more than their share; the one that lacks the
    /// largest part goes first.
    fn even_out(&mut self, donors: Donors, chosen: impl Fn(usize, &Slot) -> bool) {
        let mut receivers: Vec<u32> = (0u32..)
            .zip(&self.layout.slots)
            .filter(|(at, slot)| chosen(*at as usize, slot))
            .map(|(at, _)| at)
            .collect();
        let part = |at: &u32| {
            let slot = &self.layout.slots[*at as usize];
            slot.excess() / slot.target
        };
        receivers.sort_by(|a, b| part(a).total_cmp(&part(b)).then(a.cmp(b)));
        if receivers.is_empty() {
            return;
        }
        let groups: Vec<u32> = (self.settled..self.shape.pg_count)
            .filter(|pg| donors == Donors::All || self.kept_of(*pg).contains(&false))
            .collect();
        for receiver in receivers {
            self.take_share(receiver, donors, &groups);
        }
    }

    /// Lets one device take positions until it has its share: first in the groups where its score is highest.
    fn take_share(&mut self, receiver: u32, donors: Donors, candidates: &[u32]) {
        let own = self.layout.slots[receiver as usize].hash;
        // Groups in descending order of the score, fetched in portions: sorting all of them is rarely needed.
        let mut above = u64::MAX;
        let mut portion = (-self.layout.slots[receiver as usize].excess() * 4.0).max(64.0) as u64;
        while above > 0 {
            let part = (u128::from(portion) << 64) / candidates.len().max(1) as u128;
            let below = above.saturating_sub(u64::try_from(part).unwrap_or(u64::MAX));
            let mut groups: Vec<(u64, u32)> = candidates
                .iter()
                .map(|pg| (combine(self.pg_hashes[*pg as usize], own), *pg))
                .filter(|(score, _)| (*score < above || above == u64::MAX) && *score >= below)
                .collect();
            groups.sort_unstable_by(|a, b| b.cmp(a));
            for (_, pg) in groups {
                let slot = &self.layout.slots[receiver as usize];
                if slot.excess() >= -LACK_IGNORED && (slot.load > 0 || !self.is_partial) {
                    return;
                }
                if let Some(position) = self.donor(pg, receiver, donors) {
                    self.set(pg, position, receiver);
                }
            }
            above = below;
            portion = portion.saturating_mul(4);
        }
    }

    /// The position of a group that `receiver` may take: held beyond the holder's share, nearer to fairness afterwards,
    /// and no two positions in one domain. The most overloaded holder gives.
    fn donor(&self, pg: u32, receiver: u32, donors: Donors) -> Option<usize> {
        let to = &self.layout.slots[receiver as usize];
        let kept = self.kept_of(pg);
        let holders = || {
            let held = self.group(pg).iter().enumerate().filter(|(_, slot)| **slot != HOLE);
            held.map(|(position, slot)| (position, &self.layout.slots[*slot as usize]))
        };
        let same_domain = holders().find(|(_, slot)| slot.domain == to.domain).map(|(position, _)| position);
        holders()
            .filter(|(position, _)| donors == Donors::All || !kept[*position])
            .filter(|(position, _)| same_domain.is_none_or(|only| only == *position))
            .filter(|(_, from)| from.excess() > 0.0 && from.excess() - to.excess() > 1.0)
            .max_by(|(a, x), (b, y)| x.excess().total_cmp(&y.excess()).then(b.cmp(a)))
            .map(|(position, _)| position)
    }

    /// Lets devices that hold more than a position too many hand positions to the chosen ones that lack most:
    /// many small lacks, none large enough to be seen by [`Plan::even_out`], can add up to one large excess.
    fn give_excess(&mut self, donors: Donors, chosen: impl Fn(usize, &Slot) -> bool) {
        let over = |slot: &Slot| slot.excess() > 1.0;
        let mut givers: Vec<u32> =
            (0u32..).zip(&self.layout.slots).filter(|(_, slot)| over(slot)).map(|(at, _)| at).collect();
        givers.sort_by(|a, b| {
            let excess = |at: &u32| self.layout.slots[*at as usize].excess();
            excess(b).total_cmp(&excess(a)).then(a.cmp(b))
        });
        for giver in givers {
            for pg in self.settled..self.shape.pg_count {
                if !over(&self.layout.slots[giver as usize]) {
                    break;
                }
                let Some(position) = self.group(pg).iter().position(|slot| *slot == giver) else { continue };
                if donors == Donors::Filled && self.kept_of(pg)[position] {
                    continue;
                }
                if let Some(receiver) = self.receiver_for(pg, giver, &chosen) {
                    self.set(pg, position, receiver);
                }
            }
        }
    }

    /// The device that lacks most among those that may take the position of `giver`, if that brings both nearer to
    /// fairness.
    fn receiver_for(&mut self, pg: u32, giver: u32, chosen: impl Fn(usize, &Slot) -> bool) -> Option<u32> {
        self.used_by.fill(0);
        self.mark(pg);
        let from = &self.layout.slots[giver as usize];
        (0u32..)
            .zip(&self.layout.slots)
            .filter(|(at, to)| chosen(*at as usize, to))
            .filter(|(_, to)| to.domain == from.domain || self.used_by[to.domain as usize] != pg + 1)
            .filter(|(_, to)| from.excess() - to.excess() > 1.0)
            .min_by(|(_, a), (_, b)| a.excess().total_cmp(&b.excess()))
            .map(|(at, _)| at)
    }

    fn into_table(self) -> PgTable {
        let device = |slot: &u32| self.layout.slots.get(*slot as usize).map(|slot| slot.id);
        PgTable {
            pool: self.shape.pool,
            width: self.shape.width,
            failure_domain: self.shape.failure_domain,
            positions: self.cells.chunks(self.shape.width).map(|group| group.iter().map(device).collect()).collect(),
        }
    }
}
