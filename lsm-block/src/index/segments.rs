//! The live list: every sealed segment that the index may refer to, and when one may go.
//!
//! `live` counts entries of the trees of the last checkpoint, so newer changes never let a segment go that a restart would
//! still need.
//!
//! A data segment is stored under its own name, or is a member of a pack (RFC 0046). Entries refer to members, and devices hold packs.

use super::entry::{SegmentKind, SegmentRecord};
use super::format::{IndexSegment, LiveRow, Root};
use super::missing::{Missing, holes_of, mask_of};
use super::origins::Origins;
use super::packs::{Forward, MapRef, SegmentLocation};
use super::pins::Pins;
use super::plain::Plain;
use super::unwanted::Elsewhere;
use crate::segment::tags::Protection;
use std::collections::{BTreeMap, BTreeSet};
use xsan_types::{BLOCK_BYTES, Crc32c, Generation, PgId, PoolId, SealedSegment, SegmentName, ShardIndex};

/// In the columns of ages: nothing is known.
const UNKNOWN: u64 = u64::MAX;
/// In the column that tells it.
const COLD: u64 = 1;

/// A data segment of the live list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// The installed root holds this very line.
    pub stored: bool,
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

    fn forward(&mut self, to: &Forward) {
        (self.pack, self.map_position, self.footer_crc) = (to.pack, to.map.position, to.map.crc);
        self.bytes = u64::from(to.blocks) * BLOCK_BYTES;
        (self.touched, self.is_cold, self.needs_shards, self.stored) = (0, false, false, false);
    }
}

/// Gives each pack the live count of its members. Returns the last pin that holds a member, for each pack that has one.
fn sum_members(lines: &mut [Line]) -> BTreeMap<u64, u64> {
    let (mut live, mut held) = (BTreeMap::<u64, u64>::new(), BTreeMap::<u64, u64>::new());
    // A pack is newer than its members.
    for line in lines {
        if line.is_member() {
            let (sum, last) = (live.entry(line.pack).or_default(), held.entry(line.pack).or_default());
            (*sum, *last) = (sum.saturating_add(line.live), line.held.max(*last));
        } else if line.is_pack() {
            let sum = live.remove(&line.number).unwrap_or(0);
            line.stored &= line.live == sum;
            line.live = sum;
        }
    }
    held
}

/// What compression saves of so many plain bytes.
#[derive(Clone, Copy, Default)]
struct Saved {
    bytes: u64,
    of_bytes: u64,
}

impl Saved {
    /// All blocks of a segment count.
    fn add(&mut self, line: &Line) {
        self.bytes = self.bytes.saturating_add(line.footer_offset.saturating_sub(line.bytes));
        self.of_bytes = self.of_bytes.saturating_add(line.footer_offset);
    }
}

/// Sums over all listed segments, which may be a million.
#[derive(Clone, Copy, Default)]
struct Sums {
    /// Lines that are members of packs.
    members: usize,
    /// Entries of the installed trees that are not known to be hidden.
    live: u64,
    /// Bytes of the volume's own segments.
    bytes: u64,
    /// Live blocks in the volume's own segments.
    own_live: u64,
    /// Of them those that are cold…
    cold_live: u64,
    /// …and the bytes of their segments, which are no part of `bytes`.
    cold_bytes: u64,
    /// What compression saves of the live blocks in `bytes`.
    saved_bytes: u64,
    /// The same of segments whose live blocks no checkpoint has counted.
    fresh: Saved,
    elsewhere: Elsewhere,
    plain: Plain,
}

/// Every listed segment.
pub(super) struct Segments {
    origins: Origins,
    /// The pool of new segments; `None`: nobody has said.
    home: Option<PoolId>,
    index_pool: Option<PoolId>,
    /// Data segments by number.
    lines: Vec<Line>,
    /// Members of packs that no installed checkpoint forwards to yet, by number.
    leaving: BTreeMap<u64, Forward>,
    pub index: BTreeMap<u64, IndexSegment>,
    /// See [`Root::is_encrypted`].
    pub is_encrypted: bool,
    /// That of the installed root.
    pub clean_from: u64,
    sums: Sums,
    missing: Missing,
}

/// The live list as a checkpoint will write it.
pub(super) struct NextList {
    pub lines: Vec<Line>,
    /// Rows as written, beside `lines`.
    pub rows: Vec<LiveRow>,
    /// Numbers of the lines that it leaves out.
    removed: BTreeSet<u64>,
    /// Names that are no longer stored.
    pub dropped: Vec<SegmentName>,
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
    pub fn new(origins: Origins) -> Self {
        let (sums, missing, leaving) = Default::default();
        Self {
            origins,
            home: None,
            index_pool: None,
            lines: Vec::new(),
            leaving,
            index: BTreeMap::new(),
            is_encrypted: false,
            clean_from: 0,
            sums,
            missing,
        }
    }

    /// From the pages of a root, whose rows are in order and checked. The first release wrote other things where pins and
    /// ages stand now: `root` says what counts.
    pub fn load(origins: Origins, root: &Root, rows: &[LiveRow]) -> Self {
        let mut segments = Self { is_encrypted: root.is_encrypted, clean_from: root.clean_from, ..Self::new(origins) };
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
                surveyed: 0,
                visible: u32::MAX,
                live,
                held: if root.holds { held } else { 0 },
                touched: if is_aged { touched } else { 0 },
                is_read: false,
                is_cold,
                needs_shards: !is_cold,
                stored: false,
                fresh: false,
            };
            line.stored = segments.row(&line) == *row;
            segments.lines.push(line);
        }
        root.segments.iter().for_each(|one| segments.note_missing(one.name.number, one.name.pg, one.holes));
        segments.index = root.segments.iter().map(|one| (one.name.number, *one)).collect();
        segments.add_up();
        segments
    }

    /// What other volumes' segments miss is theirs to fill.
    fn note_missing(&mut self, number: u64, pg: PgId, holes: u64) {
        self.missing.set(number, pg, if self.origins.is_own(number) { holes } else { 0 });
    }

    /// Takes over the counts of a scan; `None` for a segment that it has not covered.
    pub fn set_visible(&mut self, count: impl Fn(u64) -> Option<u32>) {
        self.lines.iter_mut().for_each(|line| line.visible = count(line.number).unwrap_or(u32::MAX));
        self.add_up();
    }

    fn add_up(&mut self) {
        let mut packs = BTreeMap::<u64, u64>::new();
        for line in &mut self.lines {
            if line.is_member() {
                let sum = packs.entry(line.pack).or_default();
                *sum = sum.saturating_add(line.referenced());
            } else if line.is_pack() {
                line.visible = packs.remove(&line.number).unwrap_or(0).try_into().unwrap_or(u32::MAX);
            }
        }

        // A damaged list may say anything.
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        let mut sums = Sums { members: self.lines.len() - self.lines().count(), ..Sums::default() };
        let index = self.index.values().map(|one| (one.name.number, one.bytes, 0, false));
        let data = self.lines().map(|line| (line.number, line.bytes, line.referenced(), line.is_cold));
        for (number, bytes, live, is_cold) in index.chain(data) {
            add(&mut sums.live, live);
            if !self.origins.is_own(number) {
                continue;
            }
            add(&mut sums.own_live, live);
            if is_cold {
                add(&mut sums.cold_live, live);
                add(&mut sums.cold_bytes, bytes);
            } else {
                add(&mut sums.bytes, bytes);
            }
        }
        for line in self.lines().filter(|line| !line.is_cold && self.origins.is_own(line.number)) {
            add(&mut sums.saved_bytes, line.referenced().saturating_mul(BLOCK_BYTES) - line.live_share(line.bytes));
            if line.fresh {
                sums.fresh.add(line);
            }
        }
        (sums.elsewhere, sums.plain) = (self.count_elsewhere(), self.count_plain());
        self.sums = sums;
    }

    pub fn plain(&self) -> Plain {
        self.sums.plain
    }

    /// Returns whether that is new.
    pub fn set_encrypted(&mut self) -> bool {
        let is_new = !std::mem::replace(&mut self.is_encrypted, true);
        if is_new {
            self.sums.plain = self.count_plain();
        }
        is_new
    }

    pub fn set_protection(&mut self, number: u64, protection: Protection) {
        if protection != Protection::Plain
            && let Some(line) = self.line_mut(number)
        {
            (line.protection, line.stored) = (protection, false);
            self.set_encrypted();
        }
    }

    fn count_elsewhere(&self) -> Elsewhere {
        let index = self.index.values().map(|one| (one.name.number, one.name.pg, one.live, one.live));
        let data = self.lines().map(|line| (line.number, line.pg, line.live.saturating_mul(BLOCK_BYTES), 0));
        let elsewhere = index.chain(data).filter(|(number, pg, ..)| self.is_elsewhere(*number, *pg));
        elsewhere.fold(Elsewhere::default(), |sum, (_, _, live, pages)| Elsewhere {
            segments: sum.segments + 1,
            live_bytes: sum.live_bytes.saturating_add(live),
            page_bytes: sum.page_bytes.saturating_add(pages),
        })
    }

    pub fn set_home(&mut self, home: PoolId, index_pool: Option<PoolId>) {
        (self.home, self.index_pool) = (Some(home), index_pool);
        self.sums.elsewhere = self.count_elsewhere();
    }

    pub fn elsewhere(&self) -> Elsewhere {
        self.sums.elsewhere
    }

    /// Whether it is the volume's own, and not at home.
    fn is_elsewhere(&self, number: u64, pg: PgId) -> bool {
        self.home.is_some_and(|home| pg.pool != home && Some(pg.pool) != self.index_pool) && self.origins.is_own(number)
    }

    /// Whether the volume may move the blocks of a segment to a pack. Pinned data stays in a former pool (RFC 0020), and
    /// pinned plaintext is not spread further.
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
        self.sums.live
    }

    /// Bytes of the volume's own segments on devices, before redundancy.
    pub fn stored_bytes(&self) -> u64 {
        self.sums.bytes
    }

    /// Bytes that the volume itself does not need, if so many blocks are alive that the last checkpoint has not counted.
    pub fn dead_bytes(&self, newer_blocks: u64) -> u64 {
        let Sums { bytes, own_live, cold_live, .. } = self.sums;
        let live = own_live.saturating_sub(cold_live).saturating_add(newer_blocks).saturating_mul(BLOCK_BYTES);
        bytes.saturating_add(self.saved_bytes(newer_blocks)).saturating_sub(live)
    }

    /// By so much live data takes less of [`Segments::stored_bytes`], because it is compressed.
    /// `newer_blocks` count as those of fresh segments do on average.
    pub fn saved_bytes(&self, newer_blocks: u64) -> u64 {
        let Saved { bytes, of_bytes } = self.sums.fresh;
        let newer = newer_blocks.saturating_mul(BLOCK_BYTES).min(of_bytes);
        self.sums
            .saved_bytes
            .saturating_add((u128::from(newer) * u128::from(bytes) / u128::from(of_bytes.max(1))) as u64)
    }

    /// Bytes of the volume's own segments in the pool's bucket, and of the live data in them.
    pub fn cold_bytes(&self) -> (u64, u64) {
        (self.sums.cold_bytes, self.sums.cold_live.saturating_mul(BLOCK_BYTES))
    }

    /// Bytes of live data in segments of other volumes, and of the index's live pages there.
    pub fn borrowed_bytes(&self) -> (u64, u64) {
        let pages = self.index.values().filter(|one| !self.origins.is_own(one.name.number));
        ((self.sums.live - self.sums.own_live).saturating_mul(BLOCK_BYTES), pages.map(|one| one.live).sum())
    }

    /// Whether the trees have entries in segments of other volumes, even hidden ones.
    pub fn has_borrowed_entries(&self) -> bool {
        self.lines.iter().take_while(|line| !self.is_own(line.number)).any(|line| line.live > 0)
    }

    /// Without what a clone does not need of its parent.
    pub fn drop_dead(&mut self) {
        self.lines.retain(|line| line.live > 0);
        self.index.retain(|_, one| one.live > 0);
        self.add_up();
    }

    fn row(&self, line: &Line) -> LiveRow {
        let holes = if line.is_cold { 0 } else { self.missing.get(line.number) };
        let holes = if line.is_member() { line.map_position.into() } else { holes };
        [
            line.number,
            line.generation.0,
            line.pg.pool.0.into(),
            line.pg.index.into(),
            line.bytes,
            line.footer_offset,
            (line.protection as u64) << 32 | u64::from(line.footer_crc.0),
            line.live,
            holes,
            if line.touched > 0 { line.touched } else { UNKNOWN },
            if line.is_cold { COLD } else { UNKNOWN },
            line.held,
            line.pack,
        ]
    }

    fn name(&self, line: &Line) -> SegmentName {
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

    pub fn members_of(&self, pack: u64) -> impl Iterator<Item = &Line> {
        self.lines.iter().take_while(move |line| line.number < pack).filter(move |line| line.pack == pack)
    }

    /// The volume's own stored data segments, to note what becomes of them.
    pub fn own_lines_mut(&mut self) -> impl Iterator<Item = &mut Line> {
        let origins = &self.origins;
        self.lines.iter_mut().filter(|line| origins.is_own(line.number) && !line.is_member())
    }

    pub fn line(&self, number: u64) -> Option<&Line> {
        Some(&self.lines[self.position(number).ok()?])
    }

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
        if let Some(line) = self.line_mut(number).filter(|line| !line.is_member()) {
            (line.is_cold, line.is_read, line.stored) = (true, false, false);
            self.add_up();
        }
    }

    pub fn len(&self) -> usize {
        self.lines.len() - self.sums.members + self.index.len()
    }

    pub fn memory(&self) -> usize {
        self.lines.capacity() * size_of::<Line>() + self.index.len() * 96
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
            pack: 0,
            map_position: 0,
            surveyed: 0,
            visible: u32::MAX,
            live: 0,
            held: 0,
            touched: 0,
            is_read: false,
            is_cold: false,
            needs_shards: true,
            stored: false,
            fresh: true,
        };
        self.lines.insert(at, line);
        self.sums.bytes = self.sums.bytes.saturating_add(line.bytes);
        self.sums.fresh.add(&line);
        self.sums.elsewhere.segments += u64::from(self.is_elsewhere(name.number, name.pg));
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
        if let Some(line) = self.line_mut(sealed.name.number) {
            line.pack = line.number;
        }
        self.leaving.extend(members.iter().map(|member| (member.number, *member)));
    }

    /// A freeze: what is listed now is known to the checkpoint that follows.
    pub fn freeze(&mut self) {
        self.lines.iter_mut().for_each(|line| line.fresh = false);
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
            self.lines[at].stored = false;
            self.lines[at].pg
        } else {
            return;
        };
        self.note_missing(number, pg, mask);
    }

    /// A segment that is stored under its name.
    pub fn get(&self, number: u64) -> Option<SegmentRecord> {
        let missing = self.missing.get(number);
        let holes = holes_of(missing);
        if let Some(one) = self.index.get(&number) {
            let sealed = SealedSegment {
                name: one.name,
                bytes: one.bytes,
                footer_offset: one.bytes,
                footer_crc: Crc32c(0),
                holes: missing,
            };
            return Some(SegmentRecord {
                sealed,
                live: one.live,
                holes,
                kind: SegmentKind::Index,
                is_cold: false,
                needs_shards: true,
            });
        }
        let line = self.line(number).filter(|line| !line.is_member())?;
        let sealed = self.sealed_of(line);
        let Line { live, is_cold, needs_shards, .. } = *line;
        Some(SegmentRecord { sealed, live, holes, kind: SegmentKind::Data, is_cold, needs_shards })
    }

    pub(super) fn missing(&self) -> &Missing {
        &self.missing
    }

    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        self.lines.iter().map(|line| line.number).chain(self.index.keys().copied())
    }

    /// Replaces all counts.
    pub fn set_live(&mut self, counts: &BTreeMap<u64, i64>) {
        for line in &mut self.lines {
            let live = counts.get(&line.number).map_or(0, |&count| count.unsigned_abs());
            line.stored &= line.live == live;
            line.live = live;
        }
        sum_members(&mut self.lines);
        self.add_up();
    }

    /// The list under changed counts. `Err`: a counted segment that is not listed.
    pub fn next(&self, border: u64, counts: &BTreeMap<u64, i64>, pins: &Pins) -> Result<NextList, u64> {
        let mut lines = self.lines.clone();
        for (&number, &change) in counts {
            let at = self.position(number).map_err(|_| number)?;
            let line = Some(&mut lines[at]).filter(|line| !line.is_pack()).ok_or(number)?;
            line.live = line.live.checked_add_signed(change).ok_or(number)?;
            line.stored &= change == 0;
        }
        let mut dropped = Vec::new();
        for member in self.leaving.values() {
            if let Ok(at) = self.position(member.number) {
                dropped.extend((!lines[at].is_member()).then(|| self.name(&lines[at])));
                lines[at].forward(member);
            }
        }
        // What is undecided, or unknown to the checkpoint, stays whatever the trees say.
        let is_needed = |line: &Line| line.live > 0 || line.fresh || line.number >= border;
        let hold = |line: &mut Line, held: u64| {
            let held = if is_needed(line) { 0 } else { held };
            line.stored &= line.held == held;
            line.held = held;
        };
        for line in lines.iter_mut().filter(|line| !line.is_pack()) {
            hold(line, pins.last_that_needs(line.number, line.held));
        }
        let is_kept = |line: &Line| is_needed(line) || line.held > 0;
        let (mut lines, mut gone): (Vec<_>, Vec<_>) =
            lines.into_iter().partition(|line| line.is_pack() || is_kept(line));
        let packs = sum_members(&mut lines);
        for pack in lines.iter_mut().filter(|line| line.is_pack()) {
            hold(pack, packs.get(&pack.number).copied().unwrap_or(0));
        }
        gone.extend(lines.extract_if(.., |line| !is_kept(line) && !packs.contains_key(&line.number)));
        let rows = lines.iter().map(|line| self.row(line)).collect();
        dropped.extend(gone.iter().filter(|line| !line.is_member()).map(|line| self.name(line)));
        Ok(NextList { lines, rows, removed: gone.iter().map(|line| line.number).collect(), dropped })
    }

    /// The checkpoint with this list counts now.
    pub fn install(&mut self, next: &NextList, index: BTreeMap<u64, IndexSegment>) {
        for name in &next.dropped {
            self.missing.remove(name.number);
        }
        self.lines.retain(|line| !next.removed.contains(&line.number));
        let mut built = next.lines.iter().zip(&next.rows).peekable();
        for at in 0..self.lines.len() {
            let number = self.lines[at].number;
            while built.next_if(|(line, _)| line.number < number).is_some() {}
            if let Some((line, row)) = built.next_if(|(line, _)| line.number == number) {
                (self.lines[at].live, self.lines[at].held) = (line.live, line.held);
                if let Some(member) = self.leaving.get(&number).filter(|member| member.pack == line.pack) {
                    self.lines[at].forward(member);
                }
                if line.is_cold {
                    self.lines[at].needs_shards = false;
                    self.missing.remove(number);
                }
                // Holes may have changed while the checkpoint was built.
                self.lines[at].stored = self.row(&self.lines[at]) == *row;
            }
        }
        let mut leaving = std::mem::take(&mut self.leaving);
        leaving.retain(|number, member| self.line(*number).is_some_and(|line| line.pack != member.pack));
        self.leaving = leaving;
        let before = std::mem::replace(&mut self.index, index);
        for (number, segment) in &mut self.index {
            // The present holes, not those at the time of the build.
            if let Some(known) = before.get(number) {
                segment.holes = known.holes;
            }
            let holes = if self.origins.is_own(*number) { segment.holes } else { 0 };
            self.missing.set(*number, segment.name.pg, holes);
        }
        for number in before.keys().filter(|number| !self.index.contains_key(number)) {
            self.missing.remove(*number);
        }
        self.add_up();
    }
}
