//! The tags of encrypted blocks (docs/format/segment.md, docs/design/security.md#encryption), and the pages of a footer that hold them. Pure.
//!
//! A tag has all that decryption needs besides the key and the block's address. It moves with its block, like the checksum.

use super::compressed::prove;
use super::footer::{FOOTER_MAGIC, FOOTER_VERSION_TAGS, Footer};
use super::record::EntryKind;
use xsan_types::{BLOCK_BYTES, SegmentName};

const PAGE: usize = BLOCK_BYTES as usize;
/// Bytes of a tag.
pub const TAG_BYTES: usize = 32;
/// Tags on one page.
pub const PAGE_TAGS: u32 = 126;
/// The counter of a tag is below this.
pub const COUNTER_MAX: u32 = 1 << 24;
const PAGE_HEADER: usize = 60;
const PAGE_COUNT_AT: usize = 48;

const _: () = assert!(PAGE_HEADER + PAGE_TAGS as usize * TAG_BYTES + 4 == PAGE);

/// Random bytes from which a subkey is derived.
pub type Salt = [u8; 12];

/// How an encrypted block is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// All of it is ciphertext.
    Encrypted = 1,
    /// It was compressed first: ciphertext, zeroes, and the length of the ciphertext.
    Compressed = 2,
}

/// Encoding, counter, salt and authentication code of a block. That of a plain block is all zeroes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockTag(pub [u8; TAG_BYTES]);

impl BlockTag {
    /// A tag that still lacks its authentication code.
    pub(crate) fn new(encoding: Encoding, counter: u32, salt: Salt) -> Self {
        let mut bytes = [0; TAG_BYTES];
        bytes[..4].copy_from_slice(&(counter << 8 | encoding as u32).to_le_bytes());
        bytes[4..16].copy_from_slice(&salt);
        Self(bytes)
    }

    pub(crate) fn with_mac(mut self, mac: &[u8]) -> Self {
        self.0[16..].copy_from_slice(mac);
        self
    }

    /// Whether the block is not encrypted.
    pub fn is_plain(&self) -> bool {
        self.0 == [0; TAG_BYTES]
    }

    pub(crate) fn encoding(&self) -> Option<Encoding> {
        [Encoding::Encrypted, Encoding::Compressed].into_iter().find(|encoding| *encoding as u8 == self.0[0])
    }

    /// The encoding and the counter.
    pub fn nonce(&self) -> [u8; 4] {
        self.field(0)
    }

    /// The salt of its subkey.
    pub fn salt(&self) -> Salt {
        self.field(4)
    }

    pub(crate) fn mac(&self) -> [u8; 16] {
        self.field(16)
    }

    fn field<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("a field lies inside the tag")
    }
}

/// The tags of the blocks of a record or a segment, by position. It takes no memory while all blocks are plain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tags(Vec<BlockTag>);

impl Tags {
    /// Whether no block is encrypted.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tag of any position.
    pub fn get(&self, position: u32) -> BlockTag {
        self.0.get(position as usize).copied().unwrap_or_default()
    }

    /// Sets the tag of a block that has just been encrypted. That of a plain block is ignored.
    pub fn set(&mut self, position: u32, tag: BlockTag) {
        if !tag.is_plain() {
            self.0.resize(self.0.len().max(position as usize + 1), BlockTag::default());
            self.0[position as usize] = tag;
        }
    }

    /// Adds `other`, whose blocks lie at `positions`.
    pub fn insert(&mut self, positions: impl Iterator<Item = u32>, other: &Self) {
        other.0.iter().zip(positions).for_each(|(tag, position)| self.set(position, *tag));
    }

    /// The tags of these positions, in their order.
    #[must_use]
    pub fn select(&self, positions: impl Iterator<Item = u32>) -> Self {
        if self.is_empty() { Self::default() } else { positions.map(|position| self.get(position)).collect() }
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        bytes.as_chunks().0.iter().copied().map(BlockTag).collect()
    }
}

impl FromIterator<BlockTag> for Tags {
    fn from_iter<I: IntoIterator<Item = BlockTag>>(tags: I) -> Self {
        let mut all = Self::default();
        (0..).zip(tags).for_each(|(position, tag)| all.set(position, tag));
        all
    }
}

/// Which data blocks of a sealed segment are encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protection {
    /// None, and its footer has no tags.
    #[default]
    Plain = 0,
    /// All.
    Encrypted = 1,
    /// Some: encryption was enabled while it was written.
    Mixed = 2,
}

impl Protection {
    /// That of a segment with this footer.
    pub fn of(footer: &Footer) -> Self {
        let encrypted = footer.tags.0.iter().filter(|tag| !tag.is_plain()).count() as u64;
        let data = footer.entries.iter().filter(|entry| entry.kind == EntryKind::Data).map(|entry| entry.count);
        match encrypted {
            0 => Self::Plain,
            _ if encrypted == data.sum::<u64>() => Self::Encrypted,
            _ => Self::Mixed,
        }
    }
}

/// Bytes of the pages that hold the tags of so many positions.
pub fn tag_page_bytes(positions: usize) -> usize {
    positions.div_ceil(PAGE_TAGS as usize) * PAGE
}

/// The first pages of the footer of a segment with so many positions, if it has tags. Each can be read and verified by itself.
pub(super) fn encode_pages(segment: SegmentName, positions: u32, tags: &Tags) -> Vec<u8> {
    let count = if tags.is_empty() { 0 } else { positions.div_ceil(PAGE_TAGS) };
    let mut pages = vec![0; count as usize * PAGE];
    for (number, page) in (0..).zip(pages.as_chunks_mut::<PAGE>().0) {
        page[..4].copy_from_slice(&FOOTER_MAGIC.to_le_bytes());
        page[4..6].copy_from_slice(&FOOTER_VERSION_TAGS.to_le_bytes());
        page[8..40].copy_from_slice(&segment.to_bytes());
        page[PAGE_COUNT_AT..][..4].copy_from_slice(&count.to_le_bytes());
        for (position, slot) in (number * PAGE_TAGS..).zip(page[PAGE_HEADER..].as_chunks_mut::<TAG_BYTES>().0) {
            slot.copy_from_slice(&tags.get(position).0);
        }
        prove(segment, positions + number, page);
    }
    pages
}

/// The tag pages with which a footer begins, and the rest. `None`: it does not begin with one.
pub(super) fn split_pages(footer: &[u8]) -> Option<(&[u8], &[u8])> {
    tags_on_page(footer.get(..PAGE)?)?;
    let count = u32::from_le_bytes(*footer[PAGE_COUNT_AT..].first_chunk()?);
    footer.split_at_checked((count as usize).checked_mul(PAGE)?)
}

/// The [`PAGE_TAGS`] tags on a verified page. `None`: it is no such page.
pub fn tags_on_page(page: &[u8]) -> Option<&[[u8; TAG_BYTES]]> {
    let is_known = page.len() == PAGE
        && page.starts_with(&FOOTER_MAGIC.to_le_bytes())
        && page[4..6] == FOOTER_VERSION_TAGS.to_le_bytes();
    is_known.then(|| page[PAGE_HEADER..].as_chunks().0)
}

/// The tags of so many positions. `None`: these are not their pages.
pub(super) fn decode_pages(pages: &[u8], positions: usize) -> Option<Tags> {
    let lists: Vec<_> = pages.chunks(PAGE).map(tags_on_page).collect::<Option<_>>()?;
    let tags = lists.into_iter().flatten().take(positions).copied().map(BlockTag);
    (pages.len() == tag_page_bytes(positions)).then(|| tags.collect())
}
