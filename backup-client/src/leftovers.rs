//! What killed writes leave in a directory: half of an object beside its name, up to 32 MiB each, which no list shows.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// No write of an object takes so long.
const LEFT_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Where objects lie in a repository. What people keep beside them is left alone.
const FOLDERS: [&str; 7] = ["packs", "index", "drafts", "backups", "prunes", "damaged", "guests"];

/// Removes them from a repository; answers how many bytes they had. What cannot be removed stays for the next time.
pub fn remove(repository: &Path) -> u64 {
    FOLDERS.iter().map(|folder| remove_below(&repository.join(folder))).sum()
}

fn remove_below(folder: &Path) -> u64 {
    let mut freed = 0;
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            let inside = remove_below(&entry.path());
            if inside > 0 {
                // It stays if there is more in it.
                drop(fs::remove_dir(entry.path()));
            }
            freed += inside;
        } else if is_half(&entry.file_name().to_string_lossy()) && is_old(&metadata) {
            freed += fs::remove_file(entry.path()).map_or(0, |()| metadata.len());
        }
    }
    freed
}

/// As in `0001-4096#1`: a number behind the name that it would have got.
fn is_half(name: &str) -> bool {
    let number = name.rsplit_once('#').map_or("", |(_, number)| number);
    !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_old(metadata: &fs::Metadata) -> bool {
    let age = metadata.modified().ok().and_then(|written_at| SystemTime::now().duration_since(written_at).ok());
    age.is_some_and(|age| age > LEFT_AFTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_halves_of_objects_go() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, age: Duration| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "half").unwrap();
            fs::File::options().write(true).open(&path).unwrap().set_modified(SystemTime::now() - age).unwrap();
            path
        };
        let old = 2 * LEFT_AFTER;
        let gone = [write("packs/a/0-9#1", old), write("packs/b/0-9#12", old)];
        let stays = [write("packs/b/1-9", old), write("packs/c/0-9#1", Duration::ZERO), write("mine/notes#1", old)];
        assert_eq!(remove(dir.path()), 8);
        assert!(gone.iter().all(|path| !path.exists()) && stays.iter().all(|path| path.exists()));
        assert!(!dir.path().join("packs/a").exists(), "an empty folder goes, too");
    }
}
