//! Optional compression: a byte tells whether LZ4 or the bytes themselves follow.

use super::Fault;

const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// Bytes that it may add.
pub const METHOD_BYTES: usize = 1;
/// LZ4 cannot express more for a byte.
const RATIO_MAX: usize = 255;

/// Appends `bytes` to `into`, compressed if that saves a sixteenth: less is not worth the time of every later reader.
pub fn compress(bytes: &[u8], use_lz4: bool, into: &mut Vec<u8>) {
    let start = into.len();
    if use_lz4 {
        into.push(LZ4);
        into.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        let compressed = lz4_flex::block::compress(bytes);
        if compressed.len() + 5 <= bytes.len() - bytes.len() / 16 {
            into.extend_from_slice(&compressed);
            return;
        }
        into.truncate(start);
    }
    into.push(PLAIN);
    into.extend_from_slice(bytes);
}

/// The bytes, of which there are at most `bytes_max`.
pub fn decompress(stored: &[u8], bytes_max: usize) -> Result<Vec<u8>, Fault> {
    let (&method, rest) = stored.split_first().ok_or(Fault::Short)?;
    match method {
        PLAIN if rest.len() <= bytes_max => Ok(rest.to_vec()),
        LZ4 => {
            let (length, compressed) = rest.split_first_chunk().ok_or(Fault::Short)?;
            let length = u32::from_le_bytes(*length) as usize;
            if length > bytes_max || length / RATIO_MAX > compressed.len() {
                return Err(Fault::Value("a length"));
            }
            let bytes = lz4_flex::block::decompress(compressed, length).map_err(|_| Fault::Value("LZ4"))?;
            if bytes.len() == length { Ok(bytes) } else { Err(Fault::Value("a length")) }
        }
        PLAIN => Err(Fault::Value("a length")),
        _ => Err(Fault::Value("a compression")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(bytes: &[u8], use_lz4: bool) -> Vec<u8> {
        let mut into = Vec::new();
        compress(bytes, use_lz4, &mut into);
        into
    }

    #[test]
    fn what_does_not_shrink_stays_as_it_is() {
        let random: Vec<u8> = blake3::Hasher::new().finalize_xof().bytes(9000);
        assert_eq!(stored(&random, true).len(), random.len() + METHOD_BYTES);
        assert!(stored(&[7; 9000], true).len() < 100);
        assert_eq!(stored(&[7; 9000], false).len(), 9000 + METHOD_BYTES);
        for bytes in [&random[..], &[7; 9000], &[], &[1]] {
            for use_lz4 in [false, true] {
                assert_eq!(decompress(&stored(bytes, use_lz4), 9000).unwrap(), bytes);
            }
        }
    }

    #[test]
    fn lengths_that_the_input_does_not_justify_are_refused() {
        let bomb = [&[LZ4][..], &(64u32 << 20).to_le_bytes(), &[0x1f; 100]].concat();
        assert_eq!(decompress(&bomb, 128 << 20), Err(Fault::Value("a length")));
        assert_eq!(decompress(&stored(&[7; 9000], true), 8999), Err(Fault::Value("a length")));
        assert_eq!(decompress(&stored(&[7; 9000], false), 8999), Err(Fault::Value("a length")));
        assert!(decompress(&[LZ4, 100, 0, 0, 0, 0xff, 0xff], 100).is_err());
        assert!(decompress(&[9, 1], 100).is_err() && decompress(&[], 100).is_err());
    }

    /// Random bytes by counting.
    trait Xof {
        fn bytes(self, count: usize) -> Vec<u8>;
    }

    impl Xof for blake3::OutputReader {
        fn bytes(mut self, count: usize) -> Vec<u8> {
            let mut bytes = vec![0; count];
            self.fill(&mut bytes);
            bytes
        }
    }
}
