//! Blocks and human sizes.

use parse_size::{Config, Error::PosOverflow};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Bytes of a block: the unit of the index and of every checksum.
pub const BLOCK_BYTES: u64 = 4096;

/// Index of a 4 KiB block in a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lba(pub u64);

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
    pub fn between(start: u64, end: u64) -> Self {
        Self { start: Lba(start), count: end.saturating_sub(start) }
    }

    /// One past the last block.
    pub fn end(&self) -> Lba {
        Lba(self.start.0 + self.count)
    }

    /// Whether `lba` lies inside.
    pub fn contains(&self, lba: Lba) -> bool {
        lba >= self.start && lba < self.end()
    }
}

const UNITS: [(&str, u64); 5] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// Prints a byte count with at most one decimal: `1.5 GiB`, `512 B`.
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
/// never smaller than requested. The result is rounded to whole bytes.
///
/// # Errors
/// What is wrong, with an example.
pub fn parse_bytes(text: &str) -> Result<u64, ParseBytesError> {
    parse_number(&Config::new().with_binary(), text.trim()).map_err(|error| match error {
        _ if text.contains(',') => ParseBytesError::Comma,
        PosOverflow => ParseBytesError::Range,
        _ => ParseBytesError::Form,
    })
}

pub(crate) fn parse_number(units: &Config, text: &str) -> Result<u64, parse_size::Error> {
    // parse-size 1.1 wraps to 0 if it rounds up after the 20 digits of `u64::MAX`.
    (text.bytes().filter(u8::is_ascii_digit).count() <= 20).ok_or(PosOverflow)?;
    units.parse_size(text)
}

/// Why a size was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseBytesError {
    /// Not a number, or an unknown unit.
    #[error("expected a number and K, M, G, T, P or E (powers of 1024), for example 100G, 100Gi or 100GiB")]
    Form,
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
        assert_eq!(parse_bytes("10x"), Err(ParseBytesError::Form));
        assert_eq!(parse_bytes("GiB"), Err(ParseBytesError::Form));
        assert_eq!(parse_bytes("1.2.3G"), Err(ParseBytesError::Form));
        assert_eq!(parse_bytes("99999999999T"), Err(ParseBytesError::Range));
        assert_eq!(parse_bytes("18446744073709551615.5"), Err(ParseBytesError::Range));
    }

    #[test]
    fn sizes_are_printed_short() {
        assert_eq!(format_bytes(0), "0 B");
        assert_eq!(format_bytes(1536), "1.5 KiB");
        assert_eq!(format_bytes(1 << 40), "1 TiB");
    }
}
