//! Right shards out of damaged ones, when fewer than k are whole and the damage lies in different blocks.
//!
//! The same block of any k shards says what that block of all others is. Where the shards disagree, those that most agree on
//! are believed. If that leaves a choice, every one is tried. A shard is used only if it then has its hash (R6).

use crate::degraded::{SETS_MAX, first_set, next_set};
use crate::read::BLOCK;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use tokio::sync::Semaphore;
use xsan_erasure::Codec;
use xsan_types::ShardIndex;

/// Choices that are tried. Each costs the hash of a shard.
const CHOICES_MAX: usize = 1024;
/// Failures that are remembered. Then all are forgotten.
const FAILURES_MAX: usize = 4096;

/// A shard as its device has it.
pub(crate) struct Found {
    pub(crate) index: usize,
    /// As it was noted when the shard was stored.
    pub(crate) hash: [u8; 32],
    /// All shards have as many, in whole blocks.
    pub(crate) bytes: Vec<u8>,
    /// Bytes that the device could not read.
    pub(crate) unreadable: Vec<Range<usize>>,
}

impl Found {
    fn has_its_hash(&self, bytes: &[u8]) -> bool {
        blake3::hash(bytes) == self.hash
    }
}

/// Blocks next to each other in which the same shards disagree.
struct Dispute {
    range: Range<usize>,
    /// Largest sets of shards that agree, as bits over the shards. Each is tried.
    sides: Vec<u64>,
}

struct Salvage<'a> {
    codec: &'a Codec,
    k: usize,
    shards: &'a [Found],
    /// Bits of those that have their hash.
    whole: u64,
}

/// The salvages of one pool.
pub(crate) struct Salvages {
    /// One at a time: each holds all shards of a segment.
    pub(crate) turn: Semaphore,
    /// Hashes of the inputs of failed ones. Repair asks again and again, and a failure may take seconds.
    failures: Mutex<BTreeSet<[u8; 32]>>,
}

impl Salvages {
    pub(crate) fn new() -> Self {
        Self { turn: Semaphore::new(1), failures: Mutex::default() }
    }

    /// As [`salvage`], unless the same has failed before.
    pub(crate) fn run(
        &self,
        codec: &Codec,
        k: usize,
        shards: &[Found],
        except: &BTreeSet<usize>,
    ) -> Option<Vec<(usize, Vec<u8>)>> {
        let mut hasher = blake3::Hasher::new();
        for shard in shards {
            hasher.update(&[shard.index as u8, u8::from(except.contains(&shard.index))]);
            hasher.update(&shard.hash).update(&shard.unreadable.len().to_le_bytes()).update(&shard.bytes);
        }
        let case: [u8; 32] = hasher.finalize().into();
        let failures = || self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        if failures().contains(&case) {
            return None;
        }
        let right = salvage(codec, k, shards, except);
        if right.is_none() {
            let mut failures = failures();
            if failures.len() >= FAILURES_MAX {
                failures.clear();
            }
            failures.insert(case);
        }
        right
    }
}

/// k shards that have their hashes, and are not of the positions `except`: their places in `shards`, and their bytes.
fn salvage(codec: &Codec, k: usize, shards: &[Found], except: &BTreeSet<usize>) -> Option<Vec<(usize, Vec<u8>)>> {
    let whole = bits(shards, |shard| shard.has_its_hash(&shard.bytes));
    let salvage = Salvage { codec, k, shards, whole };
    let disputes = salvage.disputes()?;
    let choices = disputes.iter().try_fold(1_usize, |count, dispute| count.checked_mul(dispute.sides.len()));
    let choices = choices.filter(|choices| *choices <= CHOICES_MAX)?;
    let mended = |at| Some((at, (0..choices).find_map(|choice| salvage.mend(at, &disputes, choice))?));
    let right: Vec<_> =
        (0..shards.len()).filter(|at| !except.contains(&shards[*at].index)).filter_map(mended).take(k).collect();
    (right.len() == k).then_some(right)
}

fn bits(shards: &[Found], is_meant: impl Fn(&Found) -> bool) -> u64 {
    shards.iter().enumerate().filter(|(_, shard)| is_meant(shard)).map(|(at, _)| 1 << at).sum()
}

fn has(set: u64, at: usize) -> bool {
    set >> at & 1 == 1
}

impl Salvage<'_> {
    /// `None`: of some block fewer than k shards can be right.
    fn disputes(&self) -> Option<Vec<Dispute>> {
        let mut disputes: Vec<Dispute> = Vec::new();
        for start in (0..self.shards.first()?.bytes.len()).step_by(BLOCK) {
            let range = start..start + BLOCK;
            let sides = self.sides(&range);
            match (sides.first()?.count_ones() as usize == self.shards.len(), disputes.last_mut()) {
                (true, _) => {}
                (false, Some(last)) if last.range.end == start && last.sides == sides => last.range.end = range.end,
                (false, _) => disputes.push(Dispute { range, sides }),
            }
        }
        Some(disputes)
    }

    /// The largest sets of shards that agree in a block. A set that leaves out a whole shard is wrong.
    fn sides(&self, block: &Range<usize>) -> Vec<u64> {
        let readable = bits(self.shards, |shard| !shard.unreadable.iter().any(|range| range.contains(&block.start)));
        let sets = std::iter::successors(Some(first_set(self.k)), |set| next_set(*set, self.shards.len()));
        let is_possible = |side: &u64| self.whole & readable & !side == 0;
        let mut sides: Vec<u64> = Vec::new();
        for set in sets.take(SETS_MAX).filter(|set| set & !readable == 0) {
            if sides.iter().any(|side| set & !side == 0) {
                continue;
            }
            let others = (0..self.shards.len()).filter(|at| has(readable & !set, *at));
            let agrees =
                |at: &usize| self.compute(set, *at, block).as_deref() == self.shards[*at].bytes.get(block.clone());
            let side = others.filter(agrees).fold(set, |side, at| side | 1 << at);
            // Two sides share fewer than k shards, so no other one can be as large.
            if is_possible(&side) && 2 * side.count_ones() as usize >= readable.count_ones() as usize + self.k {
                return vec![side];
            }
            sides.push(side);
        }
        sides.retain(is_possible);
        let largest = sides.iter().map(|side| side.count_ones()).max();
        sides.retain(|side| Some(side.count_ones()) == largest);
        sides
    }

    /// What the shards of `set` say about a range of another one.
    fn compute(&self, set: u64, at: usize, range: &Range<usize>) -> Option<Vec<u8>> {
        let index = |shard: &Found| ShardIndex(shard.index as u8);
        let sources = self.shards.iter().enumerate().filter(|(at, _)| has(set, *at));
        let sources = sources.map(|(_, shard)| Some((index(shard), shard.bytes.get(range.clone())?)));
        let sources: Vec<(ShardIndex, &[u8])> = sources.collect::<Option<_>>()?;
        let mut bytes = vec![0; range.len()];
        self.codec.reconstruct(&sources, &mut [(index(&self.shards[at]), &mut bytes)]).ok()?;
        Some(bytes)
    }

    /// A shard's bytes by one choice of sides, if they have its hash. The digits of `choice` name a side in each dispute.
    fn mend(&self, at: usize, disputes: &[Dispute], mut choice: usize) -> Option<Vec<u8>> {
        let mut bytes = self.shards[at].bytes.clone();
        for Dispute { range, sides } in disputes {
            let side = sides[choice % sides.len()];
            choice /= sides.len();
            if !has(side, at) {
                bytes.get_mut(range.clone())?.copy_from_slice(&self.compute(side, at, range)?);
            }
        }
        self.shards[at].has_its_hash(&bytes).then_some(bytes)
    }
}
