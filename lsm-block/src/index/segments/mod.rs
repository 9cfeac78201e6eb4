//! The live list: every sealed segment that the index may refer to, and when one may go.
//!
//! `live` counts entries of the trees of the last checkpoint, so newer changes never let a segment go that a restart would
//! still need.
//!
//! A data segment is stored under its own name, or is a member of a pack (docs/design/space.md#packs).
//! Entries refer to members, and devices hold packs.

mod next;
mod sums;

pub(super) use next::{NEW, NextList};

use super::entry::{SegmentKind, SegmentRecord};
use super::format::{IndexSegment, LIVE_HOLES, LIVE_TOUCHED, LiveRow, Root};
use super::hash::{ByNumber, FixedState};
use super::missing::{Missing, holes_of, mask_of};
use super::origins::Origins;
use super::packs::{Forward, MapRef, SegmentLocation};
use super::plain::Plain;
use super::unwanted::Elsewhere;
use crate::segment::tags::Protection;
use next::{Pending, Tally, differences};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use sums::{Sums, Term};
use xsan_types::{BLOCK_BYTES, Crc32c, Generation, PgId, PoolId, SealedSegment, SegmentName, ShardIndex};

/// In the columns of ages: nothing is known.
const UNKNOWN: u64 = u64::MAX;
/// In the column that tells it.
const COLD: u64 = 1;
/// The columns whose changes a checkpoint may postpone.
const MINOR: u16 = 1 << LIVE_HOLES | 1 << LIVE_TOUCHED;

/// A data segment of the live list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    pub number: u64,
    generation: Generation,
    pub pg: PgId,
    /// Of a member: the plain bytes of the blocks that its pack has.
    pub bytes: u64,
    pub footer_offset: u64,
    /// Of a member: the checksum of the page that has its map.
    footer_crc: Crc32c,
    pub protection: Protection,
    /// The number of the pack that it is in, or is; else 0.
    pub pack: u64,
    /// Of a member: the position of that page in the pack.
    map_position: u32,
    /// Needed blocks that the cleaner has found since the last pin was released; else 0.
    pub surveyed: u32,
    /// At most so many of its entries are not hidden by newer ones. A scan lowers it.
    pub visible: u32,
    /// Entries of the installed trees that lie in it, or in its members.
    pub live: u64,
    /// It has none, and is kept for pins up to this one; 0: for none.
    pub held: u64,
    /// When it was sealed or read last, seconds since 1970, about; 0: not known.
    pub touched: u64,
    /// Guests have read from it since that was noted.
    pub is_read: bool,
    /// The pool's bucket has it.
    pub is_cold: bool,
    /// The installed root does not call it cold: the next owner may know nothing of the bucket.
    pub needs_shards: bool,
    /// One bit for each column in which the installed root may have another value.
    pub unsaved: u16,
    /// Entered after the last freeze: the next checkpoint knows nothing about it.
    pub fresh: bool,
}

impl Line {
    /// The share of so many blocks in the space that the segment has `taken`. They never take more than without compression.
    pub fn share(&self, blocks: u64, taken: u64) -> u64 {
        let plain = blocks.saturating_mul(BLOCK_BYTES);
        match self.bytes < self.footer_offset {
            true => plain.min(plain.saturating_mul(taken) / self.footer_offset),
            false => plain,
        }
    }

    /// The same for its live blocks.
    pub fn live_share(&self, taken: u64) -> u64 {
        self.share(self.referenced(), taken)
    }

    /// An upper bound on the blocks that a lookup in the installed trees finds in it, or in its members.
    pub fn referenced(&self) -> u64 {
        let visible = if self.visible == u32::MAX { self.live } else { self.live.min(self.visible.into()) };
        if self.is_member() { visible.min(self.blocks()) } else { visible }
    }

    pub fn is_pack(&self) -> bool {
        self.pack == self.number
    }

    pub fn is_member(&self) -> bool {
        self.pack > self.number
    }

    /// Blocks that are stored of it.
    pub fn blocks(&self) -> u64 {
        (if self.is_member() { self.bytes } else { self.footer_offset }) / BLOCK_BYTES
    }

    pub fn has_plain_blocks(&self) -> bool {
        self.protection != Protection::Encrypted && self.footer_offset > 0
    }

    fn row(&self, holes: u64) -> LiveRow {
        let holes = if self.is_cold { 0 } else { holes };
        let holes = if self.is_member() { self.map_position.into() } else { holes };
        [
            self.number,
            self.generation.0,
            self.pg.pool.0.into(),
            self.pg.index.into(),
            self.bytes,
            self.footer_offset,
            (self.protection as u64) << 32 | u64::from(self.footer_crc.0),
            self.live,
            holes,
            if self.touched > 0 { self.touched } else { UNKNOWN },
            if self.is_cold { COLD } else { UNKNOWN },
            self.held,
            self.pack,
        ]
    }

    fn forward(&mut self, to: &Forward) {
        (self.pack, self.map_position, self.footer_crc) = (to.pack, to.map.position, to.map.crc);
        self.bytes = u64::from(to.blocks) * BLOCK_BYTES;
        (self.touched, self.is_cold, self.needs_shards) = (0, false, false);
    }
}

/// Every listed segment.
#[derive(Default)]
pub(super) struct Segments {
    origins: Origins,
    /// The pool of new segments; `None`: nobody has said.
    target_pool: Option<PoolId>,
    index_pool: Option<PoolId>,
    /// Data segments by number.
    lines: Vec<Line>,
    /// The numbers of each pack and its members.
    members: BTreeSet<(u64, u64)>,
    pending: Pending,
    tally: Tally,
    /// Members of packs that no installed checkpoint forwards to yet, by number.
    leaving: BTreeMap<u64, Forward>,
    pub index: BTreeMap<u64, IndexSegment>,
    /// See [`Root::is_encrypted`].
    pub is_encrypted: bool,
    /// That of the installed root.
    pub clean_from: u64,
    /// Over the data segments, as of now.
    running: Sums,
    /// Those of the last checkpoint, with the index and the segments that were sealed since.
    sums: Sums,
    elsewhere: Elsewhere,
    plain: Plain,
    missing: Missing,
}

/// The first of these that have live data, with about so many bytes of it.
pub(super) fn first_of<'a>(lines: impl Iterator<Item = &'a Line>, bytes_max: u64) -> Vec<u64> {
    let mut bytes = 0;
    let first = lines.filter(|line| line.live > 0).take_while(|line| {
        let is_next = bytes < bytes_max;
        bytes += line.live * BLOCK_BYTES;
        is_next
    });
    first.map(|line| line.number).collect()
}

impl Segments {
    /// From the pages of a root, whose rows are in order and checked. The first release wrote other things where pins and
    /// ages stand now: `root` says what counts.
    pub fn load(origins: Origins, root: &Root, rows: &[LiveRow]) -> Self {
        let mut segments =
            Self { origins, is_encrypted: root.is_encrypted, clean_from: root.clean_from, ..Self::default() };
        segments.lines.reserve_exact(rows.len());
        for row in rows {
            let [number, generation, pool, group, bytes, footer_offset, crc, live, holes, touched, cold, held, pack] =
                *row;
            let is_aged = root.has_ages && touched != UNKNOWN;
            let is_cold = is_aged && cold == COLD;
            let pg = PgId { pool: PoolId(pool as u32), index: group as u32 };
            let pack = if root.has_packs && pack >= number { pack } else { 0 };
            let (holes, map_position) = if pack > number { (0, holes as u32) } else { (holes, 0) };
            segments.note_missing(number, pg, holes);
            let mut line = Line {
                number,
                generation: Generation(generation),
                pg,
                bytes,
                footer_offset,
                footer_crc: Crc32c(crc as u32),
                protection: match crc >> 32 {
                    0 => Protection::Plain,
                    1 => Protection::Encrypted,
                    _ => Protection::Mixed,
                },
                pack,
                map_position,
                visible: u32::MAX,
                live,
                held: if root.holds { held } else { 0 },
                touched: if is_aged { touched } else { 0 },
                is_cold,
                needs_shards: !is_cold,
                ..Line::default()
            };
            line.unsaved = differences(&segments.row(&line), row);
            // What the first release wrote as an age must be gone before a root has ages.
            if line.unsaved & 1 << LIVE_TOUCHED != 0 || line.live > 0 && line.held > 0 {
                segments.pending.due.insert(number);
            }
            segments.tally.add(&line);
            segments.lines.push(line);
            segments.count(segments.lines.len() - 1, 1);
            segments.schedule(segments.lines.len() - 1);
        }
        let members = segments.lines.iter().filter(|line| line.is_member());
        segments.members = members.map(|line| (line.pack, line.number)).collect();
        segments.count_packs();
        root.segments.iter().for_each(|one| segments.note_missing(one.name.number, one.name.pg, one.holes));
        segments.index = root.segments.iter().map(|one| (one.name.number, *one)).collect();
        segments.add_up();
        segments
    }

    /// Changes what pages store of the line at a position.
    fn edit(&mut self, at: usize, change: impl FnOnce(&mut Line)) {
        let old = self.lines[at];
        self.change(at, change);
        let (line, holes) = (&mut self.lines[at], self.missing.get(old.number));
        line.unsaved |= differences(&old.row(holes), &line.row(holes));
        self.tally.remove(&old);
        self.tally.add(line);
        self.schedule(at);
    }

    /// Makes a checkpoint look at the line at a position, if there is a reason.
    fn schedule(&mut self, at: usize) {
        let line = &self.lines[at];
        if line.fresh || line.live == 0 && line.held == 0 || line.unsaved & !MINOR != 0 {
            self.pending.due.insert(line.number);
        } else if line.unsaved != 0 {
            self.pending.minor.insert(line.number);
        }
    }

    /// Gives each pack the live and visible counts of its members.
    fn count_packs(&mut self) {
        let packs = (self.tally.packed as usize).saturating_sub(self.members.len());
        let mut sums = ByNumber::<(u64, u64)>::with_capacity_and_hasher(packs, FixedState);
        // A pack is newer than its members.
        for at in 0..self.lines.len() {
            let line = &self.lines[at];
            if line.is_member() {
                let (live, visible) = sums.entry(line.pack).or_default();
                (*live, *visible) = (live.saturating_add(line.live), visible.saturating_add(line.referenced()));
            } else if line.is_pack() {
                let sums = sums.remove(&line.number);
                self.pending.due.extend(sums.is_none().then_some(line.number));
                let (live, visible) = sums.unwrap_or_default();
                self.change(at, |line| line.visible = visible.try_into().unwrap_or(u32::MAX));
                if self.lines[at].live != live {
                    self.edit(at, |line| line.live = live);
                }
            }
        }
    }

    /// What other volumes' segments miss is theirs to fill.
    fn note_missing(&mut self, number: u64, pg: PgId, holes: u64) {
        self.missing.set(number, pg, if self.origins.is_own(number) { holes } else { 0 });
    }

    /// Takes over the counts of a scan; `None` for a segment that it has not covered.
    pub fn set_visible(&mut self, count: impl Fn(u64) -> Option<u32>) {
        self.lines.iter_mut().for_each(|line| line.visible = count(line.number).unwrap_or(u32::MAX));
        self.running = self.sum_of_all_lines();
        self.count_packs();
        self.add_up();
    }

    pub fn plain(&self) -> Plain {
        self.plain
    }

    /// Returns whether that is new.
    pub fn set_encrypted(&mut self) -> bool {
        let is_new = !std::mem::replace(&mut self.is_encrypted, true);
        if is_new {
            self.plain = self.count_plain();
        }
        is_new
    }

    pub fn set_target_pool(&mut self, target_pool: PoolId, index_pool: Option<PoolId>) {
        (self.target_pool, self.index_pool) = (Some(target_pool), index_pool);
        self.running = self.sum_of_all_lines();
        self.elsewhere = self.count_elsewhere();
    }

    pub fn elsewhere(&self) -> Elsewhere {
        self.elsewhere
    }

    /// Whether it is the volume's own, and not in its target pool.
    fn is_elsewhere(&self, number: u64, pg: PgId) -> bool {
        self.target_pool.is_some_and(|target_pool| pg.pool != target_pool && Some(pg.pool) != self.index_pool)
            && self.origins.is_own(number)
    }

    /// Whether the volume may move the blocks of a segment to a pack. Pinned data stays in a former pool
    /// (docs/design/index.md#changing-pools), and pinned plaintext is not spread further.
    pub fn is_packable(&self, line: &Line) -> bool {
        self.is_own(line.number) && self.stored_line(line).is_some_and(|it| !self.is_unwanted_data(it, false))
    }

    /// See [`super::unwanted`].
    pub fn is_unwanted(&self, number: u64, pg: PgId, flattens: bool) -> bool {
        self.is_elsewhere(number, pg) || (flattens && !self.origins.is_own(number))
    }

    /// The same for a data segment, which is also unwanted if it is the volume's own and must be encrypted.
    pub fn is_unwanted_data(&self, line: &Line, flattens: bool) -> bool {
        self.is_unwanted(line.number, line.pg, flattens) || (self.is_plain(line) && self.is_own(line.number))
    }

    /// Entries of the installed trees.
    pub fn live_blocks(&self) -> u64 {
        self.sums.get(Term::Live)
    }

    /// Bytes of the volume's own segments on devices, before redundancy.
    pub fn stored_bytes(&self) -> u64 {
        self.sums.get(Term::Bytes)
    }

    /// Bytes that the volume itself does not need, if so many blocks are alive that the last checkpoint has not counted.
    pub fn dead_bytes(&self, newer_blocks: u64) -> u64 {
        let [bytes, own_live, cold_live] = [Term::Bytes, Term::OwnLive, Term::ColdLive].map(|term| self.sums.get(term));
        let live = own_live.saturating_sub(cold_live).saturating_add(newer_blocks).saturating_mul(BLOCK_BYTES);
        bytes.saturating_add(self.saved_bytes(newer_blocks)).saturating_sub(live)
    }

    /// By so much live data takes less of [`Segments::stored_bytes`], because it is compressed.
    /// `newer_blocks` count as those of fresh segments do on average.
    pub fn saved_bytes(&self, newer_blocks: u64) -> u64 {
        let [saved, bytes, of_bytes] =
            [Term::SavedBytes, Term::FreshSavedBytes, Term::FreshBytes].map(|term| self.sums.get(term));
        let newer = newer_blocks.saturating_mul(BLOCK_BYTES).min(of_bytes);
        saved.saturating_add((u128::from(newer) * u128::from(bytes) / u128::from(of_bytes.max(1))) as u64)
    }

    /// Bytes of the volume's own segments in the pool's bucket, and of the live data in them.
    pub fn cold_bytes(&self) -> (u64, u64) {
        (self.sums.get(Term::ColdBytes), self.sums.get(Term::ColdLive).saturating_mul(BLOCK_BYTES))
    }

    /// Bytes of live data in segments of other volumes, and of the index's live pages there.
    pub fn borrowed_bytes(&self) -> (u64, u64) {
        let pages = self.index.values().filter(|one| !self.origins.is_own(one.name.number));
        (
            (self.live_blocks() - self.sums.get(Term::OwnLive)).saturating_mul(BLOCK_BYTES),
            pages.map(|one| one.live).sum(),
        )
    }

    /// Whether the trees have entries in segments of other volumes, even hidden ones.
    pub fn has_borrowed_entries(&self) -> bool {
        self.lines.iter().take_while(|line| !self.is_own(line.number)).any(|line| line.live > 0)
    }

    /// Without what a clone does not need of its parent.
    pub fn drop_dead(&mut self) {
        let dead: Vec<u64> = self.lines.iter().filter(|line| line.live == 0).map(|line| line.number).collect();
        self.remove_lines(&dead);
        self.pending.forgotten = dead;
        self.index.retain(|_, one| one.live > 0);
        self.add_up();
    }

    pub fn row(&self, line: &Line) -> LiveRow {
        line.row(self.missing.get(line.number))
    }

    pub fn name(&self, line: &Line) -> SegmentName {
        SegmentName {
            volume: self.origins.owner(line.number),
            generation: line.generation,
            number: line.number,
            pg: line.pg,
        }
    }

    fn position(&self, number: u64) -> Result<usize, usize> {
        // New segments have the largest numbers.
        match self.lines.last() {
            Some(last) if last.number < number => Err(self.lines.len()),
            _ => self.lines.binary_search_by_key(&number, |line| line.number),
        }
    }

    pub fn is_own(&self, number: u64) -> bool {
        self.origins.is_own(number)
    }

    /// The data segments that are stored under their names.
    pub fn lines(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| !line.is_member())
    }

    /// The same, and the members of packs.
    pub fn all_lines(&self) -> &[Line] {
        &self.lines
    }

    pub fn lines_in(&self, numbers: &RangeInclusive<u64>) -> &[Line] {
        let rest = &self.lines[self.lines.partition_point(|line| line.number < *numbers.start())..];
        &rest[..rest.partition_point(|line| line.number <= *numbers.end())]
    }

    /// Entries of the installed trees, including hidden ones.
    pub fn entries(&self) -> u64 {
        self.tally.entries
    }

    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    pub fn members_of(&self, pack: u64) -> impl Iterator<Item = &Line> {
        self.members.range((pack, 0)..(pack, pack)).filter_map(|(_, member)| self.line(*member))
    }

    /// See [`Index::note_touched`](super::Index::note_touched).
    pub fn note_touched(&mut self, now: u64, step: u64) -> bool {
        let mut found = false;
        for at in 0..self.lines.len() {
            let line = &mut self.lines[at];
            if self.origins.is_own(line.number) && !line.is_member() && !line.is_cold {
                let is_read = std::mem::take(&mut line.is_read) && now.abs_diff(line.touched) >= step;
                found |= line.touched == 0;
                if is_read || line.touched == 0 {
                    self.edit(at, |line| line.touched = now);
                }
            }
        }
        found
    }

    pub fn line(&self, number: u64) -> Option<&Line> {
        Some(&self.lines[self.position(number).ok()?])
    }

    /// Only for the fields that neither pages nor sums include.
    pub fn line_mut(&mut self, number: u64) -> Option<&mut Line> {
        let at = self.position(number).ok()?;
        Some(&mut self.lines[at])
    }

    /// The segment that holds the blocks of `line`.
    pub fn stored_line<'a>(&'a self, line: &'a Line) -> Option<&'a Line> {
        if line.is_member() { self.line(line.pack).filter(|pack| pack.is_pack()) } else { Some(line) }
    }

    pub fn locate(&self, number: u64) -> Option<SegmentLocation> {
        let line = self.line(number)?;
        let stored = self.stored_line(line)?;
        let map = line.is_member().then_some(MapRef { position: line.map_position, crc: line.footer_crc });
        Some(SegmentLocation {
            name: self.name(line),
            stored: self.sealed_of(stored),
            is_cold: stored.is_cold,
            map,
            protection: stored.protection,
        })
    }

    fn sealed_of(&self, line: &Line) -> SealedSegment {
        let Line { bytes, footer_offset, footer_crc, .. } = *line;
        SealedSegment { name: self.name(line), bytes, footer_offset, footer_crc, holes: self.missing.get(line.number) }
    }

    /// Whether the next checkpoint forwards the segment to a new pack.
    pub fn is_leaving(&self, number: u64) -> bool {
        self.leaving.contains_key(&number)
    }

    /// A pin was released, so surveys may have counted too much.
    pub fn forget_surveys(&mut self) {
        self.lines.iter_mut().for_each(|line| line.surveyed = 0);
    }

    /// The pool's bucket has a segment. What devices lack of it is missing until a checkpoint says so.
    pub fn note_cold(&mut self, number: u64) {
        if let Ok(at) = self.position(number)
            && !self.lines[at].is_member()
        {
            self.edit(at, |line| (line.is_cold, line.is_read) = (true, false));
        }
    }

    pub fn len(&self) -> usize {
        self.lines.len() - self.members.len() + self.index.len()
    }

    pub fn memory(&self) -> usize {
        let numbers = self.members.len() + self.pending.due.len() + self.pending.minor.len();
        self.lines.capacity() * size_of::<Line>() + numbers * 24 + self.index.len() * 96
    }

    /// A data segment is sealed. What is listed already stays as it is.
    pub fn sealed(&mut self, sealed: &SealedSegment, holes: &[ShardIndex], protection: Protection) {
        let name = sealed.name;
        let Err(at) = self.position(name.number) else { return };
        let line = Line {
            number: name.number,
            generation: name.generation,
            pg: name.pg,
            bytes: sealed.bytes,
            footer_offset: sealed.footer_offset,
            footer_crc: sealed.footer_crc,
            protection,
            visible: u32::MAX,
            needs_shards: true,
            unsaved: NEW,
            fresh: true,
            ..Line::default()
        };
        self.lines.insert(at, line);
        self.tally.add(&line);
        self.count(at, 1);
        self.schedule(at);
        self.sums.add(Term::Bytes, line.bytes);
        self.sums.add(Term::FreshSavedBytes, line.footer_offset.saturating_sub(line.bytes));
        self.sums.add(Term::FreshBytes, line.footer_offset);
        self.elsewhere.segments += u64::from(self.is_elsewhere(name.number, name.pg));
        self.missing.set(name.number, name.pg, mask_of(holes));
        if protection != Protection::Plain {
            self.set_encrypted();
        }
    }

    /// A pack is sealed. The next checkpoint forwards its members to it.
    pub fn pack_sealed(
        &mut self,
        sealed: &SealedSegment,
        holes: &[ShardIndex],
        protection: Protection,
        members: &[Forward],
    ) {
        self.sealed(sealed, holes, protection);
        if let Ok(at) = self.position(sealed.name.number) {
            self.edit(at, |line| (line.pack, line.visible) = (line.number, 0));
        }
        self.leaving.extend(members.iter().map(|member| (member.number, *member)));
    }

    /// A freeze: what is listed now is known to the checkpoint that follows.
    pub fn freeze(&mut self) {
        let due: Vec<usize> = self.pending.due.iter().filter_map(|number| self.position(*number).ok()).collect();
        due.into_iter().for_each(|at| self.change(at, |line| line.fresh = false));
    }

    pub fn set_holes(&mut self, number: u64, holes: &[ShardIndex]) {
        let mask = mask_of(holes);
        let pg = if let Some(segment) = self.index.get_mut(&number) {
            segment.holes = mask;
            segment.name.pg
        } else if let Ok(at) = self.position(number) {
            if !self.lines[at].needs_shards || self.lines[at].is_member() {
                return;
            }
            self.edit(at, |line| line.unsaved |= 1 << LIVE_HOLES);
            self.lines[at].pg
        } else {
            return;
        };
        self.note_missing(number, pg, mask);
    }

    /// A segment that is stored under its name.
    pub fn get(&self, number: u64) -> Option<SegmentRecord> {
        let mask = self.missing.get(number);
        let holes = holes_of(mask);
        if let Some(&IndexSegment { name, bytes, live, .. }) = self.index.get(&number) {
            let sealed = SealedSegment { name, bytes, footer_offset: bytes, footer_crc: Crc32c(0), holes: mask };
            let kind = SegmentKind::Index;
            return Some(SegmentRecord { sealed, live, holes, kind, is_cold: false, needs_shards: true });
        }
        let line @ &Line { live, is_cold, needs_shards, .. } = self.line(number).filter(|line| !line.is_member())?;
        Some(SegmentRecord {
            sealed: self.sealed_of(line),
            live,
            holes,
            kind: SegmentKind::Data,
            is_cold,
            needs_shards,
        })
    }

    pub(super) fn missing(&self) -> &Missing {
        &self.missing
    }

    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.lines.iter().map(|line| line.number).chain(self.index.keys().copied())
    }

    /// Replaces all counts.
    pub fn set_live(&mut self, counts: &BTreeMap<u64, i64>) {
        for at in 0..self.lines.len() {
            if !self.lines[at].is_pack() {
                self.edit(at, |line| line.live = counts.get(&line.number).map_or(0, |count| count.unsigned_abs()));
            }
        }
        self.count_packs();
        self.add_up();
    }
}
