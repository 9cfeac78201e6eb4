//! Names of objects, and identities of backups.

use crate::verify::Depth;
use serde::{Deserialize, Serialize};
use std::fmt;

/// What a repository begins with.
pub const HEAD: &str = "xsan-backups";
/// Roots.
pub const BACKUPS: &str = "backups/";
/// Drafts.
pub const DRAFTS: &str = "drafts/";
/// Packs.
pub const PACKS: &str = "packs/";
/// Parts of runs.
pub const INDEX: &str = "index/";
/// Marks of prunes.
pub const PRUNES: &str = "prunes/";
/// Marks of damaged backups.
pub const DAMAGED: &str = "damaged/";
/// Guest records.
pub const GUESTS: &str = "guests/";
/// The files of guests. They are read only by their names.
pub const GUEST_FILES: &str = "guest-files/";
/// Deletion marks.
pub const DELETED: &str = "deleted/";
/// Those that are listed.
pub const PREFIXES: [&str; 8] = [PACKS, INDEX, DRAFTS, BACKUPS, PRUNES, DAMAGED, GUESTS, DELETED];

/// A backup's identity: random, drawn by the process that makes it, never used twice. Written as 32 hex digits.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BackupId(#[serde(with = "postcard::fixint::le")] pub u128);

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl std::str::FromStr for BackupId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(Self)
    }
}

/// Name of a backup's root.
pub fn root(id: BackupId) -> String {
    format!("{BACKUPS}{id}")
}

/// Name of its draft.
pub fn draft(id: BackupId) -> String {
    format!("{DRAFTS}{id}")
}

/// Name of a guest record.
pub fn guest(id: BackupId) -> String {
    format!("{GUESTS}{id}")
}

/// Name of the files that belong to a guest record.
pub fn guest_files(id: BackupId) -> String {
    format!("{GUEST_FILES}{id}")
}

/// Name of a prune's mark.
pub fn prune(id: BackupId) -> String {
    format!("{PRUNES}{id}")
}

/// Name of a backup's deletion mark.
pub fn deleted(id: BackupId) -> String {
    format!("{DELETED}{id}")
}

/// Name of its completion mark. Older releases take it for an unneeded pack, so it does not outlive a root that they delete.
pub fn completed(id: BackupId) -> String {
    pack(id, u32::MAX, 0)
}

/// The backup in the name of a completion mark.
pub fn parse_completed(name: &str) -> Option<BackupId> {
    parse_pack(name).and_then(|(id, number, bytes)| (number == u32::MAX && bytes == 0).then_some(id))
}

/// Name of an end mark, which sorts after all IDs below `prefix`.
pub fn end_mark(prefix: &str, number: u64) -> String {
    format!("{prefix}z-{number:016x}")
}

/// Whether a name is that of an end mark.
pub fn is_end_mark(name: &str) -> bool {
    let Some((prefix, number)) = name.rsplit_once("z-") else { return false };
    PREFIXES.contains(&prefix) && u64::from_str_radix(number, 16).is_ok_and(|number| end_mark(prefix, number) == name)
}

/// The backup that has written a pack or a part, or that a mark of damage names.
pub fn owner(name: &str) -> Option<BackupId> {
    let pack = parse_pack(name).map(|(id, ..)| id);
    pack.or_else(|| parse_part(name)).or_else(|| parse_damaged(name).map(|(id, _)| id))
}

/// The ID in a name that consists of `prefix` and an ID.
pub fn parse_id(name: &str, prefix: &str) -> Option<BackupId> {
    parse(name, prefix).filter(|(_, rest)| rest.is_empty()).map(|(id, _)| id)
}

/// All parts of the run that it wrote lie below.
pub fn parts(id: BackupId) -> String {
    format!("{INDEX}{id}/")
}

/// Name of a part.
pub fn part(id: BackupId, number: u32) -> String {
    format!("{INDEX}{id}/{number:08x}")
}

/// All packs that it sent lie below.
pub fn packs(id: BackupId) -> String {
    format!("{PACKS}{id}/")
}

/// What a pack's key is derived from: its name without its size, which is known only when it is written.
pub fn pack_stem(id: BackupId, number: u32) -> String {
    format!("{PACKS}{id}/{number:08x}")
}

/// What the names of 256 packs or parts begin with, from the name of one of them without a size.
pub fn shelf(mut stem: String) -> String {
    stem.truncate(stem.len() - 2);
    stem
}

/// Name of a pack.
pub fn pack(id: BackupId, number: u32, bytes: u64) -> String {
    format!("{}-{bytes:x}", pack_stem(id, number))
}

/// Name of the mark that a backup is damaged, as a look of this depth has found.
pub fn damaged(id: BackupId, depth: Depth) -> String {
    let found_by = match depth {
        Depth::Quick => "quick",
        Depth::Full => "full",
    };
    format!("{DAMAGED}{id}-{found_by}")
}

/// The backup in the name of such a mark, and the depth.
pub fn parse_damaged(name: &str) -> Option<(BackupId, Depth)> {
    let (id, _) = parse(name, DAMAGED)?;
    [Depth::Quick, Depth::Full].into_iter().find(|&depth| damaged(id, depth) == name).map(|depth| (id, depth))
}

/// The identity in a name below `prefix`, and what follows it.
pub fn parse<'a>(name: &'a str, prefix: &str) -> Option<(BackupId, &'a str)> {
    let (text, rest) = name.strip_prefix(prefix)?.split_at_checked(32)?;
    let id: BackupId = text.parse().ok()?;
    // One name for one backup: other spellings of the number are none.
    (id.to_string() == text).then_some((id, rest))
}

/// Sender, number and size in a pack's name.
pub fn parse_pack(name: &str) -> Option<(BackupId, u32, u64)> {
    let (id, rest) = parse(name, PACKS)?;
    let (number, bytes) = rest.strip_prefix('/')?.split_once('-')?;
    let number = u32::from_str_radix(number, 16).ok()?;
    let bytes = u64::from_str_radix(bytes, 16).ok()?;
    (pack(id, number, bytes) == name).then_some((id, number, bytes))
}

/// The writer in the name of a part.
pub fn parse_part(name: &str) -> Option<BackupId> {
    let (id, rest) = parse(name, INDEX)?;
    let number = u32::from_str_radix(rest.strip_prefix('/')?, 16).ok()?;
    (part(id, number) == name).then_some(id)
}

/// Whether a repository writes objects of this name. Its directory may also hold other files, which are never deleted.
pub fn is_own(name: &str) -> bool {
    [BACKUPS, DRAFTS, GUESTS, PRUNES, DELETED].iter().any(|prefix| parse_id(name, prefix).is_some())
        || owner(name).is_some()
        || is_end_mark(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_of_damage_have_the_names_of_the_format() {
        let id = BackupId(0xfeed);
        let names = [Depth::Quick, Depth::Full].map(|depth| damaged(id, depth));
        let golden =
            ["damaged/0000000000000000000000000000feed-quick", "damaged/0000000000000000000000000000feed-full"];
        assert_eq!(names, golden);
        assert_eq!(golden.map(parse_damaged), [Some((id, Depth::Quick)), Some((id, Depth::Full))]);
        assert_eq!(parse_damaged("damaged/0000000000000000000000000000feed-later"), None);
    }

    #[test]
    fn an_end_mark_has_the_name_of_the_format_and_follows_every_backup() {
        let mark = end_mark(BACKUPS, 0xfeed);
        assert_eq!(mark, "backups/z-000000000000feed");
        assert!(is_end_mark(&mark) && mark > root(BackupId(u128::MAX)) && parse(&mark, BACKUPS).is_none());
        assert!(!is_end_mark("backups/z-feed") && !is_end_mark("backups/quiz-000000000000feed"));
    }

    #[test]
    fn marks_of_completion_and_deletion_have_the_names_of_the_format() {
        let id = BackupId(0xfeed);
        assert_eq!(completed(id), "packs/0000000000000000000000000000feed/ffffffff-0");
        assert_eq!(deleted(id), "deleted/0000000000000000000000000000feed");
    }

    #[test]
    fn names_are_read_back() {
        let id = BackupId(0xfeed);
        assert_eq!(parse_pack(&pack(id, 17, 4711)), Some((id, 17, 4711)));
        assert_eq!(parse(&root(id), BACKUPS), Some((id, "")));
        assert_eq!(parse(&part(id, 1), INDEX), Some((id, "/00000001")));
        for foreign in ["packs/x", "packs/", "other", "packs/000000000000000000000000000ämter/1-2", "packs/+1/1-1"] {
            assert_eq!(parse_pack(foreign), None, "{foreign}");
        }
        assert_eq!(parse_pack(&pack(id, 17, 4711).replace("-1", "-01")), None);
    }
}
