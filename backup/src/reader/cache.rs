//! A cache with a bound in bytes. Concurrent misses of one key share a fetch, and a failure is not kept.

use quick_cache::sync::DefaultLifecycle;
use quick_cache::{OptionsBuilder, Weighter};
use std::hash::{BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

/// The bookkeeping of an entry.
const ENTRY_BYTES: usize = 256;

/// The hasher has no random state, so that a simulation repeats.
pub type Cache<K, V> = quick_cache::sync::Cache<K, Arc<V>, Size<V>, BuildHasherDefault<DefaultHasher>>;

/// Gives the bytes of a value.
pub struct Size<V>(fn(&V) -> usize);

impl<V> Clone for Size<V> {
    fn clone(&self) -> Self {
        Self(self.0)
    }
}

impl<K, V> Weighter<K, Arc<V>> for Size<V> {
    fn weight(&self, _: &K, value: &Arc<V>) -> u64 {
        (self.0(value) + ENTRY_BYTES) as u64
    }
}

/// A cache of `mebibytes`, for about `items` values.
pub fn new<K: Eq + Hash, V>(mebibytes: u64, items: usize, size: fn(&V) -> usize) -> Cache<K, V> {
    let mut options = OptionsBuilder::new();
    // By default, new entries get 3 % of the space, and a scan would evict a piece before it reaches its next block.
    options.shards(1).hot_allocation(0.5).weight_capacity(mebibytes << 20).estimated_items_capacity(items);
    let options = options.build().expect("both capacities are given");
    Cache::with_options(options, Size(size), BuildHasherDefault::default(), DefaultLifecycle::default())
}
