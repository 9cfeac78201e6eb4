//! Appends with a compressed payload, for slow links. Up to half of a journal is the padding of its records.

use crate::codec::{Malformed, Reader, structures};
use crate::message::operation;
use crate::payload::Payload;
use xsan_env::{Buf, BufPool};

/// Larger appends are sent as they are.
const PLAIN_BYTES_MAX: u32 = 4 << 20;
/// Compression must save this fraction.
const GAIN_DIVISOR: usize = 16;

/// Precedes the fields of the compressed request.
#[derive(Clone, Copy)]
pub(crate) struct Envelope {
    pub(crate) operation: u16,
    pub(crate) plain_bytes: u32,
}

structures! {
    Envelope { operation: u16, plain_bytes: u32 }
}

impl Envelope {
    /// Compresses `payload` in place, if the call is an append and that saves enough.
    pub(crate) fn compress(operation: u16, payload: &mut Payload) -> Option<Self> {
        let [plain] = payload.pieces() else { return None };
        let envelope = Self { operation, plain_bytes: u32::try_from(plain.len()).ok()? };
        let compressed = envelope.is_valid().then(|| lz4_flex::block::compress(plain))?;
        (compressed.len() <= plain.len() - plain.len() / GAIN_DIVISOR).then(|| {
            *payload = Buf::copied(&compressed).into();
            envelope
        })
    }

    fn is_valid(self) -> bool {
        [operation::APPEND, operation::APPEND_RESERVE, operation::APPEND_WITH].contains(&self.operation)
            && self.plain_bytes <= PLAIN_BYTES_MAX
    }
}

/// The operation and the payload that a request stands for. `input` is left at the fields of that operation.
pub(crate) fn decompress(
    code: u16,
    input: &mut Reader<'_>,
    payload: Payload,
    pool: &BufPool,
) -> Result<(u16, Payload), Malformed> {
    if code != operation::COMPRESSED {
        return Ok((code, payload));
    }
    let envelope: Envelope = input.get()?;
    if !envelope.is_valid() {
        return Err(input.malformed("this request cannot be compressed"));
    }
    let mut plain = pool.get(envelope.plain_bytes as usize);
    match lz4_flex::block::decompress_into(&payload.into_one(), &mut plain) {
        Ok(bytes) if bytes == plain.len() => Ok((envelope.operation, plain.freeze().into())),
        _ => Err(input.malformed("the payload cannot be decompressed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `append` of 40 bytes.
    const ENVELOPE: [u8; 6] = [3, 0, 40, 0, 0, 0];
    /// One zero, 33 copies of it, and six literals.
    const BLOCK: [u8; 12] = [0x1f, 0, 1, 0, 14, 0x60, 0, 0, 0, 0, 0, 7];

    fn plain(envelope: &[u8], block: &[u8]) -> Result<(u16, Vec<u8>), Malformed> {
        let (mut input, pool) = (Reader::new(envelope), BufPool::new(0, 0));
        let (operation, payload) = decompress(operation::COMPRESSED, &mut input, Buf::copied(block).into(), &pool)?;
        Ok((operation, payload.into_one().to_vec()))
    }

    #[test]
    fn golden_bytes_are_decompressed_and_any_other_length_or_call_is_refused() {
        assert_eq!(plain(&ENVELOPE, &BLOCK), Ok((operation::APPEND, [&[0; 39][..], &[7]].concat())));
        for envelope in [[3, 0, 39, 0, 0, 0], [3, 0, 41, 0, 0, 0], [3, 0, 255, 255, 255, 255], [28, 0, 40, 0, 0, 0]] {
            assert!(plain(&envelope, &BLOCK).is_err(), "{envelope:?}");
        }
        assert!((0..BLOCK.len()).all(|length| plain(&ENVELOPE, &BLOCK[..length]).is_err()));
    }

    #[test]
    fn padding_is_not_sent_and_random_data_is_sent_as_it_is() {
        let data: Vec<u8> = (0..512).flat_map(|number| xsan_env::memory::mix(number).to_le_bytes()).collect();
        let mut record = Buf::copied(&[&[0; 4096], &data[..]].concat()).into();
        assert!(Envelope::compress(operation::APPEND, &mut record).is_some() && record.bytes() < 4200);
        assert!(Envelope::compress(operation::APPEND, &mut Buf::copied(&data).into()).is_none());
    }
}
