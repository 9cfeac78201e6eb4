//! Which older runs a new one takes up, so that there are few and none hides much.

/// How large a run is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    /// Blocks that it tells of.
    pub blocks: u64,
    /// Bytes of its parts.
    pub bytes: u64,
}

/// How many of the `older` runs, newest first, become part of the new one: those that are at most twice as large as
/// what it has already.
///
/// By bytes, since merging costs them: each extent is written anew only as often as its run has doubled. By blocks, since what
/// newer runs hide keeps packs in place that nobody needs.
pub fn taken_up(new: Size, older: &[Size]) -> usize {
    let mut sum = new;
    for (count, run) in older.iter().enumerate() {
        if run.blocks > 2 * sum.blocks && run.bytes > 2 * sum.bytes {
            return count;
        }
        sum.blocks += run.blocks;
        sum.bytes += run.bytes;
    }
    older.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 1 TiB, 1 % of it changed at random each time. The figures are in docs/design/object-storage.md#repositories.
    #[test]
    fn a_thousand_backups_have_few_runs_and_write_little_index() {
        const VOLUME: f64 = 268_435_456.0;
        const EXTENT_BYTES: f64 = 4.2;
        /// Changed blocks, and whether the first backup is among them.
        type Run = (f64, bool);
        let size = |&(changed, whole): &Run| {
            let blocks = if whole { VOLUME } else { changed };
            let gaps = if whole { changed.min(VOLUME - changed) } else { 0.0 };
            Size { blocks: blocks as u64, bytes: (EXTENT_BYTES * (changed + gaps)) as u64 }
        };
        let mut runs: Vec<Run> = vec![(0.0, true)];
        let (mut written, mut runs_max) = (0, 0);
        for _ in 0..1000 {
            let mut new = (VOLUME / 100.0, false);
            let sizes: Vec<Size> = runs.iter().map(size).collect();
            for (changed, whole) in runs.drain(..taken_up(size(&new), &sizes)) {
                new = (new.0 + changed - new.0 * changed / VOLUME, new.1 || whole);
            }
            written += size(&new).bytes;
            runs.insert(0, new);
            runs_max = runs_max.max(runs.len());
        }
        assert!(runs_max <= 8, "{runs_max} runs");
        assert!(written / 1000 < 60 << 20, "{} bytes for each backup", written / 1000);
    }

    #[test]
    fn a_run_that_is_hidden_is_taken_up_however_large_its_index_is() {
        let overwritten = Size { blocks: 1 << 28, bytes: 40 };
        let scattered = Size { blocks: 1 << 28, bytes: 1 << 30 };
        assert_eq!(taken_up(overwritten, &[scattered]), 1);
        let small = Size { blocks: 100, bytes: 400 };
        assert_eq!(taken_up(small, &[small, small, scattered]), 2);
    }
}
