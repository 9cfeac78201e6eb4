//! The volumes of the full pool, their steps, and the rules for ENOSPC and the trash.

use super::{HOSTS, NAME};
use crate::guest::Guest;
use crate::world::World;
use std::ops::Range;
use std::time::{Duration, Instant};
use xsan_benches::ballast::{self, BATCH_BLOCKS, COMPRESSED_BLOCK_BYTES, Change, Content, REQUEST_BLOCKS, pieces};
use xsan_benches::cluster::{items, number};
use xsan_benches::process::Result;
use xsan_types::{BLOCK_BYTES, Random};

const REFUSED_FROM_PERCENT: f64 = 90.0;
const PURGED_FROM_PERCENT: f64 = 80.0;
/// A purge may rest on a count of this age.
const COUNT_AGE_MAX: Duration = Duration::from_secs(30);

/// The index of the volume that grows and shrinks to set the fill level. Those of the others follow.
const FILLER: usize = 0;
const RESERVED: usize = 1;
const PLAIN: usize = 2;
const COMPRESSED: usize = 3;
const FIRST_SMALL: usize = 4;
const SMALL_VOLUMES: usize = 40;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    /// It has no guest, so a restart of its host closes it.
    Stopped,
    /// With the time at which it was last known to exist.
    Trashed(Instant),
    Absent,
}

struct Volume<'a> {
    name: String,
    guest: Guest<'a>,
    content: Content,
    /// With the name of its export.
    snapshot: Option<(String, Content)>,
    state: State,
}

pub struct Pool<'a> {
    world: &'a World,
    random: Random,
    usable_bytes: f64,
    volumes: Vec<Volume<'a>>,
    /// The filler has no data from this block on.
    filler_end: u64,
    /// When the needed data last justified a purge.
    last_high: Option<Instant>,
}

impl<'a> Pool<'a> {
    pub fn create(world: &'a World, random: Random) -> Result<Self> {
        let usable_bytes = number(&world.ask("status")?["pools"][0], "usable_bytes")?;
        let mut pool = Self { world, random, usable_bytes, volumes: Vec::new(), filler_end: 0, last_high: None };
        for index in 0..FIRST_SMALL + SMALL_VOLUMES {
            let volume = pool.new_volume(index)?;
            let blocks = if index == FILLER { 0 } else { volume.content.blocks };
            pool.volumes.push(volume);
            pool.write(index, 0..blocks)?;
        }
        Ok(pool)
    }

    fn new_volume(&mut self, index: usize) -> Result<Volume<'a>> {
        let (kind, per_mille, flags) = match index {
            FILLER => ("filler", 1000, ""),
            RESERVED => ("reserved", 80, ""),
            PLAIN => ("plain", 350, ""),
            COMPRESSED => ("compressed", 250, "--policy small"),
            _ => ("small", 5, ""),
        };
        let name = format!("{kind}-{:08x}", self.random.word() as u32);
        let blocks = self.usable_bytes as u64 / BLOCK_BYTES * per_mille / 1000;
        self.xsan(format!("volume create {name} --size {} {flags}", blocks * BLOCK_BYTES), "exists")?;
        if index == RESERVED {
            self.world.xsan(NAME, 0, format!("option set volume {name} space-reservation=100")).run()?;
        }
        let guest = Guest::new(self.world, NAME, self.random.index(HOSTS), &name)?;
        let content = Content::new(blocks, index == COMPRESSED, &mut self.random);
        Ok(Volume { name, guest, content, snapshot: None, state: State::Running })
    }

    fn xsan(&self, words: String, done_if: &'static str) -> Result<()> {
        self.world.xsan(NAME, 0, words).done_if(done_if).run().map(drop)
    }

    /// The needed data as a share of the usable space. Only the compressed volume is estimated, and it needs at most about 1 %.
    fn percent(&self) -> f64 {
        let existing = self.volumes.iter().enumerate().filter(|(_, volume)| volume.state != State::Absent);
        let bytes = existing.map(|(index, volume)| match index {
            RESERVED => volume.content.blocks * BLOCK_BYTES,
            COMPRESSED => volume.content.needed_blocks() * COMPRESSED_BLOCK_BYTES,
            _ => volume.content.needed_blocks() * BLOCK_BYTES,
        });
        100.0 * bytes.sum::<u64>() as f64 / self.usable_bytes
    }

    fn note_level(&mut self) {
        if self.percent() >= PURGED_FROM_PERCENT {
            self.last_high = Some(Instant::now());
        }
    }

    /// Returns whether all changes were accepted. Fails on a refusal that the needed data does not justify.
    fn change(&mut self, index: usize, changes: &[Change]) -> Result<bool> {
        let refused = self.volumes[index].guest.call(async |connection| ballast::send(connection, changes).await)?;
        self.note_level();
        for (_, change) in changes.iter().enumerate().filter(|(at, _)| !refused.contains_key(at)) {
            self.volumes[index].content.apply(change);
        }
        if refused.is_empty() {
            return Ok(true);
        }
        self.check_trash()?;
        let (percent, mut trims) = (self.percent(), Vec::new());
        for (at, message) in refused {
            let (volume, change) = (&self.volumes[index], &changes[at]);
            let text = format!("ENOSPC at {percent:.1} % for blocks {:?} of {}: {message}", change.blocks, volume.name);
            let rules = [
                (change.is_trim(), "a trim"),
                (index == RESERVED, "a write within a reservation"),
                // An overwrite of compressed blocks may need more space.
                (index != COMPRESSED && volume.content.is_unshared(&change.blocks), "an unshared overwrite"),
                (percent < REFUSED_FROM_PERCENT, "a write that fits"),
            ];
            if let Some((_, what)) = rules.into_iter().find(|(is_broken, _)| *is_broken) {
                return Err(format!("{what} got {text}").into());
            }
            self.world.note(NAME, text);
            // A refused write may have been applied in part.
            trims.push(Change::trim(change.blocks.clone()));
        }
        self.change(index, &trims)?;
        Ok(false)
    }

    /// Returns whether all blocks were accepted.
    fn write(&mut self, index: usize, blocks: Range<u64>) -> Result<bool> {
        for batch in pieces(blocks, BATCH_BLOCKS) {
            let content = &mut self.volumes[index].content;
            let changes: Vec<_> = pieces(batch, REQUEST_BLOCKS).map(|piece| content.write(piece)).collect();
            if !self.change(index, &changes)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn change_at_random(&mut self, index: usize) -> Result<()> {
        let count = self.random.pick(&[1, 8, 32]);
        let changes = self.volumes[index].content.random_changes(&mut self.random, count);
        self.change(index, &changes).map(drop)
    }

    /// Returns whether the new data was accepted.
    fn grow(&mut self) -> Result<bool> {
        let start = self.filler_end;
        self.filler_end += BATCH_BLOCKS / 2;
        if self.filler_end > self.volumes[FILLER].content.blocks {
            return Err(format!("the pool still accepts new data at {:.1} %", self.percent()).into());
        }
        self.write(FILLER, start..self.filler_end)
    }

    /// Brings the needed data to within one point of `percent`.
    pub fn level(&mut self, percent: f64) -> Result<()> {
        while self.percent() > percent + 1.0 && self.filler_end > 0 {
            let end = self.filler_end;
            self.filler_end = end.saturating_sub(REQUEST_BLOCKS);
            self.change(FILLER, &[Change::trim(self.filler_end..end)])?;
        }
        for index in PLAIN..self.volumes.len() {
            if self.percent() > percent + 1.0 {
                self.delete_snapshot(index)?;
            }
        }
        while self.percent() < percent - 1.0 {
            self.grow()?;
        }
        Ok(())
    }

    /// Writes new data until it is refused, and then everything that a full pool must accept.
    pub fn overfill(&mut self) -> Result<()> {
        self.world.note(NAME, "step overfill");
        let reserved = 0..self.volumes[RESERVED].content.blocks;
        self.change(RESERVED, &[Change::trim(reserved.clone())])?;
        while self.grow()? {}
        self.write(RESERVED, reserved)?;
        self.write(FILLER, 0..self.filler_end.min(8 * BATCH_BLOCKS))?;
        for index in RESERVED..self.volumes.len() {
            if self.volumes[index].state == State::Running {
                self.change_at_random(index)?;
            }
        }
        self.world.count("overfill");
        self.check_trash()
    }

    /// One random step on a random volume.
    pub fn step(&mut self) -> Result<()> {
        let small = FIRST_SMALL + self.random.index(SMALL_VOLUMES);
        let index = self.random.pick(&[RESERVED, PLAIN, PLAIN, COMPRESSED, small, small, small, small]);
        self.world.note(NAME, format_args!("step on {} at {:.1} %", self.volumes[index].name, self.percent()));
        let (name, result) = match (self.volumes[index].state, self.random.index(24)) {
            (State::Running, 0) if index != RESERVED => ("snapshot", self.toggle_snapshot(index)),
            (State::Running, 1..=3) => ("stop", self.stop(index)),
            (State::Running, 4) if index == small => ("delete", self.delete(index)),
            (State::Running, 5) => ("read", self.read(index)),
            (State::Running, _) => ("write", self.change_at_random(index)),
            (_, 0..=2) => ("resume", self.resume(index)),
            (State::Trashed(_), _) => ("check-trash", self.check_trash()),
            _ => return Ok(()),
        };
        self.world.count(name);
        result
    }

    fn read(&mut self, index: usize) -> Result<()> {
        let Volume { guest, content, .. } = &mut self.volumes[index];
        let start = self.random.below(content.blocks);
        verify(guest, content, start..content.blocks.min(start + BATCH_BLOCKS))
    }

    fn toggle_snapshot(&mut self, index: usize) -> Result<()> {
        if self.volumes[index].snapshot.is_some() {
            return self.delete_snapshot(index);
        }
        let name = format!("s{:08x}", self.random.word() as u32);
        self.xsan(format!("snapshot create {} --name {name}", self.volumes[index].name), "exists")?;
        let volume = &mut self.volumes[index];
        volume.snapshot = Some((format!("{}@{name}", volume.name), volume.content.clone()));
        volume.content.set_snapshot(true);
        Ok(())
    }

    /// Verifies and deletes the volume's snapshot, if it has one.
    fn delete_snapshot(&mut self, index: usize) -> Result<()> {
        let Some((export, content)) = self.volumes[index].snapshot.take() else { return Ok(()) };
        let mut reader = Guest::new(self.world, NAME, self.random.index(HOSTS), &export)?;
        verify(&mut reader, &content, 0..content.blocks)?;
        reader.close()?;
        self.xsan(format!("snapshot delete {export} --yes"), "not_found")?;
        self.note_level();
        self.volumes[index].content.set_snapshot(false);
        Ok(())
    }

    /// The guest's next start is at a random host. Only small volumes stay stopped.
    fn stop(&mut self, index: usize) -> Result<()> {
        let volume = &mut self.volumes[index];
        volume.guest.close()?;
        volume.guest.follow(self.random.index(HOSTS));
        if index >= FIRST_SMALL {
            volume.state = State::Stopped;
        }
        Ok(())
    }

    fn delete(&mut self, index: usize) -> Result<()> {
        self.delete_snapshot(index)?;
        self.stop(index)?;
        self.volumes[index].state = State::Trashed(Instant::now());
        self.xsan(format!("volume delete {} --yes", self.volumes[index].name), "not_found")
    }

    /// Starts a volume's guest, and verifies all data. It first restores a deleted volume, or replaces a purged one.
    fn resume(&mut self, index: usize) -> Result<()> {
        if matches!(self.volumes[index].state, State::Trashed(_)) {
            let restored = self.xsan(format!("volume restore {}", self.volumes[index].name), "not_found");
            // The command's result alone does not tell a repetition from a purge.
            if !self.lists("volume list")?.contains(&self.volumes[index].name) {
                self.check_trash()?;
                if self.volumes[index].state != State::Absent {
                    restored?;
                }
            }
        }
        if self.volumes[index].state == State::Absent {
            self.volumes[index] = self.new_volume(index)?;
            self.write(index, 0..self.volumes[index].content.blocks)?;
        }
        let Volume { guest, content, state, .. } = &mut self.volumes[index];
        *state = State::Running;
        verify(guest, content, 0..content.blocks)
    }

    /// The names that a command lists.
    fn lists(&self, words: &str) -> Result<Vec<String>> {
        let list = self.world.ask(words)?;
        Ok(items(&list).iter().filter_map(|item| item["name"].as_str()).map(str::to_owned).collect())
    }

    /// Removes purged volumes from the model. Fails if the needed data does not justify their purge.
    fn check_trash(&mut self) -> Result<()> {
        let (asked, percent) = (Instant::now(), self.percent());
        let trash = self.lists("volume trash")?;
        self.note_level();
        for volume in &mut self.volumes {
            let State::Trashed(seen) = volume.state else { continue };
            if trash.contains(&volume.name) {
                volume.state = State::Trashed(asked);
            } else if self.last_high.is_some_and(|high| high + COUNT_AGE_MAX > seen) {
                volume.state = State::Absent;
                self.world.count("purged");
            } else {
                return Err(format!("{} was purged from the trash at {percent:.1} %", volume.name).into());
            }
        }
        Ok(())
    }

    pub fn verify_everything(&mut self) -> Result<()> {
        self.world.note(NAME, "final verification");
        self.check_trash()?;
        for index in 0..self.volumes.len() {
            self.delete_snapshot(index)?;
            if self.volumes[index].state != State::Absent {
                self.resume(index)?;
            }
        }
        Ok(())
    }
}

fn verify(guest: &mut Guest<'_>, content: &Content, blocks: Range<u64>) -> Result<()> {
    for batch in pieces(blocks, BATCH_BLOCKS) {
        if let Some(wrong) = guest.call(async |connection| content.compare(connection, batch.clone()).await)? {
            return Err(format!("{} at n{}: {wrong}", guest.how.export, guest.host).into());
        }
    }
    Ok(())
}
