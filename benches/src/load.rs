//! Which block is written or read next.

use xsan_types::Random;

/// How requests are spread over a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Every block alike.
    Uniform,
    /// The n-th most popular block gets a share of n^-0.99.
    Zipf,
}

impl Load {
    /// For tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Zipf => "zipf 0.99",
        }
    }
}

const EXPONENT: f64 = 0.99;

/// An endless row of blocks, the same one each time.
pub struct Blocks {
    load: Load,
    blocks: u64,
    random: Random,
}

impl Blocks {
    /// Of a volume of so many blocks.
    #[must_use]
    pub fn new(load: Load, blocks: u64) -> Self {
        Self { load, blocks, random: Random::new(1) }
    }

    /// A number from 0 to 1.
    fn uniform(&mut self) -> f64 {
        (self.random.word() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// By rejection-inversion (Hörmann and Derflinger, 1996).
    fn rank(&mut self) -> u64 {
        let integral = |x: f64| (x.powf(1.0 - EXPONENT) - 1.0) / (1.0 - EXPONENT);
        let inverse = |x: f64| (1.0 + x * (1.0 - EXPONENT)).powf(1.0 / (1.0 - EXPONENT));
        let (first, last) = (integral(1.5) - 1.0, integral(self.blocks as f64 + 0.5));
        loop {
            let drawn = last + self.uniform() * (first - last);
            let rank = (inverse(drawn) + 0.5).floor().clamp(1.0, self.blocks as f64);
            if drawn >= integral(rank + 0.5) - rank.powf(-EXPONENT) {
                return rank as u64 - 1;
            }
        }
    }
}

impl Iterator for Blocks {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        Some(match self.load {
            Load::Uniform => (self.uniform() * self.blocks as f64) as u64,
            // Popular blocks lie anywhere: a prime step spreads them.
            Load::Zipf => self.rank() * 2_654_435_761 % self.blocks,
        })
    }
}
