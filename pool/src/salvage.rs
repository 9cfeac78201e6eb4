//! Right shards out of damaged ones, when fewer than k are whole and the damage lies in different places.
//!
//! The same range of any k shards says what that range of all others is. Where the shards disagree, those that most agree on
//! are believed. If that leaves a choice, every one is tried. A shard is used only if it then has its hash (R6).

use crate::degraded::{SETS_MAX, first_set, next_set};
use crate::read::BLOCK;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use tokio::sync::Semaphore;
use xsan_erasure::Codec;
use xsan_types::ShardIndex;

/// Bytes that are compared at once, tried in this order. Long ranges suit wrong sectors. Short ones keep flipped bits apart.
const RANGE_BYTES: [usize; 2] = [BLOCK, 64];
/// Choices that are tried. Each costs the hash of a shard at most.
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

/// Ranges next to each other in which the same shards disagree.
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
    let whole = bits(shards, |shard| blake3::hash(&shard.bytes) == shard.hash);
    let salvage = Salvage { codec, k, shards, whole };
    RANGE_BYTES.into_iter().find_map(|bytes| salvage.mend_enough(&salvage.disputes(bytes)?, except))
}

fn bits(shards: &[Found], is_meant: impl Fn(&Found) -> bool) -> u64 {
    shards.iter().enumerate().filter(|(_, shard)| is_meant(shard)).map(|(at, _)| 1 << at).sum()
}

fn has(set: u64, at: usize) -> bool {
    set >> at & 1 == 1
}

impl Salvage<'_> {
    /// `None`: of some range fewer than k shards can be right, or there are too many choices.
    fn disputes(&self, range_bytes: usize) -> Option<Vec<Dispute>> {
        let (mut disputes, mut choices) = (Vec::<Dispute>::new(), 1);
        for start in (0..self.shards.first()?.bytes.len()).step_by(range_bytes) {
            let range = start..start + range_bytes;
            let sides = self.sides(&range);
            match (sides.first()?.count_ones() as usize == self.shards.len(), disputes.last_mut()) {
                (true, _) => {}
                (false, Some(last)) if last.range.end == start && last.sides == sides => last.range.end = range.end,
                (false, _) => {
                    choices = Some(choices * sides.len()).filter(|choices| *choices <= CHOICES_MAX)?;
                    disputes.push(Dispute { range, sides });
                }
            }
        }
        Some(disputes)
    }

    /// The largest sets of shards that agree in a range. A set that leaves out a whole shard is wrong.
    fn sides(&self, range: &Range<usize>) -> Vec<u64> {
        let readable = bits(self.shards, |shard| !shard.unreadable.iter().any(|bad| bad.contains(&range.start)));
        let sets = std::iter::successors(Some(first_set(self.k)), |set| next_set(*set, self.shards.len()));
        let is_possible = |side: &u64| self.whole & readable & !side == 0;
        let mut sides: Vec<u64> = Vec::new();
        for set in sets.take(SETS_MAX).filter(|set| set & !readable == 0) {
            if sides.iter().any(|side| set & !side == 0) {
                continue;
            }
            let others = (0..self.shards.len()).filter(|at| has(readable & !set, *at));
            let agrees =
                |at: &usize| self.compute(set, *at, range).as_deref() == self.shards[*at].bytes.get(range.clone());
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

    /// k shards that are not of the positions `except`, mended.
    fn mend_enough(&self, disputes: &[Dispute], except: &BTreeSet<usize>) -> Option<Vec<(usize, Vec<u8>)>> {
        let mut untried = (0..self.shards.len()).filter(|at| !except.contains(&self.shards[*at].index));
        let mut right = Vec::new();
        while right.len() < self.k {
            if right.len() + untried.clone().count() < self.k {
                return None;
            }
            let at = untried.next()?;
            right.extend(self.mend(at, disputes).map(|bytes| (at, bytes)));
        }
        Some(right)
    }

    /// A shard's bytes by the first choice of sides that gives them its hash.
    fn mend(&self, at: usize, disputes: &[Dispute]) -> Option<Vec<u8>> {
        let mut bytes = self.shards[at].bytes.clone();
        let (settled, open): (Vec<&Dispute>, Vec<&Dispute>) = disputes.iter().partition(|one| one.sides.len() == 1);
        for Dispute { range, sides } in settled {
            self.believe(sides[0], at, range, &mut bytes)?;
        }
        self.choose(at, &open, &mut bytes, blake3::Hasher::new()).then_some(bytes)
    }

    /// Tries each side of each of `disputes`. `hasher` has the bytes before them, so choices share the work on their beginning.
    fn choose(&self, at: usize, disputes: &[&Dispute], bytes: &mut [u8], mut hasher: blake3::Hasher) -> bool {
        let until = disputes.first().map_or(bytes.len(), |dispute| dispute.range.start);
        hasher.update(&bytes[hasher.count() as usize..until]);
        let Some((Dispute { range, sides }, later)) = disputes.split_first() else {
            return hasher.finalize() == self.shards[at].hash;
        };
        sides.iter().any(|side| {
            self.believe(*side, at, range, bytes).is_some() && self.choose(at, later, bytes, hasher.clone())
        })
    }

    /// Writes what one side says about a range of a shard into its `bytes`.
    fn believe(&self, side: u64, at: usize, range: &Range<usize>, bytes: &mut [u8]) -> Option<()> {
        let bytes = bytes.get_mut(range.clone())?;
        match has(side, at) {
            true => bytes.copy_from_slice(self.shards[at].bytes.get(range.clone())?),
            false => bytes.copy_from_slice(&self.compute(side, at, range)?),
        }
        Some(())
    }
}
