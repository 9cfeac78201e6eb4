//! Checks of a disk before it is formatted.

use super::signatures::{Content, END_BYTES, Ends};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xsan_cluster::{ClusterError, refused};
use xsan_env::quote::shell;
use xsan_env::{BufPool, Disk};
use xsan_types::ErrorKind;

/// Refuses a disk that holds anything.
///
/// # Errors
/// What it holds, or why it cannot be read.
pub async fn refuse_used(buffers: &BufPool, disk: &Arc<dyn Disk>, path: &Path) -> Result<(), ClusterError> {
    let bytes = disk.geometry().bytes;
    let length = bytes.min(END_BYTES);
    let failed = || ClusterError::io(format!("cannot read {}", path.display()));
    let head = disk.read(0, buffers.get(length as usize)).await.map_err(failed())?;
    let tail = disk.read(bytes - length, buffers.get(length as usize)).await.map_err(failed())?;
    let ends = Ends { bytes, head: &head, tail: &tail };
    if xsan_node::stamp::is_in(&head) {
        let owner = "an XSAN cluster, but its superblocks are overwritten".to_owned();
        return Err(ClusterError::Foreign { path: path.to_owned(), owner });
    }
    let name = match ends.content() {
        Content::Blank => return Ok(()),
        Content::Known(name) => name,
        _ => return Err(ClusterError::Used(path.to_owned())),
    };
    let zero = format!("dd if=/dev/zero of={} bs=1M conv=notrunc", shell(path));
    let mut wipe = format!("{zero} count=8");
    if ends.signature_at_end().is_some() {
        wipe += &format!(" && {zero} count=1 oflag=seek_bytes seek={}", bytes - length);
    }
    Err(refused(
        ErrorKind::Exists,
        format!("{} is not blank: it holds {name}", path.display()),
        format!("if nothing on it is needed, erase its signatures: `{wipe}`"),
    ))
}

/// What a path leads to, whatever its name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Medium {
    Device(u64),
    File(u64, u64),
}

/// The medium at `path`, followed by the ones that it is stored on: a partition's disk, a loop device's file.
fn media(path: &Path) -> Vec<Medium> {
    let Ok(found) = std::fs::metadata(path) else { return Vec::new() };
    if !found.file_type().is_block_device() {
        return vec![Medium::File(found.dev(), found.ino())];
    }
    let (major, minor) = (rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
    let sysfs = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
    let read = |name: &str| Some(std::fs::read_to_string(sysfs.join(name)).ok()?.trim_end().to_owned());
    let disk = || {
        let number = read("partition").and(read("../dev"))?;
        let (major, minor) = number.split_once(':')?;
        Some(Medium::Device(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?)))
    };
    let file = read("loop/backing_file").and_then(|file| std::fs::metadata(file).ok());
    let file = file.map(|file| Medium::File(file.dev(), file.ino()));
    [Some(Medium::Device(found.rdev())), disk(), file].into_iter().flatten().collect()
}

/// Refuses `path` if it is one of `others` under any name, or a part of one.
///
/// # Errors
/// Names the two paths.
pub fn refuse_repeated<'a>(path: &Path, others: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), ClusterError> {
    let own = media(path);
    for other in others {
        let theirs = media(other);
        let contains = |all: &[Medium], one: &[Medium]| one.first().is_some_and(|medium| all.contains(medium));
        if contains(&own, &theirs) || contains(&theirs, &own) {
            return Err(given_twice(other, path));
        }
    }
    Ok(())
}

/// The refusal of two paths to one disk.
pub fn given_twice(first: &Path, second: &Path) -> ClusterError {
    let message = match first == second {
        true => format!("the same disk is given twice: {}", first.display()),
        false => format!("the same disk is given twice: as {} and as {}", first.display(), second.display()),
    };
    refused(ErrorKind::Invalid, message, "give each disk once")
}
