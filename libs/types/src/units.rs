//! Blocks and human sizes.

use crate::quantity::Decimal;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes of a block: the unit of the index and of every checksum.
pub const BLOCK_BYTES: u64 = 4096;

/// Index of a 4 KiB block in a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lba(pub u64);

/// A number of 4 KiB blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlockCount(pub u64);

impl BlockCount {
    /// The same length in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.0 * BLOCK_BYTES
    }

    /// Blocks that hold `bytes`, rounded up.
    #[must_use]
    pub fn holding(bytes: u64) -> Self {
        Self(bytes.div_ceil(BLOCK_BYTES))
    }
}

impl fmt::Display for Lba {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b{}", self.0)
    }
}

/// `count` blocks from `start`; `end()` is exclusive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlockRange {
    /// First block.
    pub start: Lba,
    /// Length in blocks.
    pub count: u64,
}

impl BlockRange {
    /// The range `start..end`; empty when `end <= start`.
    #[must_use]
    pub fn between(start: u64, end: u64) -> Self {
        Self { start: Lba(start), count: end.saturating_sub(start) }
    }

    /// One past the last block.
    #[must_use]
    pub fn end(&self) -> Lba {
        Lba(self.start.0 + self.count)
    }

    /// Whether `lba` lies inside.
    #[must_use]
    pub fn contains(&self, lba: Lba) -> bool {
        lba >= self.start && lba < self.end()
    }
}

const UNITS: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// Prints a byte count with at most one decimal: `1.5 GiB`, `512 B`.
#[must_use]
pub fn format_bytes(bytes: u64) -> String {
    let (unit, scale) = UNITS.into_iter().find(|&(_, scale)| bytes >= scale).unwrap_or(("B", 1));
    let tenths = (u128::from(bytes) * 10 / u128::from(scale)) as u64;
    if tenths.is_multiple_of(10) {
        format!("{} {unit}", tenths / 10)
    } else {
        format!("{}.{} {unit}", tenths / 10, tenths % 10)
    }
}

/// Parses a size: `1TiB`, `100 GiB`, `10Gi`, `512M`, `1.5G`, `4096`. Every unit is binary, `GB` too, so that a volume is
/// never smaller than requested. A fraction of a byte is dropped.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_bytes(text: &str) -> Result<u64, ParseBytesError> {
    if text.contains(',') {
        return Err(ParseBytesError::Comma);
    }
    let (number, unit) = Decimal::split(text.trim()).ok_or(ParseBytesError::Number)?;
    let scale = bytes_of(&unit.to_ascii_lowercase()).ok_or(ParseBytesError::Unit)?;
    number.times(scale).map(|product| product.floor).ok_or(ParseBytesError::Range)
}

fn bytes_of(unit: &str) -> Option<u64> {
    if matches!(unit, "" | "b" | "byte" | "bytes") {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let power = "kmgtpe".find(prefix)? + 1;
    matches!(rest, "" | "b" | "i" | "ib").then_some(1 << (10 * power))
}

/// Why a size was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ParseBytesError {
    /// Not a number.
    #[error("expected a number and a unit, for example 100GiB")]
    Number,
    /// Unknown unit.
    #[error("unknown unit; use K, M, G, T, P or E (powers of 1024), for example 100G, 100Gi or 100GiB")]
    Unit,
    /// Does not fit 64 bits.
    #[error("the size is too large; use less than 16EiB, for example 100GiB")]
    Range,
    /// A comma separates decimals in some countries and thousands in others.
    #[error("a comma is ambiguous; write, for example, 1.5GiB or 1500GiB")]
    Comma,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_users_write_them() {
        assert_eq!(parse_bytes("1TiB"), Ok(1 << 40));
        assert_eq!(parse_bytes(" 1.5 G "), Ok(3 << 29));
        assert_eq!(parse_bytes("4096"), Ok(4096));
        assert_eq!(parse_bytes("10x"), Err(ParseBytesError::Unit));
        assert_eq!(parse_bytes("GiB"), Err(ParseBytesError::Number));
        assert_eq!(parse_bytes("1.2.3G"), Err(ParseBytesError::Number));
        assert_eq!(parse_bytes("99999999999T"), Err(ParseBytesError::Range));
    }

    #[test]
    fn sizes_are_printed_short() {
        assert_eq!(format_bytes(0), "0 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(1 << 40), "1 TiB");
    }
}
