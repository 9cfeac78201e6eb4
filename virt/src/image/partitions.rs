//! Detects a truncated raw image by its partition table. Nothing else records the length of such an image.

const SECTOR: u64 = 512;
/// The type of the only MBR partition on a disk that has a GPT.
const PROTECTIVE: u8 = 0xee;

/// Where the last partition of a disk that begins with `head` ends, in bytes. `None`: it has no valid partition table.
pub(super) fn end(head: &[u8]) -> Option<u64> {
    let table = head.get(446..510).filter(|_| head.get(510..512) == Some(b"\x55\xaa"))?;
    let entries = || table.chunks_exact(16).filter(|entry| entry[4] != 0);
    // The boot sector of a file system has the same signature, and code in place of the table.
    if table.chunks_exact(16).any(|entry| entry[0] & 0x7f != 0) {
        return None;
    }
    let sectors = match entries().any(|entry| entry[4] == PROTECTIVE) {
        true => gpt_end(head),
        false => entries().filter_map(|entry| Some(number(entry, 8, 4)? + number(entry, 12, 4)?)).max(),
    };
    sectors?.checked_mul(SECTOR)
}

/// The backup table at the end of the disk is not required: images are often cut after their last partition on purpose.
fn gpt_end(head: &[u8]) -> Option<u64> {
    let header = head.get(512..1024).filter(|header| header.starts_with(b"EFI PART"))?;
    let (count, size) = (number(header, 80, 4)? as usize, number(header, 84, 4).filter(|size| *size >= 128)? as usize);
    let table = head.get(usize::try_from(number(header, 72, 8)?.checked_mul(SECTOR)?).ok()?..)?;
    let used = table.chunks_exact(size).take(count).filter(|entry| entry[..16] != [0; 16]);
    used.filter_map(|entry| number(entry, 40, 8)?.checked_add(1)).max()
}

fn number(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..at + length)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_last_partition_is_found() {
        let mut head = vec![0; 4096];
        let mut put = |at: usize, bytes: &[u8]| {
            head[at..at + bytes.len()].copy_from_slice(bytes);
            end(&head)
        };
        assert_eq!(put(446, &[0x80, 0, 0, 0, 0x83, 0, 0, 0, 2, 0, 0, 0, 0, 1, 0, 0]), None);
        assert_eq!(put(510, b"\x55\xaa"), Some(258 * 512));
        assert_eq!(put(450, &[PROTECTIVE]), None);
        put(512, b"EFI PART");
        put(512 + 72, &[2, 0, 0, 0, 0, 0, 0, 0, 128, 0, 0, 0, 128]);
        put(1024 + 128, &[1]);
        assert_eq!(put(1024 + 128 + 40, &[99]), Some(100 * 512));
        assert_eq!(put(462, b"N"), None, "boot code");
    }
}
