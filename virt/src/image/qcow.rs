//! Finds where the compressed clusters of a qcow or qcow2 image end.
//!
//! `qemu-img map` omits their offsets, and QEMU reads one that is cut short as if zeroes followed, which often decompresses
//! without an error.

use super::format::{Format, big};
use super::part::Part;
use std::collections::BTreeSet;

/// QEMU's limit for the L1 table.
const L1_BYTES_MAX: u64 = 32 << 20;
const QCOW2_OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// The length that the file needs at least. `None`: it has no compressed clusters, or a header that QEMU refuses.
pub(super) fn compressed_end(image: &Part, format: Format) -> Option<u64> {
    let read = |offset: u64, length: u64| image.slice(offset, length)?.head(length).ok();
    let header = read(0, 80)?;
    let field = |at: usize, length: usize| big(&header, at, length).unwrap_or(0);
    let is_qcow2 = format == Format::Qcow2;
    let bits = Some(if is_qcow2 { field(20, 4) } else { field(32, 1) }).filter(|bits| (9..=21).contains(bits))?;
    let (l1_entries, l2_bytes, mask) = match format {
        Format::Qcow2 => (field(36, 4), 1 << bits, QCOW2_OFFSET_MASK),
        Format::Qcow if field(33, 1) <= 16 => {
            (field(24, 8).div_ceil(1 << (bits + field(33, 1))), 8 << field(33, 1), u64::MAX)
        }
        _ => return None,
    };
    let has_subclusters = is_qcow2 && field(4, 4) >= 3 && field(72, 8) & 16 != 0;
    let l1 = read(field(40, 8), l1_entries.saturating_mul(8).min(L1_BYTES_MAX))?;
    let tables: BTreeSet<u64> = l1
        .as_chunks::<8>()
        .0
        .iter()
        .map(|entry| u64::from_be_bytes(*entry) & mask)
        .filter(|offset| *offset != 0)
        .collect();
    let end = |entry: u64| {
        let low = |value: u64, count: u64| value & ((1 << count) - 1);
        match is_qcow2 {
            // The entry counts the sectors after the first. The data ends anywhere within the last.
            true => (entry >> 62 & 1 == 1)
                .then(|| (low(entry, 70 - bits) / 512 + low(entry >> (70 - bits), bits - 8)) * 512 + 1),
            false => (entry >> 63 == 1).then(|| low(entry, 63 - bits) + low(entry >> (63 - bits), bits)),
        }
    };
    let end_of_table = |offset: u64| {
        let table = read(offset, l2_bytes)?;
        table.chunks_exact(if has_subclusters { 16 } else { 8 }).filter_map(|entry| end(big(entry, 0, 8)?)).max()
    };
    tables.into_iter().filter_map(end_of_table).max()
}
