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
#[derive(Clone)]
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

    /// What a new repository is locked with: the decoded text, or the bytes of a binary file.
    fn canonical(&self) -> Self {
        let text = key_text::text(&self.0).and_then(|text| Self::new(key_text::canonical(&text).as_bytes()));
        text.unwrap_or_else(|| self.clone())
    }

    /// That, this key as it is, and then the same text as other editors save it.
    pub(crate) fn forms(&self) -> Vec<Self> {
        let mut forms = vec![self.canonical(), self.clone()];
        forms.dedup();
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
        let encrypts = user.is_some();
        let (salt, secret) = if encrypts { (salt.to_le_bytes(), secret) } else { Default::default() };
        let flags = u16::from(encrypts) * ENCRYPTED;
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &flags.to_le_bytes(), &id.to_le_bytes(), &salt].concat();
        let mut locked = secret.to_vec();
        if let Some(user) = user {
            // The salt is new, so the lock is, and 0 is used once.
            let user = if key_text::is_lossy(&user.0) { user.clone() } else { user.canonical() };
            let sealed = user.lock(&salt).seal_in_place_append_tag(nonce(), Aad::from(&bytes), &mut locked);
            sealed.expect("32 bytes are not too many");
        }
        bytes.extend(locked);
        bytes.resize(HASH_AT, 0);
        bytes.extend(*blake3::hash(&bytes).as_bytes());
        (bytes, RepositoryKey { id, secret, encrypts })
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
    fn a_new_repository_is_locked_with_the_decoded_text() {
        let (bytes, _) = Head::make(7, 8, [9; 32], UserKey::new(b" gr\xfcn \r\n").as_ref());
        assert!(Head::read(&bytes).unwrap().unlock(&UserKey::new("grün".as_bytes()).unwrap()).is_some());
    }

    #[test]
    fn bytes_that_cannot_be_decoded_stay_a_part_of_the_key() {
        let (own, other) = (UserKey::new(b"\xef\xbb\xbfgr\xfcn"), UserKey::new(b"\xef\xbb\xbfgr\xe4n"));
        let head = Head::read(&Head::make(7, 8, [9; 32], own.as_ref()).0).unwrap();
        assert!(head.unlock(&own.unwrap()).is_some() && head.unlock(&other.unwrap().canonical()).is_none());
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
