//! Cluster keys, their text form, and the wrapping of volume keys. Bytes: docs/format/keys.md.

use data_encoding::HEXLOWER_PERMISSIVE;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use std::fmt::{self, Write};
use std::str::FromStr;
use xsan_env::input;
use xsan_types::{ClusterId, VolumeId};
use zeroize::Zeroizing;

/// The size of a cluster key and of a volume key.
pub const KEY_BYTES: usize = 32;
/// Most keys in one file.
pub const KEYS_MAX: usize = 16;

/// The key of one volume. It has no `Debug` and no `Serialize`.
pub struct VolumeKey(pub Zeroizing<[u8; KEY_BYTES]>);

impl VolumeKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self(random())
    }
}

fn random<const N: usize>() -> Zeroizing<[u8; N]> {
    let mut bytes = Zeroizing::new([0; N]);
    SystemRandom::new().fill(&mut *bytes).expect("the kernel provides random bytes");
    bytes
}

/// Identifies a cluster key, and reveals nothing about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyId([u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl FromStr for KeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // The text is not quoted: it may be a key that was pasted by mistake.
        let bytes = from_hex(text.as_bytes()).ok_or("a key ID has 16 hexadecimal digits; see `xsan key status`")?;
        Ok(Self(*bytes))
    }
}

fn from_hex<const N: usize>(text: &[u8]) -> Option<Zeroizing<[u8; N]>> {
    let mut bytes = Zeroizing::new([0; N]);
    (text.len() == 2 * N && HEXLOWER_PERMISSIVE.decode_mut(text, &mut *bytes).is_ok()).then_some(bytes)
}

/// A volume key, encrypted with a cluster key for one volume of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    /// The cluster key that unwraps it.
    pub cluster_key: KeyId,
    nonce: [u8; NONCE_LEN],
    ciphertext: [u8; KEY_BYTES],
    tag: [u8; 16],
}

/// A key that wraps volume keys. It has no `Debug` and no `Serialize`.
pub struct ClusterKey(Zeroizing<[u8; KEY_BYTES]>);

impl ClusterKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self(random())
    }

    /// Parses the content of a key file: one key per line. Empty lines and comments are ignored.
    ///
    /// # Errors
    /// What is wrong, without quoting the text.
    pub fn parse_all(text: &[u8]) -> Result<Vec<Self>, String> {
        // Not `input::decode_text`: a comment may contain any bytes, and every copy must be erased.
        let text = Zeroizing::new(encoding_rs::UTF_8.decode(text).0.into_owned());
        let lines = text.trim_end_matches('\x1a').lines().flat_map(|line| line.split('\r'));
        let lines = (1_usize..).zip(lines.map(|line| Zeroizing::new(input::token(line))));
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let parse = |(number, line): (usize, Zeroizing<String>)| {
            let expected = if line.contains('\0') { "UTF-8 text" } else { "a key of 64 hexadecimal digits" };
            from_hex(line.as_bytes()).map(Self).ok_or_else(|| format!("line {number} is not {expected}"))
        };
        let keys: Vec<Self> = lines.take(KEYS_MAX + 1).map(parse).collect::<Result<_, _>>()?;
        match keys.len() {
            0 => Err("it contains no key".to_owned()),
            1..=KEYS_MAX => Ok(keys),
            _ => Err(format!("it contains more than {KEYS_MAX} keys")),
        }
    }

    /// Its lines in a key file: a comment with its ID, and the key.
    pub fn text(&self) -> Zeroizing<String> {
        // With enough capacity, no copy is left in freed memory.
        let mut text = Zeroizing::new(String::with_capacity(128));
        let _ = writeln!(text, "# XSAN cluster key {}", self.id());
        HEXLOWER_PERMISSIVE.encode_append(&self.0[..], &mut text);
        text.push('\n');
        text
    }

    /// The bytes that add this key to a key file with the content `file`.
    ///
    /// # Errors
    /// Why the file cannot take it, without quoting the text.
    pub fn addition_to(&self, file: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        if !file.is_empty() && Self::parse_all(file)?.len() == KEYS_MAX {
            return Err(format!("it already has {KEYS_MAX} keys"));
        }
        let separator = if file.is_empty() || file.ends_with(b"\n") { "" } else { "\n" };
        let addition = Zeroizing::new([separator, &self.text()].concat().into_bytes());
        // An unreadable file would take all encrypted volumes offline.
        match Self::parse_all(&Zeroizing::new([file, &addition[..]].concat())) {
            Ok(keys) if keys.last().map(Self::id) == Some(self.id()) => Ok(addition),
            _ => Err("it would become unreadable; save it as UTF-8 first".to_owned()),
        }
    }

    fn derive(&self, purpose: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*self.0), purpose.as_bytes())
    }

    /// Its ID.
    pub fn id(&self) -> KeyId {
        KeyId(*self.derive("xsan cluster key id v1").as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, self.derive("xsan key wrapping v1").as_ref());
        LessSafeKey::new(key.expect("SHA-256 has 32 bytes"))
    }

    /// Encrypts the key of a volume.
    pub fn wrap(&self, key: &VolumeKey, cluster: ClusterId, volume: VolumeId) -> WrappedKey {
        let (nonce, mut ciphertext) = (*random::<NONCE_LEN>(), *key.0);
        let context = context(cluster, volume);
        let tag =
            self.cipher().seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), context, &mut ciphertext);
        let tag = tag.expect("a key is short").as_ref().try_into().expect("a GCM tag has 16 bytes");
        WrappedKey { cluster_key: self.id(), nonce, ciphertext, tag }
    }

    /// Decrypts the key of a volume; `None` if it was wrapped by another key or for another volume, or is damaged.
    pub fn unwrap(&self, wrapped: &WrappedKey, cluster: ClusterId, volume: VolumeId) -> Option<VolumeKey> {
        let mut key = Zeroizing::new(wrapped.ciphertext);
        let (nonce, tag) = (Nonce::assume_unique_for_key(wrapped.nonce), Tag::from(wrapped.tag));
        self.cipher().open_in_place_separate_tag(nonce, context(cluster, volume), tag, &mut *key, 0..).ok()?;
        Some(VolumeKey(key))
    }
}

fn context(cluster: ClusterId, volume: VolumeId) -> Aad<Vec<u8>> {
    Aad::from([&cluster.0.to_le_bytes()[..], &volume.0.to_le_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
    /// The example of docs/format/keys.md.
    const WRAPPED: &str = "110fa575ee3fa1fd070707070707070707070707\
        90a87532d8b341a36dc2c3195928b2d6f4cf01721d7f29a078d238795cb6363f5d2078b135e59252c17f1e50d67d4d26";

    #[test]
    fn the_documented_wrapped_key_opens_only_for_its_volume_and_only_undamaged() {
        let key = ClusterKey::parse_all(KEY.as_bytes()).unwrap().remove(0);
        let bytes = *from_hex::<68>(WRAPPED.as_bytes()).unwrap();
        let wrapped: WrappedKey = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(postcard::to_vec(&wrapped).unwrap(), bytes);
        assert_eq!((wrapped.cluster_key, WRAPPED[..16].parse()), (key.id(), Ok(key.id())));
        assert_eq!(*key.unwrap(&wrapped, ClusterId(1), VolumeId(2)).unwrap().0, [0x42; KEY_BYTES]);

        assert!(key.unwrap(&wrapped, ClusterId(1), VolumeId(3)).is_none());
        assert!(key.unwrap(&wrapped, ClusterId(2), VolumeId(2)).is_none());
        assert!(ClusterKey::generate().unwrap(&wrapped, ClusterId(1), VolumeId(2)).is_none());
        for at in 8..bytes.len() {
            let mut damaged = bytes;
            damaged[at] ^= 1;
            assert!(key.unwrap(&postcard::from_bytes(&damaged).unwrap(), ClusterId(1), VolumeId(2)).is_none());
        }
    }

    #[test]
    fn a_key_file_is_read_as_editors_save_it_and_extended_only_if_it_stays_readable() {
        let (old, new) = (ClusterKey::parse_all(KEY.as_bytes()).unwrap().remove(0), ClusterKey::generate());
        let ids = |file: &[u8]| ClusterKey::parse_all(file).unwrap().iter().map(ClusterKey::id).collect::<Vec<_>>();
        let windows = format!("\u{feff}# für\r\n{KEY}\r\n");
        let files: [Vec<u8>; 5] = [
            windows.as_bytes().into(),
            format!("# für\r{KEY}\r").into(),
            format!(" \u{201c}{} {}\u{201d}\u{a0}", &KEY[..32], &KEY[32..]).into(),
            [b"# f\xfcr\n", KEY.as_bytes()].concat(),
            [b"\xef\xbb\xbf# f\xfcr\n", KEY.as_bytes()].concat(),
        ];
        for file in files {
            assert_eq!(ids(&file), [old.id()], "{file:?}");
            let addition = new.addition_to(&file).unwrap();
            assert_eq!(ids(&[&file[..], &addition[..]].concat()), [old.id(), new.id()], "{file:?}");
        }
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let utf16: Vec<u8> = windows.encode_utf16().flat_map(unit).collect();
            assert_eq!(ids(&utf16), [old.id()]);
            assert!(new.addition_to(&utf16).is_err_and(|error| error.contains("save it as UTF-8")));
            assert!(ClusterKey::parse_all(&utf16[2..]).is_err_and(|error| error.ends_with("is not UTF-8 text")));
        }
        assert_eq!(*new.addition_to(b"").unwrap(), new.text().as_bytes());
        assert!(new.addition_to(format!("{KEY}\n\x1a").as_bytes()).is_err());
    }

    #[test]
    fn a_key_file_is_read_back_and_its_errors_quote_nothing() {
        let keys = [ClusterKey::generate(), ClusterKey::generate()];
        let text = format!("\u{feff}{}\n {}", *keys[0].text(), keys[1].text().to_uppercase().replace('\n', "\r\n"));
        let read = ClusterKey::parse_all(text.as_bytes()).unwrap();
        assert!(read.iter().map(ClusterKey::id).eq(keys.iter().map(ClusterKey::id)));

        let error = |text: String| ClusterKey::parse_all(text.as_bytes()).err().unwrap();
        for wrong in [&KEY[1..], &format!("{KEY}0"), &KEY.replace('a', "g")] {
            assert_eq!(error(format!("{KEY}\n{wrong}")), "line 2 is not a key of 64 hexadecimal digits");
        }
        assert_eq!(error("# nothing\n".into()), "it contains no key");
        assert_eq!(error(format!("{KEY}\n").repeat(KEYS_MAX + 1)), "it contains more than 16 keys");
    }
}
