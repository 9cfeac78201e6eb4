//! Block numbers in order, without holding guests up: to sort those of a full delta at once takes tens of milliseconds.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use xsan_env::yield_now;

/// Blocks that are sorted between two chances for other tasks.
const BLOCKS_PER_YIELD: usize = 8192;

/// Sorted parts, merged as they are read.
#[derive(Default)]
pub(super) struct Sorted {
    parts: Vec<std::vec::IntoIter<u64>>,
    /// The next block of each part that has one, and which part that is.
    heads: BinaryHeap<Reverse<(u64, usize)>>,
}

impl Sorted {
    pub async fn of(mut blocks: impl Iterator<Item = u64>) -> Self {
        let mut sorted = Self::default();
        loop {
            let mut part: Vec<u64> = blocks.by_ref().take(BLOCKS_PER_YIELD).collect();
            let is_last = part.len() < BLOCKS_PER_YIELD;
            part.sort_unstable();
            let mut part = part.into_iter();
            sorted.heads.extend(part.next().map(|block| Reverse((block, sorted.parts.len()))));
            sorted.parts.push(part);
            if is_last {
                return sorted;
            }
            yield_now().await;
        }
    }
}

impl Iterator for Sorted {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        let mut head = self.heads.peek_mut()?;
        let Reverse((block, part)) = *head;
        match self.parts[part].next() {
            Some(next) => *head = Reverse((next, part)),
            None => _ = PeekMut::pop(head),
        }
        Some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::hash::mix;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn any_number_of_blocks_is_sorted_and_other_tasks_have_turns_meanwhile() {
        for count in [0, 1, BLOCKS_PER_YIELD - 1, BLOCKS_PER_YIELD, 5 * BLOCKS_PER_YIELD + 7] {
            let mut blocks: Vec<u64> = (0..count as u64).map(mix).collect();
            let (mut sorting, mut turns) = (Box::pin(Sorted::of(blocks.clone().into_iter())), 0);
            let sorted = loop {
                match sorting.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(sorted) => break sorted,
                    Poll::Pending => turns += 1,
                }
            };
            blocks.sort_unstable();
            assert!(sorted.eq(blocks), "{count} blocks");
            assert_eq!(turns, count / BLOCKS_PER_YIELD);
        }
    }
}
