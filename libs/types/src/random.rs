//! Pseudo-random numbers that follow from a seed (SplitMix64), for simulations, tests and hashes. Not for secrets.
//!
//! Placement and recorded simulator seeds depend on these exact numbers.

/// The increment of the generator's state.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Spreads the bits of `value`: the finalizer of SplitMix64. It maps 0 to 0.
#[inline]
pub fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// The first number of `Random::new(seed)`. Unlike [`mix`], it can be iterated from 0.
#[inline]
pub fn first_word(seed: u64) -> u64 {
    mix(seed.wrapping_add(GAMMA))
}

/// A generator. The same seed gives the same numbers on every machine.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// The standard SplitMix64 sequence of `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A sequence that starts at a hash of `seed`, and so is unrelated to other uses of that seed.
    pub fn hashed(seed: u64) -> Self {
        Self(first_word(seed).wrapping_add(GAMMA))
    }

    /// An independent generator, for example for another thread.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::hashed(self.word())
    }

    /// 64 random bits.
    pub fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GAMMA);
        mix(self.0)
    }

    /// A number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.word() % limit.max(1)
    }

    /// [`Random::below`] for lengths.
    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// A number from `least` to `most`.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most.saturating_sub(least) + 1)
    }

    /// True once in `count` times.
    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// True `times` in a thousand.
    pub fn per_mille(&mut self, times: u64) -> bool {
        self.below(1000) < times
    }

    /// One of `items`.
    ///
    /// # Panics
    /// `items` is empty.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())]
    }

    /// `count` different numbers below `limit`, or all of them if there are fewer.
    pub fn choose(&mut self, count: usize, limit: usize) -> Vec<usize> {
        let mut all: Vec<usize> = (0..limit).collect();
        for at in 0..count.min(limit) {
            all.swap(at, at + self.index(limit - at));
        }
        all.truncate(count);
        all
    }

    /// `count` incompressible bytes. This advances the sequence by one number, so later numbers do not depend on `count`.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut source = Self::new(self.word());
        let mut bytes = vec![0; count.next_multiple_of(8)];
        for word in bytes.as_chunks_mut().0 {
            *word = source.word().to_le_bytes();
        }
        bytes.truncate(count);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::{Random, first_word};

    #[test]
    fn the_numbers_of_a_seed_never_change() {
        let three = |mut random: Random| [random.word(), random.word(), random.word()];
        assert_eq!(three(Random::new(0)), [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]);
        assert_eq!(first_word(0), 0xe220_a839_7b1d_cdaf);
        assert_eq!(three(Random::hashed(7)), [0xa653_05fd_338e_c8fe, 0x8ca3_cbb6_ca63_129b, 0x9aaf_21d8_296e_1e3d]);
    }
}
