//! Numbers and lists in guarded bytes. Little-endian; small numbers as varints of 7 bits a byte, lowest first.

use super::Fault;

/// Reads what may be damaged: every length is held against what is left.
pub struct Reader<'a>(xsan_types::bytes::Reader<'a>);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(xsan_types::bytes::Reader::new(bytes))
    }

    pub fn take(&mut self, bytes: usize) -> Result<&'a [u8], Fault> {
        self.0.take(bytes).ok_or(Fault::Short)
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Fault> {
        self.0.array().ok_or(Fault::Short)
    }

    pub fn u32(&mut self) -> Result<u32, Fault> {
        self.array().map(u32::from_le_bytes)
    }

    pub fn u64(&mut self) -> Result<u64, Fault> {
        self.array().map(u64::from_le_bytes)
    }

    pub fn u128(&mut self) -> Result<u128, Fault> {
        self.array().map(u128::from_le_bytes)
    }

    pub fn varint(&mut self) -> Result<u64, Fault> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                return Err(Fault::Value("a number"));
            }
            value |= bits << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(Fault::Value("a number"))
    }

    /// A varint that must fit 32 bits.
    pub fn small(&mut self) -> Result<u32, Fault> {
        u32::try_from(self.varint()?).map_err(|_| Fault::Value("a number"))
    }

    /// How many items follow, of at least `item_bytes` each: what is reserved for them is justified by bytes that are there.
    pub fn count(&mut self, item_bytes: usize) -> Result<usize, Fault> {
        let count = usize::try_from(self.varint()?).map_err(|_| Fault::Short)?;
        if count > self.left() / item_bytes { Err(Fault::Short) } else { Ok(count) }
    }

    pub fn text(&mut self) -> Result<String, Fault> {
        let bytes = self.count(1)?;
        let text = std::str::from_utf8(self.take(bytes)?).map_err(|_| Fault::Value("a text"))?;
        Ok(text.to_owned())
    }

    /// Bytes that are not read yet.
    pub fn left(&self) -> usize {
        self.0.rest().len()
    }
}

pub fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push(value as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

pub fn put_text(into: &mut Vec<u8>, text: &str) {
    put_varint(into, text.len() as u64);
    into.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_come_back() {
        let numbers = [0, 1, 127, 128, 300, u64::from(u32::MAX), 1 << 63, u64::MAX];
        let mut bytes = Vec::new();
        numbers.iter().for_each(|&number| put_varint(&mut bytes, number));
        let mut reader = Reader::new(&bytes);
        assert!(numbers.iter().all(|&number| reader.varint().unwrap() == number));
        assert_eq!(reader.left(), 0);
    }

    #[test]
    fn what_is_too_long_is_refused() {
        assert_eq!(Reader::new(&[0xff; 11]).varint(), Err(Fault::Value("a number")));
        let mut too_large = [0x80; 10];
        too_large[9] = 2;
        assert_eq!(Reader::new(&too_large).varint(), Err(Fault::Value("a number")));
        assert_eq!(Reader::new(&[0x80]).varint(), Err(Fault::Short));
        assert_eq!(Reader::new(&[9, 0, 0]).count(1), Err(Fault::Short));
        assert_eq!(Reader::new(&[2, 0xff, 0xff]).text(), Err(Fault::Value("a text")));
    }
}
