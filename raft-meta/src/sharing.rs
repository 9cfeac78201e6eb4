//! Containers that versions of the metadata share, so that a change copies only what it touches (docs/design/metadata.md#large-clusters).
//!
//! Both are encoded exactly like the standard containers that they replace.

use rpds::{ListSync, RedBlackTreeMapSync};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::{fmt, mem, ptr};

/// A map remembers the keys of at least this many changes, and at most twice as many.
const REMEMBERED: usize = 512;

/// A value that is copied at its first change. For what is small or rarely changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Shared<T: Eq>(Arc<T>);

impl<T: Eq> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Eq + Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<'a, T: Eq> IntoIterator for &'a Shared<T>
where
    &'a T: IntoIterator,
{
    type Item = <&'a T as IntoIterator>::Item;
    type IntoIter = <&'a T as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.0.as_ref().into_iter()
    }
}

impl<K: Ord + Clone> Shared<BTreeSet<K>> {
    /// Adds or removes a key. The set is not copied unless that changes it.
    pub(crate) fn put(&mut self, key: K, is_member: bool) {
        match (self.contains(&key), is_member) {
            (false, true) => self.insert(key),
            (true, false) => self.remove(&key),
            _ => false,
        };
    }

    /// The keys that only one of the two sets has.
    pub(crate) fn changed_keys<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = &'a K> {
        (self != before).then(|| self.symmetric_difference(before)).into_iter().flatten()
    }
}

/// An ordered map that remembers which keys have changed. A clone takes constant time, and a change logarithmic time.
#[derive(Clone)]
pub struct SharedMap<K: Ord, V> {
    entries: RedBlackTreeMapSync<K, V>,
    /// The keys of the latest changes, newest first. The address of the first one identifies this version of the map.
    recent: ListSync<K>,
    /// The changes before those.
    older: ListSync<K>,
}

impl<K: Ord, V> SharedMap<K, V> {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries.size()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    fn note(&mut self, key: K) {
        if self.recent.len() >= REMEMBERED {
            self.older = mem::replace(&mut self.recent, ListSync::new_sync());
        }
        self.recent.push_front_mut(key);
    }

    /// Sets the value of a key, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let old = self.get(&key).cloned();
        self.note(key.clone());
        self.entries.insert_mut(key, value);
        old
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let old = self.get(key)?.clone();
        self.note(key.clone());
        self.entries.remove_mut(key);
        Some(old)
    }

    /// Sets the value of a key, or removes the key if there is none.
    pub(crate) fn put(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        };
    }

    /// The value of a key, to change it.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.get(key)?;
        self.note(key.clone());
        self.entries.get_mut(key)
    }

    /// The value of a key, which gets `default` if it has none.
    pub(crate) fn get_or_insert(&mut self, key: K, default: V) -> &mut V {
        if !self.contains_key(&key) {
            self.entries.insert_mut(key.clone(), default);
        }
        self.get_mut(&key).expect("the key is present")
    }

    /// Removes the entries for which `keep` is false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        for (key, value) in &self.clone() {
            if !keep(key, value) {
                self.remove(key);
            }
        }
    }
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// The keys whose values differ from those in `before`. If this map is a recent descendant of `before`, only the keys that
    /// were changed are visited; otherwise all are.
    pub fn changed_keys<'a>(&'a self, before: &'a Self) -> BTreeSet<&'a K> {
        if self.entries.ptr_eq(&before.entries) {
            return BTreeSet::new();
        }
        let changes = || self.recent.iter().chain(&self.older);
        let differs = |key: &&K| self.get(*key) != before.get(*key);
        match before.recent.first().and_then(|newest| changes().position(|key| ptr::eq(key, newest))) {
            Some(count) => changes().take(count).filter(differs).collect(),
            None => self.keys().chain(before.keys().filter(|key| !self.contains_key(*key))).filter(differs).collect(),
        }
    }
}

/// For reading. Changes must pass through the methods above, which note their keys.
impl<K: Ord, V> Deref for SharedMap<K, V> {
    type Target = RedBlackTreeMapSync<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::from_iter([])
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self { entries: entries.into_iter().collect(), recent: ListSync::new_sync(), older: ListSync::new_sync() }
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = <&'a RedBlackTreeMapSync<K, V> as IntoIterator>::IntoIter;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.entries.ptr_eq(&other.entries) || (self.len() == other.len() && self.iter().eq(other))
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de, K: Ord + Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for SharedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(BTreeMap::deserialize(deserializer)?.into_iter().collect())
    }
}
