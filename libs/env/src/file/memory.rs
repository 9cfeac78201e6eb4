//! A directory in memory with the operating system's promises and no more: what was not synced may vanish.

use super::{AppendFile, Directory, check_name};
use crate::error::{crashed, file_error, poisoned};
use crate::runtime::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// When a failing operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAt {
    /// Nothing happened.
    Before,
    /// It happened, and the error says it did not (a failed fsync of the directory after the rename).
    After,
}

/// A directory in memory; clones share it. Handles opened before a crash are dead after it.
#[derive(Clone, Default)]
pub struct MemoryDirectory(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    files: BTreeMap<String, Content>,
    /// Number of crashes; a handle from before the last one is dead.
    crashes: u64,
    /// Operations that changed something (replace, append, sync, truncate, remove, creation) since the start.
    operations: u64,
    /// Operation number to fail, where and with which errno.
    fault: Option<(u64, FaultAt, i32)>,
}

#[derive(Clone, Default)]
struct Content {
    bytes: Vec<u8>,
    /// What power loss leaves at least.
    synced: Vec<u8>,
}

impl MemoryDirectory {
    /// Makes the `nth` changing operation from now (1 = the next) fail with `errno`.
    pub fn fail_nth(&self, nth: u64, at: FaultAt, errno: i32) {
        let mut state = self.0.lock();
        state.fault = Some((state.operations + nth, at, errno));
    }

    /// Takes a planned failure back.
    pub fn heal(&self) {
        self.0.lock().fault = None;
    }

    /// The names of its files.
    pub fn names(&self) -> Vec<String> {
        self.0.lock().files.keys().cloned().collect()
    }

    /// The process dies: open handles are dead, every answered call stays.
    pub fn crash_process(&self) {
        self.0.lock().crashes += 1;
    }

    /// The host loses power: of what was appended and not synced, any prefix (chosen by `seed`) stays.
    pub fn power_off(&self, seed: u64) {
        let mut state = self.0.lock();
        state.crashes += 1;
        let mut seed = seed;
        for content in state.files.values_mut() {
            seed = crate::memory::mix(seed);
            content.lose(seed);
        }
    }

    fn change<T>(&self, work: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.0.lock();
        state.operations += 1;
        let fault = state.fault.filter(|&(nth, _, _)| nth == state.operations);
        match fault {
            Some((_, FaultAt::Before, errno)) => Err(io::Error::from_raw_os_error(errno)),
            Some((_, FaultAt::After, errno)) => work(&mut state).and(Err(io::Error::from_raw_os_error(errno))),
            None => work(&mut state),
        }
    }
}

impl Content {
    fn lose(&mut self, seed: u64) {
        let common = self.bytes.iter().zip(&self.synced).take_while(|(now, then)| now == then).count();
        if common == self.synced.len() {
            // Only grown: any number of the new bytes may have reached the medium.
            let kept = seed % (self.bytes.len() - common + 1) as u64;
            self.bytes.truncate(common + usize::try_from(kept).expect("less than the length"));
        } else if seed.is_multiple_of(2) {
            // Truncated and perhaps appended to again: the old content may be back.
            self.bytes.clone_from(&self.synced);
        }
        self.synced.clone_from(&self.bytes);
    }
}

fn ready<T: Send + 'static>(
    operation: &'static str,
    name: &str,
    result: impl FnOnce() -> io::Result<T>,
) -> BoxFuture<'static, io::Result<T>> {
    let result =
        check_name(name).and_then(|()| result().map_err(|source| file_error(operation, Path::new(name), source)));
    Box::pin(std::future::ready(result))
}

impl Directory for MemoryDirectory {
    fn read(&self, name: &str) -> BoxFuture<'static, io::Result<Option<Vec<u8>>>> {
        ready("read", name, || Ok(self.0.lock().files.get(name).map(|content| content.bytes.clone())))
    }

    fn replace_atomic(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'static, io::Result<()>> {
        ready("replace", name, || {
            self.change(|state| {
                state.files.insert(name.to_owned(), Content { synced: bytes.clone(), bytes });
                Ok(())
            })
        })
    }

    fn append(&self, name: &str) -> BoxFuture<'static, io::Result<Box<dyn AppendFile>>> {
        ready("open", name, || {
            if !self.0.lock().files.contains_key(name) {
                self.change(|state| {
                    state.files.insert(name.to_owned(), Content::default());
                    Ok(())
                })?;
            }
            let state = self.0.lock();
            let bytes = state.files.get(name).map_or(0, |content| content.bytes.len() as u64);
            let file = MemoryAppendFile {
                directory: self.clone(),
                name: name.to_owned(),
                crashes: state.crashes,
                bytes,
                poisoned: false,
            };
            Ok(Box::new(file) as Box<dyn AppendFile>)
        })
    }

    fn remove(&self, name: &str) -> BoxFuture<'static, io::Result<()>> {
        ready("remove", name, || {
            self.change(|state| {
                state.files.remove(name);
                Ok(())
            })
        })
    }
}

struct MemoryAppendFile {
    directory: MemoryDirectory,
    name: String,
    crashes: u64,
    bytes: u64,
    poisoned: bool,
}

impl MemoryAppendFile {
    fn change(&mut self, operation: &'static str, work: impl FnOnce(&mut Content) -> io::Result<()>) -> io::Result<()> {
        if self.poisoned {
            return Err(poisoned(&self.name));
        }
        if self.directory.0.lock().crashes != self.crashes {
            return Err(crashed(&self.name));
        }
        let result = self.directory.change(|state| {
            let content = state.files.get_mut(&self.name).ok_or(io::ErrorKind::NotFound)?;
            work(content)?;
            Ok(content.bytes.len() as u64)
        });
        self.bytes = result.map_err(|source| file_error(operation, Path::new(&self.name), source))?;
        Ok(())
    }
}

impl AppendFile for MemoryAppendFile {
    fn append(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let before = self.bytes;
        let result = self.change("append to", |content| {
            content.bytes.extend_from_slice(&bytes);
            Ok(())
        });
        if result.is_err() {
            // As on the operating system: the file is cut back to where it was.
            if let Some(content) = self.directory.0.lock().files.get_mut(&self.name) {
                content.bytes.truncate(usize::try_from(before).expect("in memory"));
            }
        }
        Box::pin(std::future::ready(result))
    }

    fn sync(&mut self) -> BoxFuture<'_, io::Result<()>> {
        let result = self.change("sync", |content| {
            content.synced.clone_from(&content.bytes);
            Ok(())
        });
        self.poisoned |= result.is_err();
        Box::pin(std::future::ready(result))
    }

    fn truncate(&mut self, bytes: u64) -> BoxFuture<'_, io::Result<()>> {
        let result = self.change("truncate", move |content| {
            let bytes = usize::try_from(bytes).map_err(|_| io::ErrorKind::InvalidInput)?;
            if bytes > content.bytes.len() {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            content.bytes.truncate(bytes);
            Ok(())
        });
        Box::pin(std::future::ready(result))
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }
}
