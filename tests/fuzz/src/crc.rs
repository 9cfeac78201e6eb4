//! Making checksums right again after a mutation.

use xsan_types::crc32c;

/// Writes the CRC of `bytes` with the field at `at` taken as zero into that field, as far as it lies inside.
pub fn seal(bytes: &mut [u8], at: usize) {
    if bytes.len() >= at + 4 {
        bytes[at..at + 4].fill(0);
        let crc = crc32c(bytes);
        bytes[at..at + 4].copy_from_slice(&crc.0.to_le_bytes());
    }
}

/// The little-endian number at `at`; 0 outside.
pub fn u32_at(bytes: &[u8], at: usize) -> usize {
    bytes.get(at..at + 4).map_or(0, |four| u32::from_le_bytes(four.try_into().expect("four bytes")) as usize)
}

/// Seals every frame from `from` on: one begins with `marker`, has the length of its payload behind that and its CRC at
/// `crc_at`. A length that reaches beyond the end is cut to fit.
pub fn seal_frames(bytes: &mut [u8], from: usize, marker: [u8; 4], header_bytes: usize, crc_at: usize) {
    let mut at = from;
    while at + header_bytes <= bytes.len() {
        if bytes[at..at + 4] != marker {
            at += 1;
            continue;
        }
        let payload = u32_at(bytes, at + 4).min(bytes.len() - at - header_bytes);
        bytes[at + 4..at + 8].copy_from_slice(&(payload as u32).to_le_bytes());
        let end = at + header_bytes + payload;
        seal(&mut bytes[at..end], crc_at);
        at = end;
    }
}

/// Makes `bytes` so long, and seals it where the last four bytes are the CRC of all others.
pub fn seal_end(bytes: &mut Vec<u8>, length: usize) {
    bytes.resize(length, 0);
    let crc = crc32c(&bytes[..length - 4]);
    bytes[length - 4..].copy_from_slice(&crc.0.to_le_bytes());
}
