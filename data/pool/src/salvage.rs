//! Right shards out of damaged ones, when fewer than k are whole and the damage lies in different places.
//!
//! The same range of any k shards says what that range of all others is. Where the shards disagree, those that most agree on
//! are believed. If that leaves a choice, every one is tried. A shard is used only if it then has its hash (R6).
//! The sets of k shards grow exponentially with the width of the scheme, so the search gives up after [`WORK_MAX`].

use crate::degraded::{SETS_MAX, first_set, next_set};
use crate::read::BLOCK;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use tokio::sync::Semaphore;
use xsan_env::Mutex;
use xsan_erasure::Codec;
use xsan_types::ShardIndex;

/// Bytes that are compared at once, tried in this order. Long ranges suit wrong sectors. Short ones keep flipped bits apart.
const RANGE_BYTES: [usize; 2] = [BLOCK, 64];
/// Choices that are tried. Each costs the hash of a shard at most.
const CHOICES_MAX: usize = 1024;
/// Work of one salvage. A unit is about a nanosecond, but it is counted, not timed: the outcome depends on the shards alone.
const WORK_MAX: u64 = 10_000_000_000;
/// Work of a call of the codec, without its matrix and its bytes.
const CALL_WORK: usize = 1000;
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
    work_left: &'a Cell<u64>,
}

/// The salvages of one pool.
pub(crate) struct Salvages {
    /// One at a time: each holds all shards of a segment.
    pub(crate) permits: Semaphore,
    /// Hashes of the inputs of failed ones. Repair asks again and again, and a failure may take seconds.
    failures: Mutex<BTreeSet<[u8; 32]>>,
}

impl Salvages {
    pub(crate) fn new() -> Self {
        Self { permits: Semaphore::new(1), failures: Mutex::default() }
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
        if self.failures.lock().contains(&case) {
            return None;
        }
        let right = salvage(codec, k, shards, except, &Cell::new(WORK_MAX));
        if right.is_none() {
            let mut failures = self.failures.lock();
            if failures.len() >= FAILURES_MAX {
                failures.clear();
            }
            failures.insert(case);
        }
        right
    }
}

/// k shards that have their hashes, and are not of the positions `except`: their places in `shards`, and their bytes.
fn salvage(
    codec: &Codec,
    k: usize,
    shards: &[Found],
    except: &BTreeSet<usize>,
    work_left: &Cell<u64>,
) -> Option<Vec<(usize, Vec<u8>)>> {
    let whole = bits(shards, |shard| blake3::hash(&shard.bytes) == shard.hash);
    let salvage = Salvage { codec, k, shards, whole, work_left };
    RANGE_BYTES.into_iter().find_map(|bytes| salvage.repair_enough(&salvage.disputes(bytes)?, except))
}

fn bits(shards: &[Found], is_meant: impl Fn(&Found) -> bool) -> u64 {
    shards.iter().enumerate().filter(|(_, shard)| is_meant(shard)).map(|(at, _)| 1 << at).sum()
}

fn has(set: u64, at: usize) -> bool {
    set >> at & 1 == 1
}

impl Salvage<'_> {
    /// `None`: the work is used up, now and from now on.
    fn spend(&self, work: usize) -> Option<()> {
        let left = self.work_left.get().checked_sub(work as u64);
        self.work_left.set(left.unwrap_or(0));
        left.map(drop)
    }

    /// `None`: of some range fewer than k shards can be right, there are too many choices, or the work is used up.
    fn disputes(&self, range_bytes: usize) -> Option<Vec<Dispute>> {
        let (mut disputes, mut choices) = (Vec::<Dispute>::new(), 1);
        for start in (0..self.shards.first()?.bytes.len()).step_by(range_bytes) {
            let range = start..start + range_bytes;
            let sides = self.sides(&range)?;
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
    fn sides(&self, range: &Range<usize>) -> Option<Vec<u64>> {
        let readable = bits(self.shards, |shard| !shard.unreadable.iter().any(|bad| bad.contains(&range.start)));
        // Sets of the readable ones only: in a wide scheme the first thousand sets of all shards have most members in common.
        let places: Vec<usize> = (0..self.shards.len()).filter(|at| has(readable, *at)).collect();
        let first = (places.len() >= self.k).then(|| first_set(self.k));
        let sets = std::iter::successors(first, |set| next_set(*set, places.len()));
        let of_shards = |set: u64| places.iter().enumerate().map(|(bit, at)| (set >> bit & 1) << at).sum::<u64>();
        let is_possible = |side: &u64| self.whole & readable & !side == 0;
        let mut sides: Vec<u64> = Vec::new();
        for set in sets.take(SETS_MAX).map(of_shards) {
            self.spend(places.len() + sides.len())?;
            if sides.iter().any(|side| set & !side == 0) {
                continue;
            }
            let others: Vec<usize> = places.iter().copied().filter(|at| !has(set, *at)).collect();
            let computed = self.compute(set, &others, range)?;
            let agrees = |(at, bytes): &(&usize, &[u8])| self.shards[**at].bytes.get(range.clone()) == Some(*bytes);
            let side = others
                .iter()
                .zip(computed.chunks(range.len()))
                .filter(agrees)
                .fold(set, |side, (at, _)| side | 1 << at);
            // Two sides share fewer than k shards, so no other one can be as large.
            if is_possible(&side) && 2 * side.count_ones() as usize >= readable.count_ones() as usize + self.k {
                return Some(vec![side]);
            }
            sides.push(side);
        }
        sides.retain(is_possible);
        let largest = sides.iter().map(|side| side.count_ones()).max();
        sides.retain(|side| Some(side.count_ones()) == largest);
        Some(sides)
    }

    /// What the shards of `set` say about a range of other ones, one behind the other.
    fn compute(&self, set: u64, others: &[usize], range: &Range<usize>) -> Option<Vec<u8>> {
        // Inverting the matrix, and multiplying about eight bytes a nanosecond.
        self.spend(CALL_WORK + self.k.pow(3) + self.k * others.len() * range.len() / 8)?;
        let index = |shard: &Found| ShardIndex(shard.index as u8);
        let sources = self.shards.iter().enumerate().filter(|(at, _)| has(set, *at));
        let sources = sources.map(|(_, shard)| Some((index(shard), shard.bytes.get(range.clone())?)));
        let sources: Vec<(ShardIndex, &[u8])> = sources.collect::<Option<_>>()?;
        let mut bytes = vec![0; others.len() * range.len()];
        let wanted = others.iter().map(|at| index(&self.shards[*at])).zip(bytes.chunks_mut(range.len()));
        self.codec.reconstruct(&sources, &mut wanted.collect::<Vec<_>>()).ok()?;
        Some(bytes)
    }

    /// k shards that are not of the positions `except`, corrected.
    fn repair_enough(&self, disputes: &[Dispute], except: &BTreeSet<usize>) -> Option<Vec<(usize, Vec<u8>)>> {
        let mut untried = (0..self.shards.len()).filter(|at| !except.contains(&self.shards[*at].index));
        let mut right = Vec::new();
        while right.len() < self.k {
            if right.len() + untried.clone().count() < self.k {
                return None;
            }
            let at = untried.next()?;
            right.extend(self.corrected(at, disputes).map(|bytes| (at, bytes)));
        }
        Some(right)
    }

    /// A shard's bytes by the first choice of sides that gives them its hash.
    fn corrected(&self, at: usize, disputes: &[Dispute]) -> Option<Vec<u8>> {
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
        let unhashed = &bytes[hasher.count() as usize..until];
        if self.spend(CALL_WORK + unhashed.len() / 2).is_none() {
            return false;
        }
        hasher.update(unhashed);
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
            false => bytes.copy_from_slice(&self.compute(side, &[at], range)?),
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::Scheme;

    const K: usize = 32;
    const WIDTH: usize = 48;

    /// The shards of a 32+16 segment. `is_wrong` says which shard has a flipped bit in which of its two blocks.
    fn damaged(codec: &Codec, is_wrong: impl Fn(usize, usize) -> bool) -> Vec<Found> {
        let mut shards = vec![vec![0; 2 * BLOCK]; WIDTH];
        let (data, parity) = shards.split_at_mut(K);
        for (seed, shard) in (0..).zip(&mut *data) {
            blake3::Hasher::new().update(&[seed]).finalize_xof().fill(shard);
        }
        let data: Vec<_> = (0..).map(ShardIndex).zip(data.iter().map(Vec::as_slice)).collect();
        let mut parity: Vec<_> = (K as u8..).map(ShardIndex).zip(parity.iter_mut().map(Vec::as_mut_slice)).collect();
        codec.reconstruct(&data, &mut parity).expect("parity");
        let found = |(index, mut bytes): (usize, Vec<u8>)| {
            let hash = blake3::hash(&bytes).into();
            (0..2).filter(|block| is_wrong(index, *block)).for_each(|block| bytes[block * BLOCK + index * 64] ^= 1);
            Found { index, hash, bytes, unreadable: Vec::new() }
        };
        shards.into_iter().enumerate().map(found).collect()
    }

    fn codec() -> Codec {
        Codec::new(Scheme::rs(K as u8, (WIDTH - K) as u8).expect("a scheme"))
    }

    #[test]
    fn a_wide_salvage_succeeds_within_its_work_and_gives_up_without_it() {
        let codec = codec();
        // Each block is wrong in more shards than the scheme tolerates, each 64 bytes in one.
        let shards = damaged(&codec, |index, block| index % 2 == block);
        let run = |work: &Cell<u64>| salvage(&codec, K, &shards, &BTreeSet::new(), work);
        let work = Cell::new(WORK_MAX);
        let right = run(&work).expect("salvaged");
        assert!(right.len() == K && right.iter().all(|(at, bytes)| blake3::hash(bytes) == shards[*at].hash));
        let half = Cell::new((WORK_MAX - work.get()) / 2);
        assert!(run(&half).is_none() && half.get() == 0);
    }

    #[test]
    fn unreadable_sectors_in_the_first_shards_do_not_use_up_the_sets_of_a_wide_scheme() {
        let codec = codec();
        let is_wrong = |index: usize, block: usize| index / 10 == block;
        let mut shards = damaged(&codec, is_wrong);
        for shard in &mut shards {
            let blocks = (0..2).filter(|block| is_wrong(shard.index, *block));
            shard.unreadable = blocks.map(|block| block * BLOCK..(block + 1) * BLOCK).collect();
        }
        assert!(salvage(&codec, K, &shards, &BTreeSet::new(), &Cell::new(WORK_MAX / 1000)).is_some());
    }
}
