//! Values in guarded bytes. Varints, texts and lists are encoded as postcard does it; other numbers are little-endian.

use super::Fault;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xsan_types::ClusterId;

/// Reads what may be damaged. It has the bytes that are not read yet.
pub struct Reader<'a>(pub &'a [u8]);

impl Reader<'_> {
    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T, Fault> {
        let (value, rest) = postcard::take_from_bytes(self.0).map_err(|_| Fault::Value("a number or a length"))?;
        self.0 = rest;
        Ok(value)
    }
}

/// The value that `bytes` consist of.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Fault> {
    let mut reader = Reader(bytes);
    let value = reader.read()?;
    reader.0.is_empty().ok_or(Fault::Value("trailing bytes")).map(|()| value)
}

pub fn put(into: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    postcard::to_extend(value, into).expect("a vector grows");
}

/// A cluster's ID as 16 bytes.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ClusterId")]
pub struct RawClusterId(#[serde(with = "postcard::fixint::le")] pub u128);
