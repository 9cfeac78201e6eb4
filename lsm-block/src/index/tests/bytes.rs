//! Bytes of pages and roots: golden ones are read and written alike, damaged ones are refused, forged ones do no harm.
#![allow(clippy::disallowed_methods, reason = "writes its own golden file on demand")]

use super::super::format::*;
use super::super::origins::Origin;
use super::*;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use xsan_types::crc32c;

const AT: Location = Location { volume: VOLUME, number: 0x0102, offset: 3 };
const HEX_BYTES_PER_LINE: usize = 32;

fn leaf() -> [LeafRow; 4] {
    [
        [5, 0, 17, 2, 0xaabb_ccdd, 1, 1000],
        [6, 0, 17, 3, 0x1122_3344, 1, 1000],
        [9, 0, 0x1_0000, 0, 0, 1, 70_000],
        [1 << 40, 512, 18, 0, 0, 2, 7],
    ]
}

fn inner() -> [InnerRow; 2] {
    [[5, 17, 1, 4096, 0xdead_beef, 300], [1 << 33, 0x0101, 900, 111, 7, 1]]
}

fn live() -> [LiveRow; 2] {
    [
        [17, 1, 1, 4, 67_108_864, 67_000_000, 0xfeed_f00d, 16_000, 0, 1, 900, 0, 0],
        [18, 2, 1, 5, 8192, 4096, 3, 0, 0b10_0001, u64::MAX, u64::MAX, 2, 7],
    ]
}

fn page_ref(number: u64) -> PageRef {
    PageRef { number, offset: 9, bytes: 4000, crc: Crc32c(0x0403_0201) }
}

fn root() -> Root {
    let segment = |number, holes| IndexSegment { name: name(number), bytes: 1 << 20, live: 1 << 19, holes, held: 0 };
    let tree = |level, blocks| Tree {
        page: page_ref(0x0101),
        level,
        first: 5,
        end: 1 << 41,
        entries: 1_000_000,
        blocks,
        page_bytes: 1 << 24,
    };
    Root {
        border: 0x0100,
        horizon: Version { generation: Generation(2), sequence: Sequence(70_000) },
        segments: vec![segment(0x0101, 0b10), segment(0x0102, 0)],
        trees: vec![tree(0, 10), tree(3, 1_000_000)],
        live: vec![LivePage { page: page_ref(0x0102), rows: 2, first: 17 }],
        corrections: Vec::new(),
        origins: Vec::new(),
        holds: false,
        has_ages: false,
        has_packs: false,
        is_encrypted: false,
        clean_from: 0,
        unfetched: 0..0,
    }
}

/// Of a clone with a snapshot: its first index segment is another volume's, and kept for a pin.
fn root_with_pins() -> Root {
    let mut root = root();
    let origin = VolumeId(AT.volume.0 + 1);
    root.segments[0].name.volume = origin;
    (root.segments[0].live, root.segments[0].held) = (0, 0x0102);
    Root { origins: vec![Origin { volume: origin, last: 0x0101 }], holds: true, ..root }
}

/// Of a volume in a pool with a bucket.
fn root_with_ages() -> Root {
    Root { has_ages: true, ..root() }
}

fn root_with_encryption() -> Root {
    Root { is_encrypted: true, clean_from: 0x0102, ..root() }
}

fn correction() -> [CorrectionRow; 2] {
    [[17, 15_000], [18, 1]]
}

fn root_with_corrections() -> Root {
    let page =
        |offset, column| CorrectionPage { page: PageRef { offset, ..page_ref(0x0102) }, column, first: 17, last: 18 };
    Root { corrections: vec![page(10, 7), page(11, LIVE_NUMBER)], ..root_with_pins() }
}

fn written() -> BTreeMap<String, Vec<u8>> {
    let pages = [
        ("inner", encode(PageKind::Inner, 1, AT, &inner())),
        ("leaf", encode(PageKind::Leaf, 0, AT, &leaf())),
        ("live", encode(PageKind::Live, 0, AT, &live())),
        ("root", root().encode(AT)),
        ("correction", encode(PageKind::Correction, 0, AT, &correction())),
        ("root with corrections", root_with_corrections().encode(AT)),
        ("root with pins", root_with_pins().encode(AT)),
        ("root with ages", root_with_ages().encode(AT)),
        ("root with packs", Root { has_packs: true, ..root() }.encode(AT)),
        ("root with encryption", root_with_encryption().encode(AT)),
        ("root with a source", Root { unfetched: 7..1 << 32, ..root() }.encode(AT)),
    ];
    pages.into_iter().map(|(kind, bytes)| (kind.to_owned(), bytes)).collect()
}

/// Bytes by name, from `name:` and lines of hexadecimal digits.
fn golden(file: &str) -> BTreeMap<String, Vec<u8>> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/index/tests").join(file);
    if std::env::var_os("XSAN_GOLDEN").is_some_and(|wish| wish == "write") {
        let mut text = String::new();
        for (kind, bytes) in written() {
            writeln!(text, "{kind}:").unwrap();
            for line in bytes.chunks(HEX_BYTES_PER_LINE) {
                line.iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
                text.push('\n');
            }
        }
        std::fs::write(&path, text).unwrap();
    }
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut found: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    let mut kind = String::new();
    for line in text.lines() {
        match line.strip_suffix(':') {
            Some(name) => kind = name.to_owned(),
            None => {
                let bytes = (0..line.len() / 2).map(|at| u8::from_str_radix(&line[2 * at..2 * at + 2], 16).unwrap());
                found.entry(kind.clone()).or_default().extend(bytes);
            }
        }
    }
    found
}

fn parse(kind: &str, bytes: &[u8], at: Location) -> Result<(), PageError> {
    let (kind, level) = match kind {
        "leaf" => (PageKind::Leaf, 0),
        "inner" => (PageKind::Inner, 1),
        "live" => (PageKind::Live, 0),
        "correction" => (PageKind::Correction, 0),
        _ => return Root::parse(bytes, at).map(drop),
    };
    let page = Page::parse(bytes, kind, level, at)?;
    // Whatever passes can be read.
    for row in 0..page.rows() {
        match kind {
            PageKind::Leaf => drop((page.row::<LEAF_COLUMNS>(row), page.version(row))),
            PageKind::Inner => drop(page.child(row)),
            PageKind::Live => drop(page.row::<LIVE_COLUMNS>(row)),
            PageKind::Correction => drop(page.value(1, row)),
        }
    }
    [0, 6, u64::MAX].iter().for_each(|&lba| assert!(page.last_at_most(lba).is_none_or(|row| row < page.rows())));
    Ok(())
}

fn crc_at(kind: &str) -> usize {
    if kind.starts_with("root") { 124 } else { 44 }
}

/// As somebody would write it who knows the format.
fn with_right_checksum(kind: &str, mut bytes: Vec<u8>) -> Vec<u8> {
    let at = crc_at(kind);
    bytes[at..at + 4].fill(0);
    let crc = crc32c(&bytes);
    bytes[at..at + 4].copy_from_slice(&crc.0.to_le_bytes());
    bytes
}

#[test]
fn pages_and_roots_of_version_1_are_read_and_still_written_alike() {
    let bytes = golden("golden-v1.txt");
    let page = |name: &str, kind, level| Page::parse(&bytes[name], kind, level, AT).unwrap();
    let read = page("leaf", PageKind::Leaf, 0);
    assert_eq!((0..read.rows()).map(|row| read.row::<LEAF_COLUMNS>(row)).collect::<Vec<_>>(), leaf());
    let read = page("inner", PageKind::Inner, 1);
    assert_eq!((0..read.rows()).map(|row| read.row::<INNER_COLUMNS>(row)).collect::<Vec<_>>(), inner());
    let read = page("live", PageKind::Live, 0);
    assert_eq!((0..read.rows()).map(|row| read.row::<LIVE_COLUMNS>(row)).collect::<Vec<_>>(), live());
    assert_eq!(Root::parse(&bytes["root"], AT).unwrap(), root());
    assert_eq!(Root::parse(&bytes["root with pins"], AT).unwrap(), root_with_pins());
    assert_eq!(Root::parse(&bytes["root with ages"], AT).unwrap(), root_with_ages());
    assert_eq!(Root::parse(&bytes["root with encryption"], AT).unwrap(), root_with_encryption());
    let read = page("correction", PageKind::Correction, 0);
    assert_eq!([0, 1].map(|row| [read.value(0, row), read.value(1, row)]), correction());
    assert_eq!(Root::parse(&bytes["root with corrections"], AT).unwrap(), root_with_corrections());
    assert!(bytes == written(), "the layout of version 1 has changed: make it version 2");
}

#[test]
fn every_damaged_bit_and_every_torn_page_is_refused() {
    for (kind, good) in written() {
        assert_eq!(parse(&kind, &good, AT), Ok(()));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&kind, &bad, AT).is_err(), "{kind}: bit {bit} was flipped");
        }
        for length in 0..good.len() {
            assert_eq!(parse(&kind, &good[..length], AT), Err(PageError::Length), "{kind} of {length} bytes");
        }
    }
}

#[test]
fn what_is_wrong_with_a_page_is_said() {
    let elsewhere =
        [Location { volume: VolumeId(8), ..AT }, Location { number: 0x0103, ..AT }, Location { offset: 4, ..AT }];
    for (kind, good) in written() {
        for at in elsewhere {
            assert_eq!(parse(&kind, &good, at), Err(PageError::Misplaced), "{kind} at {at:?}");
        }
        let changed = |at: usize, value: u8| {
            let mut bad = good.clone();
            bad[at] = value;
            parse(&kind, &with_right_checksum(&kind, bad), AT)
        };
        assert_eq!(changed(0, b'Y'), Err(PageError::Magic), "{kind}");
        assert_eq!(changed(4, 2), Err(PageError::Version(2)), "{kind}");
        let (compression, flags) = if kind.starts_with("root") { (6, 16) } else { (34, 36) };
        assert_eq!(changed(compression, 1), Err(PageError::Feature), "{kind}");
        assert_eq!(changed(flags, 16), Err(PageError::Feature), "{kind}");
        if !kind.starts_with("root") {
            assert_eq!(changed(7, 5), Err(PageError::Misplaced), "{kind} of another level");
            // No rows; a column nine bytes wide.
            assert_eq!(changed(28, 0), Err(PageError::Content), "{kind}");
            assert_eq!(changed(56, 9), Err(PageError::Content), "{kind}");
        }
    }
    // Two entries for one block; pointers out of order.
    let [first, second, ..] = leaf();
    assert_eq!(parse("leaf", &encode(PageKind::Leaf, 0, AT, &[first, first, second]), AT), Err(PageError::Content));
    let [first, second] = inner();
    assert_eq!(parse("inner", &encode(PageKind::Inner, 1, AT, &[second, first]), AT), Err(PageError::Content));
}

#[test]
fn forged_pages_with_right_checksums_do_not_panic() {
    for (kind, good) in written() {
        for at in 0..good.len() {
            for value in [0, 1, 0x7f, 0xff, good[at].wrapping_add(1), good[at] ^ 0x80] {
                let mut bad = good.clone();
                bad[at] = value;
                let _ = parse(&kind, &with_right_checksum(&kind, bad), AT);
            }
        }
    }
}

/// A root is believed as far as it can be checked. What it claims wrongly ends in errors, or in wrong places, which the CRC of
/// each block tells.
#[test]
fn a_forged_root_does_not_panic_whoever_follows_it() {
    let index = |store: &MemoryStore| {
        let policy = Policy { page_bytes_max: 256, ..Policy::default() };
        Index::new(VOLUME, Arc::new(store.clone()), Arc::default()).with_policy(policy)
    };
    let store = MemoryStore::new(MemoryConfig::default());
    let first = index(&store);
    first.apply(&(0..100).map(|block| data(block * 3, block + 1, 1, block as u32)).collect::<Vec<_>>());
    first.list_segment(sealed(1), &[], Protection::Plain);
    first.freeze();
    let root = now(first.build_checkpoint(2, Upkeep::Due, &mut || name(2))).expect("a checkpoint");
    let body = store.body(root.segment).expect("it is sealed").to_vec();
    let range = root.root_offset as usize..root.root_offset as usize + root.root_bytes as usize;
    // The length of a segment is the store's to know.
    let lengths = ROOT_HEADER_BYTES + 32..ROOT_HEADER_BYTES + 40;
    let mut followed = 0;
    for at in (0..range.len()).filter(|at| !lengths.contains(at)) {
        for change in [1, 0x80, 0xff] {
            let mut bad = body[range.clone()].to_vec();
            bad[at] ^= change;
            let bad = with_right_checksum("root", bad);
            let forged = [&body[..range.start], &bad, &body[range.end..]].concat();
            let store = MemoryStore::new(MemoryConfig::default());
            now(store.seal(root.segment, vec![xsan_env::Buf::copied(&forged)])).expect("a seal");
            let root = CheckpointRef { root_crc: crc32c(&bad), ..root };
            let Ok(opened) = now(Index::open(VOLUME, Arc::new(store.clone()), Arc::default(), root)) else { continue };
            followed += 1;
            let range = BlockRange { start: Lba(0), count: 400 };
            let _ = now(opened.lookup(range, &mut Vec::new()));
            let _ = now(opened.status(range, 100));
            opened.apply(&[data(7, 1000, 3, 0)]);
            opened.list_segment(sealed(3), &[], Protection::Plain);
            opened.freeze();
            let _ = now(opened.build_checkpoint(4, Upkeep::Due, &mut || name(4)));
        }
    }
    assert!(followed > 100, "only {followed} forged roots were followed");
}

/// An owner that was replaced has built pages that nobody registered, and its successor gives out the same numbers.
#[test]
fn the_cache_gives_no_page_for_another_one_of_the_same_place() {
    let page = |sequence| {
        let bytes = encode(PageKind::Leaf, 0, AT, &[[1, 0, 2, 3, 4, 1, sequence]]);
        let key = crate::index::cache::PageKey { at: AT, crc: crc32c(&bytes) };
        (key, Arc::new(Page::parse(&bytes, PageKind::Leaf, 0, AT).expect("a page")))
    };
    let (cache, (old, built), (new, _)) = (PageCache::new(1 << 20), page(1), page(2));
    cache.insert(old, built, false);
    assert!(cache.get(&old).is_some() && cache.get(&new).is_none());
}
