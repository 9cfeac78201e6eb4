//! What makes bytes from a store believable: each object has a key of its own, derived from the repository's, from its
//! name and from random bytes in its header. With it its pieces are encrypted, or hashed where the user has no key.

use super::{Fault, VERSION};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

/// Bytes before the first piece.
pub const HEADER_BYTES: usize = 32;
/// Bytes that each piece has more than what it guards.
pub const TAG_BYTES: usize = 16;
/// Random bytes of an object.
pub const SALT_BYTES: usize = 24;

const VERSION_AT: usize = 4;
const FLAGS_AT: usize = VERSION_AT + 2;
const SALT_AT: usize = FLAGS_AT + 2;
const ENCRYPTED: u16 = 1;
const CONTEXT: &str = "xsan backup 1: key of an object";

const _: () = assert!(SALT_AT + SALT_BYTES == HEADER_BYTES);

/// What an object is; its first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Changed blocks.
    Pack,
    /// Part of a run.
    Part,
    /// Root of a backup, or a tombstone.
    Root,
    /// Draft of a backup.
    Draft,
    /// Record of a guest's backup.
    Guest,
    /// The lock policy, or the receipt of a locked backup.
    Lock,
    /// Files of a guest's backup.
    GuestFiles,
}

impl Kind {
    fn magic(self) -> [u8; 4] {
        match self {
            Self::Pack => *b"XBPK",
            Self::Part => *b"XBIX",
            Self::Root => *b"XBRT",
            Self::Draft => *b"XBDR",
            Self::Guest => *b"XBGU",
            Self::Lock => *b"XBLK",
            Self::GuestFiles => *b"XBGF",
        }
    }
}

/// What the objects of a repository are guarded with.
#[derive(Clone)]
pub struct RepositoryKey {
    /// Identity of the repository.
    pub id: u128,
    /// Secret if `encrypts`, else zeroes.
    pub secret: [u8; 32],
    /// Whether the user has given a key.
    pub encrypts: bool,
}

/// The key of one object.
pub enum ObjectKey {
    /// Pieces are encrypted.
    Encrypted(Box<LessSafeKey>),
    /// Pieces have a keyed hash.
    Hashed([u8; 32]),
}

impl RepositoryKey {
    fn object(&self, header: &[u8; HEADER_BYTES], name: &str) -> ObjectKey {
        let mut hasher = blake3::Hasher::new_derive_key(CONTEXT);
        hasher.update(&self.secret).update(&self.id.to_le_bytes()).update(header).update(name.as_bytes());
        let key = *hasher.finalize().as_bytes();
        if !self.encrypts {
            return ObjectKey::Hashed(key);
        }
        let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has the algorithm's length");
        ObjectKey::Encrypted(Box::new(LessSafeKey::new(key)))
    }

    /// The key of an object, from its first bytes.
    pub fn open(&self, kind: Kind, name: &str, object: &[u8]) -> Result<ObjectKey, Fault> {
        let header: &[u8; HEADER_BYTES] = object.first_chunk().ok_or(Fault::Short)?;
        if header[..VERSION_AT] != kind.magic() {
            return Err(Fault::Magic);
        }
        match u16::from_le_bytes([header[VERSION_AT], header[VERSION_AT + 1]]) {
            VERSION => Ok(self.object(header, name)),
            other => Err(Fault::Version(other)),
        }
    }
}

/// The number of a piece is its nonce: the key is used for this object alone.
fn nonce(piece: u32) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..4].copy_from_slice(&piece.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn hash(key: &[u8; 32], piece: u32, bytes: &[u8]) -> [u8; TAG_BYTES] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(&piece.to_le_bytes()).update(bytes);
    *hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes")
}

impl ObjectKey {
    fn lock(&self, piece: u32, bytes: &mut [u8]) -> [u8; TAG_BYTES] {
        match self {
            Self::Hashed(key) => hash(key, piece, bytes),
            Self::Encrypted(key) => {
                let tag = key.seal_in_place_separate_tag(nonce(piece), Aad::empty(), bytes);
                tag.expect("a piece is not too long").as_ref().try_into().expect("a tag has 16 bytes")
            }
        }
    }

    /// What a piece guards, if it is the one that was written.
    pub fn unlock<'a>(&self, piece: u32, guarded: &'a mut [u8]) -> Result<&'a [u8], Fault> {
        let length = guarded.len().checked_sub(TAG_BYTES).ok_or(Fault::Short)?;
        match self {
            Self::Encrypted(key) => {
                key.open_in_place(nonce(piece), Aad::empty(), guarded).map(|bytes| &*bytes).map_err(|_| Fault::Content)
            }
            Self::Hashed(key) => {
                let (bytes, tag) = guarded.split_at(length);
                if hash(key, piece, bytes) == tag { Ok(bytes) } else { Err(Fault::Content) }
            }
        }
    }
}

/// An object while it is written.
pub struct Guarded {
    bytes: Vec<u8>,
    key: ObjectKey,
}

impl Guarded {
    /// `salt` must be random: the same key would be used twice otherwise. `content_bytes` are reserved.
    pub fn new(key: &RepositoryKey, kind: Kind, name: &str, salt: [u8; SALT_BYTES], content_bytes: usize) -> Self {
        let mut header = [0; HEADER_BYTES];
        header[..VERSION_AT].copy_from_slice(&kind.magic());
        header[VERSION_AT..FLAGS_AT].copy_from_slice(&VERSION.to_le_bytes());
        header[FLAGS_AT..SALT_AT].copy_from_slice(&(u16::from(key.encrypts) * ENCRYPTED).to_le_bytes());
        header[SALT_AT..].copy_from_slice(&salt);
        let mut bytes = Vec::with_capacity(HEADER_BYTES + content_bytes);
        bytes.extend_from_slice(&header);
        Self { bytes, key: key.object(&header, name) }
    }

    /// Leaves room for a piece of so many bytes, whose content is known later.
    pub fn reserve(&mut self, content_bytes: usize) {
        self.bytes.resize(self.bytes.len() + content_bytes + TAG_BYTES, 0);
    }

    /// Appends a piece with what `write` writes, and answers its length with the tag.
    pub fn piece(&mut self, number: u32, write: impl FnOnce(&mut Vec<u8>)) -> usize {
        let start = self.bytes.len();
        write(&mut self.bytes);
        let tag = self.key.lock(number, &mut self.bytes[start..]);
        self.bytes.extend_from_slice(&tag);
        self.bytes.len() - start
    }

    /// Puts a piece where space was left first, directly behind the header.
    pub fn fill_first(&mut self, number: u32, content: &[u8]) {
        let (place, rest) = self.bytes[HEADER_BYTES..].split_at_mut(content.len());
        place.copy_from_slice(content);
        let tag = self.key.lock(number, place);
        rest[..TAG_BYTES].copy_from_slice(&tag);
    }

    /// The object as it is stored.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(encrypts: bool) -> RepositoryKey {
        RepositoryKey { id: 7, secret: [u8::from(encrypts); 32], encrypts }
    }

    fn object(key: &RepositoryKey, salt: u8) -> Vec<u8> {
        let mut object = Guarded::new(key, Kind::Root, "a/b", [salt; SALT_BYTES], 0);
        object.piece(0, |bytes| bytes.extend_from_slice(b"first piece"));
        object.piece(1, |bytes| bytes.extend_from_slice(b"second piece"));
        object.finish()
    }

    fn first_piece(key: &RepositoryKey, kind: Kind, name: &str, object: &[u8], number: u32) -> Result<Vec<u8>, Fault> {
        let opened = key.open(kind, name, object)?;
        opened.unlock(number, &mut object[HEADER_BYTES..][..11 + TAG_BYTES].to_vec()).map(<[u8]>::to_vec)
    }

    #[test]
    fn a_piece_is_believed_only_where_it_was_written() {
        for key in [key(false), key(true)] {
            let object = object(&key, 3);
            assert_eq!(first_piece(&key, Kind::Root, "a/b", &object, 0).unwrap(), b"first piece");
            assert_eq!(first_piece(&key, Kind::Root, "a/c", &object, 0), Err(Fault::Content));
            assert_eq!(first_piece(&key, Kind::Root, "a/b", &object, 1), Err(Fault::Content));
            assert_eq!(first_piece(&key, Kind::Pack, "a/b", &object, 0), Err(Fault::Magic));
            let other = RepositoryKey { id: 8, ..key.clone() };
            assert_eq!(first_piece(&other, Kind::Root, "a/b", &object, 0), Err(Fault::Content));
        }
    }

    #[test]
    fn every_changed_bit_is_noticed() {
        for key in [key(false), key(true)] {
            let sound = object(&key, 3);
            for bit in 0..(HEADER_BYTES + 11 + TAG_BYTES) * 8 {
                let mut damaged = sound.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(first_piece(&key, Kind::Root, "a/b", &damaged, 0).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn the_same_content_never_looks_the_same() {
        let (one, other) = (object(&key(true), 3), object(&key(true), 4));
        assert!(one[HEADER_BYTES..].iter().zip(&other[HEADER_BYTES..]).filter(|(a, b)| a == b).count() < 10);
        assert!(!one.windows(5).any(|window| window == b"piece"));
    }
}
