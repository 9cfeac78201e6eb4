//! Reads little-endian fields of untrusted bytes. Everything returns `None` if the input is too short; nothing panics.

/// Reads fields one after the other. A read past the end consumes nothing.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Starts at the front of `bytes`.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The next `count` bytes.
    #[inline]
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.rest.split_off(..count)
    }

    /// The next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    /// The next `u8`.
    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    /// The next `u16`.
    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// The next `u32`.
    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// The next `u64`.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// The next `u128`.
    #[inline]
    pub fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }

    /// A `u32` that counts items of at least `item_bytes` each. It is `None` unless the remaining input can hold them, so a
    /// damaged count cannot cause a large allocation.
    pub fn count(&mut self, item_bytes: usize) -> Option<usize> {
        let count = usize::try_from(self.u32()?).ok()?;
        (count.checked_mul(item_bytes.max(1))? <= self.rest.len()).then_some(count)
    }

    /// A `u32` length, and that many bytes.
    pub fn sized(&mut self) -> Option<&'a [u8]> {
        let length = self.count(1)?;
        self.take(length)
    }

    /// The unread bytes.
    #[inline]
    pub fn rest(self) -> &'a [u8] {
        self.rest
    }

    /// `value`, if all bytes were read.
    pub fn end<T>(self, value: T) -> Option<T> {
        self.rest.is_empty().then_some(value)
    }
}

/// The `N` bytes at offset `at`.
#[inline]
pub fn array_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// The `u16` at offset `at`.
#[inline]
pub fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    array_at(bytes, at).map(u16::from_le_bytes)
}

/// The `u32` at offset `at`.
#[inline]
pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    array_at(bytes, at).map(u32::from_le_bytes)
}

/// The `u64` at offset `at`.
#[inline]
pub fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    array_at(bytes, at).map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::{Reader, u16_at, u64_at};

    #[test]
    fn reading_past_the_end_fails_and_consumes_nothing() {
        let mut reader = Reader::new(&[1, 2, 3]);
        assert_eq!((reader.u32(), reader.take(usize::MAX)), (None, None));
        assert_eq!((reader.u16(), reader.end(())), (Some(0x0201), None));
        assert_eq!((reader.u8(), reader.end(())), (Some(3), Some(())));
        assert_eq!((u16_at(&[1, 2, 3], 1), u16_at(&[1, 2, 3], 2)), (Some(0x0302), None));
        assert_eq!(u64_at(&[0; 8], usize::MAX), None);
    }

    #[test]
    fn a_count_must_fit_the_remaining_input() {
        let bytes = [2, 0, 0, 0, 7, 8, 9];
        assert_eq!(Reader::new(&bytes).sized(), Some(&bytes[4..6]));
        assert_eq!(Reader::new(&bytes).count(2), None);
    }
}
