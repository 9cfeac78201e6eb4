//! Encrypts and decrypts blocks with AES-256-GCM (docs/format/segment.md, "Encrypted blocks").
//!
//! A subkey is derived from the volume's key and a random salt. Only the [`Cipher`] that drew the salt encrypts with it, and it
//! counts the nonces in memory. So no stored state can make a nonce repeat.

use super::{Encryption, Keys, VolumeKey};
use crate::error::VolumeError;
use crate::segment::BLOCK;
use crate::segment::tags::{BlockTag, COUNTER_MAX, Encoding, Salt};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard};
use xsan_env::{Buf, BufPool, Env};
use xsan_types::{BLOCK_BYTES, Lba, VolumeId};

/// A compressed block ends with its length.
const LENGTH_AT: usize = BLOCK - 2;
/// A longer block would not shrink at the seal, which needs about 30 bytes to describe it and its padding.
const COMPRESSED_BYTES_MAX: usize = BLOCK - 64;
/// Subkeys that are kept for reads, about 600 bytes each. One more costs a few microseconds.
const SUBKEYS_MAX: usize = 256;
const SUBKEY_LABEL: &[u8] = b"xsan block key 1";

fn derive(key: &VolumeKey, volume: VolumeId, salt: Salt) -> Arc<LessSafeKey> {
    let info = [SUBKEY_LABEL, &volume.0.to_le_bytes(), &salt];
    let subkey = key.0.expand(&info, &AES_256_GCM).expect("HKDF can give 32 bytes");
    Arc::new(LessSafeKey::new(UnboundKey::from(subkey)))
}

fn nonce(tag: &BlockTag) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..4].copy_from_slice(&tag.nonce());
    Nonce::assume_unique_for_key(nonce)
}

/// A subkey, and nonces that nothing else uses.
pub struct Encryptor {
    subkey: Arc<LessSafeKey>,
    salt: Salt,
    counters: Range<u32>,
}

impl Encryptor {
    /// Encrypts a block in place. If it `compresses`, it ends with zeroes, which the seal then removes without a key.
    ///
    /// # Panics
    /// If it is used for more blocks than were reserved.
    pub fn encrypt(&mut self, lba: Lba, block: &mut [u8], compresses: bool) -> BlockTag {
        let counter = self.counters.next().expect("a nonce is reserved for each block");
        let (encoding, length) = match compresses.then(|| compress(block)).flatten() {
            Some(length) => (Encoding::Compressed, length),
            None => (Encoding::Encrypted, BLOCK),
        };
        let tag = BlockTag::new(encoding, counter, self.salt);
        let mac = self.subkey.seal_in_place_separate_tag(nonce(&tag), aad(lba), &mut block[..length]);
        tag.with_mac(mac.expect("a block is not too long for AES-GCM").as_ref())
    }
}

fn aad(lba: Lba) -> Aad<[u8; 8]> {
    Aad::from(lba.0.to_le_bytes())
}

/// Returns the compressed length, or `None` if the block is left as it is.
fn compress(block: &mut [u8]) -> Option<usize> {
    let mut scratch = [0; lz4_flex::block::get_maximum_output_size(BLOCK)];
    let length = lz4_flex::block::compress_into(block, &mut scratch).ok().filter(|it| *it <= COMPRESSED_BYTES_MAX)?;
    block[..length].copy_from_slice(&scratch[..length]);
    block[length..].fill(0);
    block[LENGTH_AT..].copy_from_slice(&(length as u16).to_le_bytes());
    Some(length)
}

/// `None`: the block is not authentic, and its content is unspecified.
fn decrypt(subkey: &LessSafeKey, lba: Lba, tag: &BlockTag, block: &mut [u8]) -> Option<()> {
    let open = |bytes: &mut [u8]| {
        subkey.open_in_place_separate_tag(nonce(tag), aad(lba), Tag::from(tag.mac()), bytes, 0..).ok().map(drop)
    };
    if tag.encoding()? == Encoding::Encrypted {
        return open(block);
    }
    let length = usize::from(u16::from_le_bytes(*block.last_chunk()?));
    let mut scratch = [0; COMPRESSED_BYTES_MAX];
    let compressed = scratch.get_mut(..length)?;
    compressed.copy_from_slice(&block[..length]);
    open(compressed)?;
    (lz4_flex::block::decompress_into(compressed, block).ok()? == BLOCK).then_some(())
}

/// The volume's own key, and the nonces that are left under the current salt.
struct Writing {
    key: VolumeKey,
    unused: Encryptor,
}

/// The keys of one open volume, snapshot or salvage.
pub struct Cipher {
    volume: VolumeId,
    env: Env,
    buffers: BufPool,
    keys: Option<Arc<dyn Keys>>,
    is_enabled: AtomicBool,
    is_strict: AtomicBool,
    /// It is kept once it is known, so a write that was admitted cannot lack it.
    writing: Mutex<Option<Writing>>,
    subkeys: Mutex<BTreeMap<(VolumeId, Salt), Arc<LessSafeKey>>>,
}

impl Cipher {
    /// `is_enabled`: the volume is encrypted, whatever `keys` says.
    pub fn new(volume: VolumeId, env: Env, buffers: BufPool, keys: Option<Arc<dyn Keys>>, is_enabled: bool) -> Self {
        let (is_strict, writing, subkeys) = Default::default();
        let cipher = Self { volume, env, buffers, keys, is_enabled: is_enabled.into(), is_strict, writing, subkeys };
        cipher.refresh();
        cipher
    }

    /// Asks again whether the volume is encrypted.
    pub fn refresh(&self) {
        let encryption = self.keys.as_ref().map_or(Encryption::Off, |keys| keys.encryption(self.volume));
        self.is_enabled.fetch_or(encryption != Encryption::Off, SeqCst);
        self.is_strict.store(encryption == Encryption::Strict, SeqCst);
    }

    /// Whether new data is encrypted. Otherwise the volume has no encrypted block.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(SeqCst)
    }

    /// Checks that new data can be written. Afterwards [`Self::encryptor`] cannot fail.
    ///
    /// # Errors
    /// `MissingKey`.
    pub fn check_key(&self) -> Result<(), VolumeError> {
        if self.is_enabled() && self.writing().is_none() {
            return Err(VolumeError::MissingKey { volume: self.volume });
        }
        Ok(())
    }

    /// Reserves nonces for new blocks. `None`: encryption is off, or the key is missing.
    pub fn encryptor(&self, blocks: u16) -> Option<Encryptor> {
        if !self.is_enabled() || blocks == 0 {
            return None;
        }
        let mut writing = self.writing();
        let Writing { key, unused } = writing.as_mut()?;
        if unused.counters.len() < blocks.into() {
            *unused = self.fresh_subkey(key);
        }
        let counters = unused.counters.start..unused.counters.start + u32::from(blocks);
        unused.counters.start = counters.end;
        Some(Encryptor { subkey: Arc::clone(&unused.subkey), salt: unused.salt, counters })
    }

    fn writing(&self) -> MutexGuard<'_, Option<Writing>> {
        let mut writing = self.writing.lock().expect("writing lock");
        if writing.is_none() {
            *writing = self.key(self.volume).map(|key| Writing { unused: self.fresh_subkey(&key), key });
        }
        writing
    }

    fn fresh_subkey(&self, key: &VolumeKey) -> Encryptor {
        let salt = *self.env.random_u128().to_le_bytes().first_chunk().expect("a salt is shorter");
        Encryptor { subkey: derive(key, self.volume, salt), salt, counters: 0..COUNTER_MAX }
    }

    fn key(&self, volume: VolumeId) -> Option<VolumeKey> {
        self.keys.as_ref()?.key(volume)
    }

    fn subkey(&self, volume: VolumeId, salt: Salt) -> Result<Arc<LessSafeKey>, VolumeError> {
        let subkeys = || self.subkeys.lock().expect("subkeys lock");
        if let Some(subkey) = subkeys().get(&(volume, salt)) {
            return Ok(Arc::clone(subkey));
        }
        let own = || Some(self.writing.lock().expect("writing lock").as_ref()?.key.clone());
        let key = (volume == self.volume).then(own).flatten().or_else(|| self.key(volume));
        let subkey = derive(&key.ok_or(VolumeError::MissingKey { volume })?, volume, salt);
        let mut subkeys = subkeys();
        if subkeys.len() >= SUBKEYS_MAX {
            subkeys.clear();
        }
        subkeys.insert((volume, salt), Arc::clone(&subkey));
        Ok(subkey)
    }

    /// The plaintext of the blocks from `first` on, which have these tags and lie in a segment of `owner`.
    /// They are decrypted in place unless their memory is shared.
    ///
    /// # Errors
    /// `MissingKey`, `Unauthentic`.
    ///
    /// # Panics
    /// Unless there is one tag per block.
    pub fn decrypt(&self, owner: VolumeId, first: Lba, tags: &[BlockTag], blocks: Buf) -> Result<Buf, VolumeError> {
        assert_eq!(blocks.len(), tags.len() * BLOCK, "one tag per block");
        let allows_plain = !self.is_strict.load(SeqCst);
        if allows_plain && tags.iter().all(BlockTag::is_plain) {
            return Ok(blocks);
        }
        let mut blocks = blocks.try_into_mut().unwrap_or_else(|shared| {
            let mut copy = self.buffers.get(shared.len());
            copy.copy_from_slice(&shared);
            copy
        });
        let mut last: Option<(Salt, Arc<LessSafeKey>)> = None;
        for ((lba, tag), block) in (first.0..).zip(tags).zip(blocks.as_chunks_mut::<BLOCK>().0) {
            let is_authentic = if tag.is_plain() {
                allows_plain
            } else {
                let (_, subkey) = match last.take().filter(|(salt, _)| *salt == tag.salt()) {
                    Some(same) => last.insert(same),
                    None => last.insert((tag.salt(), self.subkey(owner, tag.salt())?)),
                };
                decrypt(subkey, Lba(lba), tag, block).is_some()
            };
            if !is_authentic {
                return Err(VolumeError::Unauthentic { volume: self.volume, offset: lba * BLOCK_BYTES });
            }
        }
        Ok(blocks.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_types::crc32c;

    fn encryptor() -> Encryptor {
        let (key, salt) = (VolumeKey::new(&[1; 32]), [2; 12]);
        Encryptor { subkey: derive(&key, VolumeId(3), salt), salt, counters: 4..6 }
    }

    #[test]
    fn an_encrypted_block_keeps_its_bytes_and_is_bound_to_its_address() {
        let (mut encryptor, mut block) = (encryptor(), [5; BLOCK]);
        let tag = encryptor.encrypt(Lba(6), &mut block, false);
        assert_eq!([crc32c(&tag.0).0, crc32c(&block).0], [939_262_915, 2_228_911_380]);
        assert_eq!(decrypt(&encryptor.subkey, Lba(7), &tag, &mut block.clone()), None);
        assert_eq!((decrypt(&encryptor.subkey, Lba(6), &tag, &mut block), block), (Some(()), [5; BLOCK]));
    }

    #[test]
    fn the_golden_compressed_block_is_read() {
        let ciphertext =
            b"\x0e\x85\x4f\x36\x4b\xd1\x84\x48\xe5\x70\x99\xce\x83\x78\xaa\x09\x4a\x1c\x59\x3b\x6d\xde\xfa\x79\xa8\x85";
        let mac = b"\x62\xe5\x35\xc3\x03\x99\x3d\xa7\xd5\xdb\xcf\xbe\x98\x84\xa3\x0f";
        let (tag, mut block) = (BlockTag::new(Encoding::Compressed, 5, [2; 12]).with_mac(mac), [0; BLOCK]);
        block[..ciphertext.len()].copy_from_slice(ciphertext);
        block[LENGTH_AT] = ciphertext.len() as u8;
        assert_eq!((decrypt(&encryptor().subkey, Lba(6), &tag, &mut block), block), (Some(()), [5; BLOCK]));
    }
}
