//! The first object of a repository: who it is, and its key, locked by the user's.

use super::codec::Reader;
use super::guard::RepositoryKey;
use super::{Fault, VERSION, key_text};
use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use std::fmt;

const MAGIC: [u8; 4] = *b"XBHD";
const ENCRYPTED: u16 = 1;
const SALT_BYTES: usize = 16;
const ID_AT: usize = 8;
const SALT_AT: usize = ID_AT + 16;
const KEY_AT: usize = SALT_AT + SALT_BYTES;
const TAG_AT: usize = KEY_AT + 32;
const HASH_AT: usize = TAG_AT + 16;
/// Bytes of the object.
pub const HEAD_BYTES: usize = HASH_AT + 32;

/// Argon2id with 64 MiB, three passes and one lane: the second choice of RFC 9106, for machines that have other work. Part of
/// the version: numbers from the store would tell how much memory to take.
const MEMORY_KIB: u32 = 64 << 10;
const PASSES: u32 = 3;
const LANES: u32 = 1;

/// What a user encrypts backups with: a passphrase, or the content of a file.
#[derive(Clone, Eq)]
pub struct UserKey(Vec<u8>);

impl PartialEq for UserKey {
    fn eq(&self, other: &Self) -> bool {
        self.secret() == other.secret()
    }
}

impl fmt::Debug for UserKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UserKey")
    }
}

impl UserKey {
    /// Ends of lines behind it do not count, since editors add them. `None` if nothing is left.
    pub fn new(bytes: &[u8]) -> Option<Self> {
        Some(Self(bytes.to_vec())).filter(|key| !key.secret().is_empty())
    }

    /// The bytes that count.
    fn secret(&self) -> &[u8] {
        let end = self.0.iter().rposition(|byte| !b"\r\n".contains(byte));
        &self.0[..end.map_or(0, |last| last + 1)]
    }

    /// Whether it has no text besides a byte order mark and white space.
    pub fn is_blank(&self) -> bool {
        key_text::text(&self.0).is_some_and(|text| text.trim().is_empty())
    }

    /// This key, and then the same text as other editors save it.
    pub(crate) fn forms(&self) -> Vec<Self> {
        let mut forms = vec![self.clone()];
        let files = key_text::text(&self.0).map(|text| key_text::forms(&text)).unwrap_or_default();
        for form in files.iter().filter_map(|bytes| Self::new(bytes)) {
            if !forms.contains(&form) {
                forms.push(form);
            }
        }
        forms
    }

    fn lock(&self, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
        let params = Params::new(MEMORY_KIB, PASSES, LANES, Some(32)).expect("the numbers are in Argon2's bounds");
        let mut key = [0; 32];
        let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon.hash_password_into(self.secret(), salt, &mut key).expect("the lengths are in Argon2's bounds");
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has the algorithm's length"))
    }
}

/// A head whose bytes are sound.
pub struct Head {
    bytes: [u8; HEAD_BYTES],
    /// Identity of the repository.
    pub id: u128,
    /// Whether a key is needed.
    pub encrypts: bool,
}

impl Head {
    /// The head of a new repository, with its key. The random numbers must be.
    pub fn make(id: u128, salt: u128, secret: [u8; 32], user: Option<&UserKey>) -> (Vec<u8>, RepositoryKey) {
        let mut bytes = [0; HEAD_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());
        bytes[6..ID_AT].copy_from_slice(&(u16::from(user.is_some()) * ENCRYPTED).to_le_bytes());
        bytes[ID_AT..SALT_AT].copy_from_slice(&id.to_le_bytes());
        if let Some(user) = user {
            let salt = salt.to_le_bytes();
            bytes[SALT_AT..KEY_AT].copy_from_slice(&salt);
            let (before, rest) = bytes.split_at_mut(KEY_AT);
            let locked = &mut rest[..32];
            locked.copy_from_slice(&secret);
            // The salt is new, so the lock is, and 0 is used once.
            let tag = user.lock(&salt).seal_in_place_separate_tag(nonce(), Aad::from(&*before), locked);
            rest[32..48].copy_from_slice(tag.expect("32 bytes are not too many").as_ref());
        }
        let hash = blake3::hash(&bytes[..HASH_AT]);
        bytes[HASH_AT..].copy_from_slice(hash.as_bytes());
        let encrypts = user.is_some();
        (bytes.to_vec(), RepositoryKey { id, secret: if encrypts { secret } else { [0; 32] }, encrypts })
    }

    /// Checks the bytes. The hash tells damage from a wrong key, no more.
    pub fn read(bytes: &[u8]) -> Result<Self, Fault> {
        let mut reader = Reader(bytes);
        if bytes.len() < ID_AT {
            return Err(Fault::Short);
        }
        if reader.read::<[u8; 4]>()? != MAGIC {
            return Err(Fault::Magic);
        }
        match u16::from_le_bytes(reader.read()?) {
            VERSION => {}
            other => return Err(Fault::Version(other)),
        }
        let bytes: [u8; HEAD_BYTES] = bytes.try_into().map_err(|_| Fault::Size)?;
        if blake3::hash(&bytes[..HASH_AT]).as_bytes()[..] != bytes[HASH_AT..] {
            return Err(Fault::Content);
        }
        let encrypts = match u16::from_le_bytes(reader.read()?) {
            0 => false,
            ENCRYPTED => true,
            _ => return Err(Fault::Value("flags")),
        };
        Ok(Self { bytes, id: u128::from_le_bytes(reader.read()?), encrypts })
    }

    /// The repository's key; `None` if the user's does not open it. Takes a tenth of a second and 64 MiB.
    pub fn unlock(&self, user: &UserKey) -> Option<RepositoryKey> {
        let (before, rest) = self.bytes.split_at(KEY_AT);
        let salt = before[SALT_AT..].try_into().ok()?;
        let mut locked: [u8; 48] = *rest.first_chunk()?;
        let secret = user.lock(salt).open_in_place(nonce(), Aad::from(before), &mut locked).ok()?;
        Some(RepositoryKey { id: self.id, secret: (*secret).try_into().ok()?, encrypts: true })
    }

    /// The key of a repository without encryption.
    pub fn open(&self) -> RepositoryKey {
        RepositoryKey { id: self.id, secret: [0; 32], encrypts: false }
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_that_locked_it_opens_a_repository() {
        let user = UserKey::new(b"correct horse\n").unwrap();
        let (bytes, key) = Head::make(7, 8, [9; 32], Some(&user));
        let head = Head::read(&bytes).unwrap();
        assert!(head.encrypts);
        let opened = head.unlock(&UserKey::new(b"correct horse").unwrap()).unwrap();
        assert_eq!((opened.id, opened.secret, key.secret), (7, [9; 32], [9; 32]));
        assert!(head.unlock(&UserKey::new(b"Correct horse").unwrap()).is_none());
        assert!(!bytes.windows(8).any(|window| window == [9; 8]));
        assert!(UserKey::new(b"\r\n").is_none() && UserKey::new(b"").is_none());
    }

    #[test]
    fn a_damaged_head_is_not_taken_for_a_wrong_key() {
        let (bytes, _) = Head::make(7, 8, [9; 32], None);
        assert!(Head::read(&bytes).is_ok_and(|head| !head.encrypts));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(Head::read(&damaged).is_err(), "byte {at}");
        }
        assert!(matches!(Head::read(&bytes[..HEAD_BYTES - 1]), Err(Fault::Size)));
        let newer = [&bytes[..4], &[2, 0], &bytes[6..]].concat();
        assert!(matches!(Head::read(&newer), Err(Fault::Version(2))));
    }
}
