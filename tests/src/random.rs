//! Random numbers from a seed that a failing test prints.

use std::time::{SystemTime, UNIX_EPOCH};
pub use xsan_types::random::mix;

/// The shared generator, seeded for a test.
#[derive(Clone, Debug)]
pub struct Random(xsan_types::Random);

impl Random {
    /// From this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(xsan_types::Random::new(seed))
    }

    /// From `XSAN_TEST_SEED`, or from the clock; prints the seed.
    #[must_use]
    pub fn of_test() -> Self {
        let given = std::env::var("XSAN_TEST_SEED").ok().and_then(|text| text.parse().ok());
        let clock = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_nanos() as u64);
        let seed = given.unwrap_or_else(clock);
        println!("seed: XSAN_TEST_SEED={seed}");
        Self::new(seed)
    }

    /// Any number.
    #[allow(clippy::should_implement_trait, reason = "not a sequence that ends")]
    pub fn next(&mut self) -> u64 {
        self.0.word()
    }

    /// A number below `bound`, which is not 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// A number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.between(low, high)
    }

    /// True in `percent` of 100 cases.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// `count` bytes that cannot be compressed.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        self.0.bytes(count)
    }

    /// Another generator, independent of what follows here.
    pub fn fork(&mut self) -> Self {
        Self::new(self.next())
    }
}
