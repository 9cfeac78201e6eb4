//! Random numbers from a seed: the same seed, the same numbers.

/// xorshift64*. Not the shared generator: the corpus depends on these numbers.
#[derive(Clone, Debug)]
pub struct Dice(u64);

impl Dice {
    /// The sequence of `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        // Neighbouring seeds begin far apart, and none begins at 0, where the sequence would stay.
        Self((seed ^ 0x5851_f42d_4c95_7f2d).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// 64 random bits.
    pub fn word(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// A number below `sides`; 0 if there is none.
    pub fn roll(&mut self, sides: usize) -> usize {
        // The upper half of a word is the better one, and no list here is longer than 2^32.
        ((self.word() >> 32) % sides.max(1) as u64) as usize
    }

    /// One of `choices`, which are not empty.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.roll(choices.len())]
    }

    /// A number of the kind that breaks arithmetic: bounds of integers, small ones, powers of two and their neighbours.
    pub fn number(&mut self) -> u64 {
        match self.roll(4) {
            0 => self.pick(&[0, 1, u64::MAX, i64::MAX as u64, 1 << 63, u32::MAX.into(), i32::MAX as u64, 1 << 31]),
            1 => self.roll(300) as u64,
            2 => (1u64 << self.roll(64)).wrapping_add(self.roll(3) as u64).wrapping_sub(1),
            _ => self.word(),
        }
    }
}
