//! A cleaner that knows when each block is written next: what dies together stands together. No real one does better.

use xsan_benches::load::{Blocks, Load};

const NEVER: u32 = u32::MAX;
/// Open segments, by how long a block has to live: each for twice as long as the one before.
const CLASSES: usize = 16;
/// Segments that are kept free.
const FREE: usize = CLASSES + 4;

struct Room {
    segment_blocks: usize,
    /// Block and time of its death of every place.
    places: Vec<(u32, u32)>,
    filled: Vec<usize>,
    alive: Vec<usize>,
    /// Where each block is.
    at: Vec<u32>,
    free: Vec<usize>,
    open: [Option<usize>; CLASSES],
}

impl Room {
    fn put(&mut self, block: u32, now: u32, dies: u32) {
        let left = dies.saturating_sub(now) as usize / self.segment_blocks;
        let class = (usize::BITS - left.leading_zeros()) as usize;
        let open = &mut self.open[class.min(CLASSES - 1)];
        let segment = match open.filter(|&segment| self.filled[segment] < self.segment_blocks) {
            Some(segment) => segment,
            None => *open.insert(self.free.pop().expect("a free segment")),
        };
        let place = segment * self.segment_blocks + self.filled[segment];
        self.filled[segment] += 1;
        self.alive[segment] += 1;
        self.places[place] = (block, dies);
        self.at[block as usize] = place as u32;
    }

    fn forget(&mut self, block: u32) {
        let place = std::mem::replace(&mut self.at[block as usize], NEVER);
        if place != NEVER {
            self.alive[place as usize / self.segment_blocks] -= 1;
        }
    }

    /// Empties the full segment with the fewest live blocks; answers how many it copied.
    fn clean(&mut self, now: u32) -> usize {
        let is_full = |segment: &usize| self.filled[*segment] == self.segment_blocks;
        let victim = (0..self.filled.len()).filter(is_full).min_by_key(|&segment| self.alive[segment]);
        let victim = victim.expect("a full segment");
        let first = victim * self.segment_blocks;
        let survivors: Vec<_> = (first..first + self.segment_blocks)
            .filter(|&place| self.at[self.places[place].0 as usize] == place as u32)
            .map(|place| self.places[place])
            .collect();
        (self.filled[victim], self.alive[victim]) = (0, 0);
        self.open.iter_mut().for_each(|open| *open = open.filter(|&segment| segment != victim));
        survivors.iter().for_each(|&(block, dies)| self.put(block, now, dies));
        self.free.push(victim);
        survivors.len()
    }
}

/// Blocks written and copied for a written one.
pub fn amplification(load: Load, blocks: u64, segments: u64, segment_blocks: u64) -> f64 {
    let fill = 0..blocks as u32;
    let rounds = (super::WARM + super::MEASURED) * blocks;
    let writes: Vec<u32> =
        fill.chain(Blocks::new(load, blocks).take(rounds as usize).map(|block| block as u32)).collect();
    let mut next = vec![NEVER; writes.len()];
    let mut seen = vec![NEVER; blocks as usize];
    for (now, &block) in writes.iter().enumerate().rev() {
        next[now] = std::mem::replace(&mut seen[block as usize], now as u32);
    }
    let (segments, segment_blocks) = (segments as usize, segment_blocks as usize);
    let mut room = Room {
        segment_blocks,
        places: vec![(0, 0); segments * segment_blocks],
        filled: vec![0; segments],
        alive: vec![0; segments],
        at: vec![NEVER; blocks as usize],
        free: (0..segments).collect(),
        open: [None; CLASSES],
    };
    let measured_from = writes.len() - (super::MEASURED * blocks) as usize;
    let mut copied = 0;
    for (now, &block) in writes.iter().enumerate() {
        while room.free.len() < FREE {
            let count = room.clean(now as u32);
            copied += if now >= measured_from { count } else { 0 };
        }
        room.forget(block);
        room.put(block, now as u32, next[now]);
    }
    1.0 + copied as f64 / (super::MEASURED * blocks) as f64
}
