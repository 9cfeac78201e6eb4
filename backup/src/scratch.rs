//! Encrypts the data of a backup that must go to a temporary file. The key ends with the process.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use xsan_env::Env;

/// A random key that is never stored.
pub struct ScratchKey {
    key: LessSafeKey,
    /// The last nonce.
    counter: u128,
}

impl ScratchKey {
    /// The bytes that encryption adds: a tag and a nonce.
    pub const OVERHEAD: usize = 16 + NONCE_LEN;

    /// Generates one.
    pub fn new(env: &Env) -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &crate::repository::random::<32>(env));
        Self { key: LessSafeKey::new(key.expect("the key has the algorithm's length")), counter: 0 }
    }

    /// Encrypts a block.
    pub fn encrypt(&mut self, block: &[u8]) -> Vec<u8> {
        self.counter += 1;
        let nonce: [u8; NONCE_LEN] = *self.counter.to_le_bytes().first_chunk().expect("a nonce is shorter");
        let mut bytes = block.to_vec();
        let sealed = self.key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes);
        sealed.expect("a block is not too long");
        bytes.extend(nonce);
        bytes
    }

    /// Decrypts the result of [`Self::encrypt`] in place; `None` if it was altered.
    pub fn decrypt<'a>(&self, encrypted: &'a mut [u8]) -> Option<&'a [u8]> {
        let (bytes, nonce) = encrypted.split_last_chunk_mut::<NONCE_LEN>()?;
        Some(self.key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), bytes).ok()?)
    }
}
