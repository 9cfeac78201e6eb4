//! Reads the metadata of a VHDX image ([MS-VHDX]). QEMU refuses some images without naming the cause.
//!
//! [MS-VHDX]: https://learn.microsoft.com/openspecs/windows_protocols/ms-vhdx

use super::format::little;
use super::part::Part;

const REGION_TABLE: u64 = 192 << 10;
/// The size of either table, and more than any item that is read here.
const TABLE_BYTES: u64 = 64 << 10;
/// The first 32 bits of the GUIDs of a region and of its items.
const METADATA: u64 = 0x8b7c_a206;
const SECTOR_SIZE: u64 = 0x8141_bf1d;
const PARENT_LOCATOR: u64 = 0xa8d3_5f2d;

/// The logical sector size.
pub(super) fn sector_size(image: &Part) -> Option<u64> {
    little(&item(image, SECTOR_SIZE)?, 0, 4)
}

/// The path of the parent, if it is a differencing image.
pub(super) fn parent(image: &Part) -> Option<String> {
    let locator = item(image, PARENT_LOCATOR)?;
    let text = |offset: u64, length: u64| {
        let bytes = locator.get(usize::try_from(offset).ok()?..)?.get(..length as usize)?;
        let units: Vec<u16> = bytes.as_chunks::<2>().0.iter().copied().map(u16::from_le_bytes).collect();
        String::from_utf16(&units).ok()
    };
    let path = |entry: &[u8]| {
        text(little(entry, 0, 4)?, little(entry, 8, 2)?).filter(|key| key.ends_with("_path"))?;
        text(little(entry, 4, 4)?, little(entry, 10, 2)?)
    };
    locator.get(20..)?.as_chunks::<12>().0.iter().take(little(&locator, 18, 2)? as usize).find_map(|entry| path(entry))
}

fn item(image: &Part, id: u64) -> Option<Vec<u8>> {
    let regions = image.read_at(REGION_TABLE, TABLE_BYTES).ok().filter(|table| table.starts_with(b"regi"))?;
    let start = little(entry(regions.get(16..)?, little(&regions, 8, 4)?, METADATA)?, 16, 8)?;
    let items = image.read_at(start, TABLE_BYTES).ok().filter(|table| table.starts_with(b"metadata"))?;
    let item = entry(items.get(32..)?, little(&items, 10, 2)?, id)?;
    image.read_at(start.checked_add(little(item, 16, 4)?)?, little(item, 20, 4)?.min(TABLE_BYTES)).ok()
}

fn entry(table: &[u8], count: u64, id: u64) -> Option<&[u8]> {
    table
        .as_chunks::<32>()
        .0
        .iter()
        .take(count as usize)
        .map(|entry| &entry[..])
        .find(|entry| little(entry, 0, 4) == Some(id))
}
