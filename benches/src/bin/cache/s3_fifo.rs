//! S3-FIFO (Yang and others, SOSP 2023), on block numbers alone.

use std::collections::VecDeque;

/// Uses of a block that are counted.
const USES_MAX: u8 = 3;

/// A small queue for new blocks, a main one for those that were used again, and a memory of those that were not.
pub struct S3Fifo {
    room: usize,
    small: VecDeque<usize>,
    main: VecDeque<usize>,
    /// By block: uses since it came in, if it is held.
    uses: Vec<Option<u8>>,
    /// By block: as which of all it was dropped from the small queue.
    dropped_as: Vec<Option<usize>>,
    dropped: usize,
}

impl S3Fifo {
    pub fn new(room: usize, blocks: usize) -> Self {
        let (small, main) = (VecDeque::new(), VecDeque::new());
        Self { room, small, main, uses: vec![None; blocks], dropped_as: vec![None; blocks], dropped: 0 }
    }

    /// Whether the block was there.
    pub fn read(&mut self, block: usize) -> bool {
        if let Some(uses) = &mut self.uses[block] {
            *uses = USES_MAX.min(*uses + 1);
            return true;
        }
        while self.small.len() + self.main.len() >= self.room {
            if self.small.len() >= self.room / 10 { self.judge_small() } else { self.judge_main() }
        }
        let is_remembered = self.dropped_as[block].take().is_some_and(|at| self.dropped - at < self.room * 9 / 10);
        if is_remembered { &mut self.main } else { &mut self.small }.push_back(block);
        self.uses[block] = Some(0);
        false
    }

    fn judge_small(&mut self) {
        let block = self.small.pop_front().expect("a tenth of the room");
        if self.uses[block].take() > Some(1) {
            self.uses[block] = Some(0);
            self.main.push_back(block);
        } else {
            self.dropped += 1;
            self.dropped_as[block] = Some(self.dropped);
        }
    }

    fn judge_main(&mut self) {
        let block = self.main.pop_front().expect("nine tenths of the room");
        self.uses[block] = self.uses[block].and_then(|uses| uses.checked_sub(1));
        self.main.extend(self.uses[block].map(|_| block));
    }
}
