//! What stands in for coverage on the stable toolchain: a hash of what was decoded, or of the error, without its
//! numbers and texts.

use std::fmt::{self, Debug, Write};

/// A longer text says nothing new.
const WORDS_MAX: usize = 300;

/// Hashes the names of variants and fields in `value`, and how many of them there are. Numbers and strings count for
/// nothing: nearly every input has others.
pub fn shape_of(value: &impl Debug) -> u64 {
    let mut shape = Shape { hash: FNV, word: FNV, words: 0, is_number: false, in_text: false, escaped: false };
    // The writer ends with an error when the text was long enough.
    write!(shape, "{value:?} ").ok();
    shape.hash
}

const FNV: u64 = 0xcbf2_9ce4_8422_2325;

/// FNV-1a over words.
struct Shape {
    hash: u64,
    /// Of the word at hand.
    word: u64,
    words: usize,
    /// It has a digit: a number, or an id in hexadecimal.
    is_number: bool,
    in_text: bool,
    escaped: bool,
}

impl Shape {
    fn end_word(&mut self) {
        if self.word != FNV && !self.is_number {
            self.hash = (self.hash ^ self.word).wrapping_mul(0x0100_0000_01b3);
            self.words += 1;
        }
        (self.word, self.is_number) = (FNV, false);
    }
}

impl Write for Shape {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            if self.in_text {
                self.in_text = self.escaped || byte != b'"';
                self.escaped = byte == b'\\' && !self.escaped;
            } else if byte.is_ascii_alphanumeric() {
                self.word = (self.word ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
                self.is_number |= byte.is_ascii_digit();
            } else {
                self.end_word();
                self.in_text = byte == b'"';
            }
        }
        if self.words < WORDS_MAX { Ok(()) } else { Err(fmt::Error) }
    }
}

#[cfg(test)]
mod tests {
    use super::shape_of;

    #[test]
    fn numbers_and_texts_make_no_new_shape_and_variants_do() {
        assert_eq!(shape_of(&(Some(0xab1), "a \" b")), shape_of(&(Some(2), "c")));
        assert_ne!(shape_of(&Some(1)), shape_of(&None::<u8>));
        assert_ne!(shape_of(&[Some(1)]), shape_of(&[Some(1), Some(1)]));
    }
}
