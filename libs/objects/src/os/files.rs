//! Objects as files below a root directory. All functions block, and call `progress` while they advance.
//!
//! An object is written as `NAME#NUMBER`, flushed, and then given its name. Files are private to the user, whatever the umask.
//! The writer locks its temporary file, so that one without a lock is known to be abandoned.

use crate::{Listed, Unfinished};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// Bytes between two reports of progress.
const STEP_BYTES: usize = 1 << 20;
/// A concurrent delete removes directories that are empty, so creating a file can take several attempts.
const CREATE_ATTEMPTS: usize = 1000;

/// A missing root is usually a file system that is not mounted. That must not look like a missing object.
pub(crate) fn check_root(root: &Path) -> io::Result<()> {
    if fs::metadata(root)?.is_dir() { Ok(()) } else { Err(Errno::NOTDIR.into()) }
}

/// `None` if the file does not exist.
fn found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn path_of(root: &Path, name: &str) -> io::Result<PathBuf> {
    match name.split('/').any(|part| ["", ".", ".."].contains(&part)) {
        true => Err(io::Error::new(ErrorKind::InvalidInput, "the object name is not valid")),
        false => Ok(root.join(name)),
    }
}

/// The directories between a file and the root, innermost first.
fn parents<'a>(root: &'a Path, path: &'a Path) -> impl Iterator<Item = &'a Path> {
    path.ancestors().skip(1).take_while(move |directory| *directory != root)
}

pub(super) fn read(
    root: &Path,
    name: &str,
    range: Option<Range<u64>>,
    bytes_max: u64,
    progress: &dyn Fn(),
) -> io::Result<Option<Vec<u8>>> {
    let Some(mut file) = found(File::open(path_of(root, name)?))? else { return check_root(root).map(|()| None) };
    let size = file.metadata()?.len();
    let Range { start, end } = range.unwrap_or(0..size);
    let length = end.min(size).saturating_sub(start);
    if length > bytes_max {
        let text = format!("the object has {length} bytes, more than the limit of {bytes_max}");
        return Err(io::Error::new(ErrorKind::InvalidData, text));
    }
    file.seek(SeekFrom::Start(start.min(size)))?;
    let mut bytes = vec![0; length as usize];
    for piece in bytes.chunks_mut(STEP_BYTES) {
        file.read_exact(piece)?;
        progress();
    }
    Ok(Some(bytes))
}

/// Writes an object durably. Unless `replaces`, it returns `false` if the object exists.
pub(super) fn write(root: &Path, name: &str, bytes: &[u8], replaces: bool, progress: &dyn Fn()) -> io::Result<bool> {
    let path = path_of(root, name)?;
    let (file, temporary) = create_temporary(root, &path)?;
    let written = fill(file, bytes, progress).and_then(|()| match replaces {
        true => fs::rename(&temporary, &path).map(|()| true),
        false => rename_exclusively(&temporary, &path, &EXCLUSIVE_RENAMES),
    });
    if !matches!(written, Ok(true)) {
        // A temporary file that remains is never listed.
        drop(fs::remove_file(&temporary));
    }
    let is_written = written?;
    // All of them: another writer may have created a directory, or the object, and not flushed it yet.
    for directory in parents(root, &path) {
        found(sync_directory(directory))?;
        progress();
    }
    sync_directory(root).map(|()| is_written)
}

fn create_temporary(root: &Path, path: &Path) -> io::Result<(File, PathBuf)> {
    for number in 1..=CREATE_ATTEMPTS {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!("#{number}"));
        match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary) {
            Ok(file) => {
                // Not every file system has locks. Without one, the write may fail and is then repeated.
                drop(file.try_lock());
                return Ok((file, temporary.into()));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) if error.kind() == ErrorKind::NotFound => create_parents(root, path)?,
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("cannot create a temporary file"))
}

/// Never creates the root.
fn create_parents(root: &Path, path: &Path) -> io::Result<()> {
    check_root(root)?;
    for directory in parents(root, path).collect::<Vec<_>>().into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(directory) {
            Err(error) if !matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn fill(mut file: File, bytes: &[u8], progress: &dyn Fn()) -> io::Result<()> {
    for piece in bytes.chunks(STEP_BYTES) {
        file.write_all(piece)?;
        progress();
    }
    file.sync_all().inspect(|()| progress())
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some SMB and FUSE mounts have no such call, because the server applies each change synchronously.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::INVAL | Errno::NOTSUP)) => Ok(()),
        result => result,
    }
}

/// Renames a file, or fails with `AlreadyExists`.
type Rename = fn(&Path, &Path) -> io::Result<()>;

/// In order of preference. NFS lacks the first; exFAT and some SMB shares lack the second; some FUSE file systems lack both.
const EXCLUSIVE_RENAMES: [Rename; 3] = [rename_no_replace, rename_by_link, rename_under_lock];

/// Uses the first method that the file system supports. Returns `false` if the target exists.
fn rename_exclusively(from: &Path, to: &Path, methods: &[Rename]) -> io::Result<bool> {
    let is_unsupported = |error: &io::Error| {
        let errno = Errno::from_io_error(error);
        matches!(errno, Some(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP | Errno::PERM | Errno::ACCESS | Errno::MLINK))
    };
    match methods[0](from, to) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) if is_unsupported(&error) && methods.len() > 1 => rename_exclusively(from, to, &methods[1..]),
        Err(error) => Err(error),
    }
}

fn rename_no_replace(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

fn rename_by_link(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).map(|()| drop(fs::remove_file(from)))
}

/// Exclusive among the processes of one host. The kernel releases the lock when its holder dies.
fn rename_under_lock(from: &Path, to: &Path) -> io::Result<()> {
    let directory = File::open(to.parent().unwrap_or(to))?;
    directory.lock()?;
    match found(fs::symlink_metadata(to))? {
        Some(_) => Err(ErrorKind::AlreadyExists.into()),
        None => fs::rename(from, to),
    }
}

/// Any error fails the list, because callers delete whatever no listed object refers to.
pub(super) fn list(root: &Path, prefix: &str, progress: &dyn Fn()) -> io::Result<Vec<Listed>> {
    let mut files = files_below(root, prefix, progress)?;
    files.retain(|file| object_of(&file.name).is_none());
    Ok(files)
}

/// The files that have the names of temporary files.
pub(super) fn list_unfinished(root: &Path, prefix: &str, progress: &dyn Fn()) -> io::Result<Vec<Unfinished>> {
    let (mut unfinished, mut now) = (Vec::new(), None);
    for Listed { name, bytes, written_at } in files_below(root, prefix, progress)? {
        let Some(object) = object_of(&name).map(str::to_owned) else { continue };
        let may_run = match found(File::open(path_of(root, &name)?)) {
            Ok(Some(file)) => matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)),
            Ok(None) => continue,
            // Another user's file.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => true,
            Err(error) => return Err(error),
        };
        // If the file system is full, nothing counts as old.
        let now = *now.get_or_insert_with(|| current_time(root).unwrap_or(0));
        let idle = (!may_run).then(|| Duration::from_millis(now.saturating_sub(written_at)));
        unfinished.push(Unfinished { name, object, bytes, idle });
    }
    Ok(unfinished)
}

/// The time that the file system gives a new file. A file server's clock may differ from this host's.
fn current_time(root: &Path) -> io::Result<u64> {
    let (file, path) = create_temporary(root, &root.join("xsan-clock"))?;
    let metadata = file.metadata();
    // NFS keeps an open file under another name.
    drop(file);
    fs::remove_file(path)?;
    modified_millis(&metadata?)
}

fn modified_millis(metadata: &fs::Metadata) -> io::Result<u64> {
    let millis = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Ok(u64::try_from(millis).unwrap_or(u64::MAX))
}

fn files_below(root: &Path, prefix: &str, progress: &dyn Fn()) -> io::Result<Vec<Listed>> {
    let prefix = prefix.trim_end_matches('/');
    let mut pending = vec![if prefix.is_empty() { String::new() } else { format!("{prefix}/") }];
    let mut listed = Vec::new();
    while let Some(prefix) = pending.pop() {
        for entry in found(fs::read_dir(root.join(&prefix)))?.into_iter().flatten() {
            progress();
            let Some(entry) = found(entry)? else { break };
            // XSAN writes no such name.
            let Ok(name) = entry.file_name().into_string() else { continue };
            let Some(metadata) = found(fs::metadata(entry.path()))? else { continue };
            if metadata.is_dir() {
                pending.push(format!("{prefix}{name}/"));
            } else if metadata.is_file() {
                let written_at = modified_millis(&metadata)?;
                listed.push(Listed { name: format!("{prefix}{name}"), bytes: metadata.len(), written_at });
            }
        }
    }
    check_root(root).map(|()| listed)
}

/// The name of the object that a temporary file becomes; `None` for any other file.
fn object_of(name: &str) -> Option<&str> {
    let (object, number) = name.rsplit_once('#')?;
    (!number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())).then_some(object)
}

/// Also removes the directories that become empty.
pub(super) fn delete(root: &Path, names: &[String], progress: &dyn Fn()) -> io::Result<()> {
    for name in names {
        let path = path_of(root, name)?;
        found(fs::remove_file(&path))?;
        // This stops at the first directory that is not empty.
        drop(parents(root, &path).try_for_each(fs::remove_dir));
        progress();
    }
    check_root(root)
}

/// Denies the group and other users access to a directory, and thereby to everything in it.
pub(super) fn make_private(root: &Path, prefix: &str) -> io::Result<()> {
    let path = path_of(root, prefix.trim_end_matches('/'))?;
    match fs::metadata(&path)?.permissions().mode() {
        mode if mode & 0o077 == 0 => Ok(()),
        mode => fs::set_permissions(&path, Permissions::from_mode(mode & 0o7700)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scratch(name: &str) -> PathBuf {
        let root = std::env::temp_dir().join(format!("xsan-objects-{name}-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        root
    }

    #[test]
    fn one_of_several_creators_wins_whichever_calls_the_file_system_lacks() {
        let root = scratch("exclusive");
        let (no_flags, no_links): (Rename, Rename) = (|_, _| Err(Errno::INVAL.into()), |_, _| Err(Errno::PERM.into()));
        let [first, second, third] = EXCLUSIVE_RENAMES;
        let file_systems = [[first, no_links, third], [no_flags, second, third], [no_flags, no_links, third]];
        for (round, methods) in file_systems.iter().cycle().take(60).enumerate() {
            let (path, start) = (root.join(round.to_string()), std::sync::Barrier::new(4));
            let create = |writer: u8| {
                let (mut file, temporary) = create_temporary(&root, &path).unwrap();
                file.write_all(&[writer]).unwrap();
                start.wait();
                rename_exclusively(&temporary, &path, methods).unwrap().then_some(writer)
            };
            let winners: Vec<u8> = std::thread::scope(|scope| {
                let writers = [0, 1, 2, 3].map(|writer| scope.spawn(move || create(writer)));
                writers.into_iter().filter_map(|writer| writer.join().unwrap()).collect()
            });
            assert_eq!(fs::read(&path).unwrap(), winners);
        }
        assert_eq!(list(&root, "", &|| {}).unwrap().len(), 60, "temporary files are not listed");
        assert_eq!(list_unfinished(&root, "", &|| {}).unwrap().len(), 3 * 60);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_write_that_runs_is_not_idle_whatever_its_date() {
        let root = scratch("abandoned");
        assert!(write(&root, "a/complete", b"x", true, &|| {}).unwrap());
        let create = |name| create_temporary(&root, &root.join(name)).unwrap().0;
        drop(create("a/killed"));
        create("a/old").set_modified(UNIX_EPOCH).unwrap();
        let running = create("a/running");
        running.set_modified(UNIX_EPOCH).unwrap();
        let mut files = list_unfinished(&root, "a/", &|| {}).unwrap();
        files.sort_by(|one, other| one.name.cmp(&other.name));
        let states: Vec<_> = files.iter().map(|it| (it.object.as_str(), it.idle.is_some(), it.is_stale())).collect();
        assert_eq!(states, [("a/killed", true, false), ("a/old", true, true), ("a/running", false, false)]);
        assert_eq!(fs::read_dir(&root).unwrap().count(), 1, "reading the clock leaves no file");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn objects_are_private_and_a_missing_root_is_an_error() {
        let root = scratch("private");
        assert!(write(&root, "a/b/c", b"x", false, &|| {}).unwrap());
        let mode = |name| fs::metadata(root.join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(["a", "a/b", "a/b/c"].map(mode), [0o700, 0o700, 0o600]);
        fs::remove_dir_all(&root).unwrap();
        assert!(read(&root, "a/b/c", None, 1, &|| {}).is_err() && list(&root, "a/", &|| {}).is_err());
        assert!(write(&root, "a/b/c", b"x", true, &|| {}).is_err() && !root.exists());
    }
}
