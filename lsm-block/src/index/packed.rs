//! A table of integers in as few bits as its values need. It exists only in memory: this is the cached form of index pages.
//!
//! A value is `base + row * step + residual`, and each column has its own base, step and width of residuals. Columns that count up,
//! such as the blocks and positions of sequential data, therefore take no bits at all.

/// Words that describe a column: its base, and its step, first word and width.
const HEADER_WORDS: usize = 2;
/// A value is read as two words, also at the end of the last column.
const PADDING_WORDS: usize = 2;

/// Columns of equal length.
#[derive(Debug)]
pub(crate) struct Packed {
    words: Box<[u64]>,
    rows: usize,
}

#[derive(Clone, Copy)]
struct Layout {
    base: u64,
    step: u32,
    width: u32,
}

impl Layout {
    /// The narrower of a constant and a straight line from the first value to the last.
    fn of(values: &[u64]) -> Self {
        let flat = Self::with_step(values, 0);
        let (rise, run) = (values[values.len() - 1].saturating_sub(values[0]), values.len() as u64 - 1);
        match rise.saturating_add(run / 2).checked_div(run).and_then(|step| u32::try_from(step).ok()) {
            Some(step @ 1..) => std::cmp::min_by_key(flat, Self::with_step(values, step), |layout| layout.width),
            _ => flat,
        }
    }

    /// All arithmetic wraps, so any values can be represented.
    fn with_step(values: &[u64], step: u32) -> Self {
        let (mut line, mut low, mut high) = (values[0], 0, 0);
        for value in values {
            let distance = value.wrapping_sub(line).cast_signed();
            (low, high, line) = (distance.min(low), distance.max(high), line.wrapping_add(step.into()));
        }
        Self { base: values[0].wrapping_add_signed(low), step, width: 64 - high.abs_diff(low).leading_zeros() }
    }

    fn words(&self, rows: usize) -> usize {
        (rows * self.width as usize).div_ceil(64)
    }

    /// Writes the residuals to `out`, which is zeroed and has one word to spare.
    fn pack(&self, values: &[u64], out: &mut [u64]) {
        if self.width == 0 {
            return;
        }
        let (mut line, mut bit) = (self.base, 0);
        for value in values {
            let pair = u128::from(value.wrapping_sub(line)) << (bit % 64);
            out[bit / 64] |= pair as u64;
            out[bit / 64 + 1] |= (pair >> 64) as u64;
            (line, bit) = (line.wrapping_add(self.step.into()), bit + self.width as usize);
        }
    }
}

impl Packed {
    /// `values` holds one column after the other, each of `rows` values. There is at least one row, and fewer than 2^23 values.
    pub fn new(rows: usize, values: &[u64]) -> Self {
        assert!(rows > 0 && values.len() < 1 << 23, "{} values in {rows} rows", values.len());
        let layouts: Vec<Layout> = values.chunks_exact(rows).map(Layout::of).collect();
        let mut at = layouts.len() * HEADER_WORDS;
        let mut words = vec![0; at + layouts.iter().map(|layout| layout.words(rows)).sum::<usize>() + PADDING_WORDS];
        for (column, (layout, values)) in layouts.iter().zip(values.chunks_exact(rows)).enumerate() {
            words[column * HEADER_WORDS] = layout.base;
            words[column * HEADER_WORDS + 1] =
                u64::from(layout.step) << 32 | (at as u64) << 8 | u64::from(layout.width);
            layout.pack(values, &mut words[at..]);
            at += layout.words(rows);
        }
        Self { words: words.into(), rows }
    }

    /// A copy of the first `count` columns.
    pub fn first_columns(&self, count: usize) -> Self {
        let column = |column| (0..self.rows).map(move |row| self.value(column, row));
        Self::new(self.rows, &(0..count).flat_map(column).collect::<Vec<_>>())
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Bytes of its allocation.
    pub fn memory(&self) -> usize {
        size_of_val(&*self.words)
    }

    /// The caller keeps `column` and `row` within the table.
    #[inline]
    pub fn value(&self, column: usize, row: usize) -> u64 {
        let (base, layout) = (self.words[column * HEADER_WORDS], self.words[column * HEADER_WORDS + 1]);
        let (step, first, width) = (layout >> 32, (layout as u32 >> 8) as usize, usize::from(layout as u8));
        let bit = row * width;
        let pair = u128::from(self.words[first + bit / 64]) | u128::from(self.words[first + bit / 64 + 1]) << 64;
        let residual = (pair >> (bit % 64)) & ((1 << width) - 1);
        base.wrapping_add(step.wrapping_mul(row as u64)).wrapping_add(residual as u64)
    }

    /// The last row whose first column is at most `key`. That column is sorted.
    pub fn last_at_most(&self, key: u64) -> Option<usize> {
        let (mut low, mut high) = (0, self.rows);
        while low < high {
            let middle = low + (high - low) / 2;
            if self.value(0, middle) <= key { low = middle + 1 } else { high = middle }
        }
        low.checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_value_is_read_back(
            columns in prop::collection::vec((any::<u64>(), any::<u64>(), 0..=64_u32, 0..=64_u32), 1..5),
            noise in prop::collection::vec(any::<u64>(), 1..70),
        ) {
            let narrow = |value: u64, shift| value.checked_shr(shift).unwrap_or(0);
            let mut values = Vec::new();
            for (base, step, step_shift, shift) in columns {
                let line = |row: u64| base.wrapping_add(narrow(step, step_shift).wrapping_mul(row));
                values.extend((0..).zip(&noise).map(|(row, noise)| line(row).wrapping_add(narrow(*noise, shift))));
            }
            let packed = Packed::new(noise.len(), &values);
            for (at, value) in values.iter().enumerate() {
                prop_assert_eq!(packed.value(at / noise.len(), at % noise.len()), *value);
            }
        }
    }
}
