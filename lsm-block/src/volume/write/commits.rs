//! Recognizes guests that flush after every write, so that their appends can carry the flush (docs/design/writes.md#commits). Pure.

/// So many commits in a row start the prediction. A wrong one delays a write by a flush.
const STREAK_MIN: u8 = 2;

#[derive(Default)]
pub(super) struct CommitPredictor {
    /// Batches since the last flush.
    batches: u8,
    /// Successive flushes that followed exactly one batch.
    streak: u8,
}

impl CommitPredictor {
    /// Returns whether a flush is expected after this batch.
    pub(super) fn note_batch(&mut self) -> bool {
        self.batches = self.batches.saturating_add(1);
        if self.batches > 1 {
            self.streak = 0;
        }
        self.streak >= STREAK_MIN
    }

    pub(super) fn note_flush(&mut self) {
        if std::mem::take(&mut self.batches) == 1 {
            self.streak = self.streak.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `w` is a batch and `f` a flush. Returns the same, with `W` for each batch that carries a flush.
    fn predicted(requests: &str) -> String {
        let mut predictor = CommitPredictor::default();
        let step = |request| match request {
            'f' => {
                predictor.note_flush();
                'f'
            }
            _ if predictor.note_batch() => 'W',
            _ => 'w',
        };
        requests.chars().map(step).collect()
    }

    #[test]
    fn a_guest_that_stops_committing_pays_for_one_flush() {
        assert_eq!(predicted("wfwfwffwfwwwfwf"), "wfwfWffWfWwwfwf");
        assert_eq!(predicted("wwfwfwwfwfwwf"), "wwfwfwwfwfwwf");
    }
}
