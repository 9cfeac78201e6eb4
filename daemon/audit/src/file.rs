//! A log file: one JSON value per line, behind its checksum (docs/format/logs.md).

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::{AppendFile, Directory, Env};
use xsan_types::checksum::crc32c;

/// How long a caller waits for the disk.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The lines for `values`.
pub fn encode<T: Serialize>(values: &[T]) -> Vec<u8> {
    let lines = values.iter().filter_map(|value| serde_json::to_string(value).ok());
    lines.map(|json| format!("{} {json}\n", crc32c(json.as_bytes()))).collect::<String>().into_bytes()
}

/// The values of the intact lines, and the number of other lines.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> (Vec<T>, usize) {
    let (mut values, mut damaged) = (Vec::new(), 0);
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        match decode_line(line) {
            Some(value) => values.push(value),
            None => damaged += 1,
        }
    }
    (values, damaged)
}

fn decode_line<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let (prefix, json) = line.strip_suffix(b"\n")?.split_at_checked(9)?;
    (prefix == format!("{} ", crc32c(json)).as_bytes()).then(|| serde_json::from_slice(json).ok())?
}

#[derive(Default)]
struct Progress {
    /// The file has every change up to this one.
    revision: u64,
    /// Why the last write failed.
    error: Option<String>,
}

/// A file that follows a log in memory. A slow disk needs no queue: the next write takes whatever has changed.
pub(crate) struct LogFile {
    directory: Arc<dyn Directory>,
    name: &'static str,
    lines_max: usize,
    /// Its length when it was opened; `None` if it must be rewritten.
    lines: Option<usize>,
    progress: watch::Sender<Progress>,
}

impl LogFile {
    pub async fn open<T: DeserializeOwned>(
        directory: &Arc<dyn Directory>,
        name: &'static str,
        lines_max: usize,
    ) -> io::Result<(Self, Vec<T>)> {
        let bytes = directory.read(name).await?.unwrap_or_default();
        let (values, damaged) = decode(&bytes);
        if damaged > 0 {
            tracing::warn!(file = name, lines = damaged, "skipped incomplete or damaged lines of a log");
        }
        let lines = (damaged == 0).then_some(values.len());
        Ok((
            Self { directory: Arc::clone(directory), name, lines_max, lines, progress: watch::Sender::default() },
            values,
        ))
    }

    /// Declares that the file has every change up to `revision`.
    pub fn holds(&self, revision: u64) {
        self.progress.send_replace(Progress { revision, error: None });
    }

    /// Why the last write failed.
    pub fn error(&self) -> Option<String> {
        self.progress.borrow().error.clone()
    }

    /// Whether `revision` becomes durable in time.
    pub async fn wait_for(&self, env: &Env, revision: u64) -> bool {
        let mut progress = self.progress.subscribe();
        let settled = async { progress.wait_for(|now| now.revision >= revision || now.error.is_some()).await.is_ok() };
        env.timeout(STORE_TIMEOUT, settled).await;
        self.progress.borrow().revision >= revision
    }

    /// Writes the values that have changed `since` a revision, until it is aborted. A value may be written twice.
    pub async fn follow<T: Serialize + Send + 'static>(
        &self,
        env: &Env,
        mut revisions: watch::Receiver<u64>,
        since: impl Fn(u64) -> Vec<T>,
    ) {
        let (mut lines, mut handle) = (self.lines, None);
        loop {
            let saved = self.progress.borrow().revision;
            let Ok(revision) = revisions.wait_for(|newest| *newest > saved).await.map(|newest| *newest) else { return };
            let changed = since(saved);
            let total = lines.map(|lines| lines + changed.len()).filter(|total| *total <= self.lines_max);
            let written = match total {
                Some(total) => self.append(&mut handle, encode(&changed)).await.map(|()| total),
                None => {
                    handle = None;
                    let all = since(0);
                    let count = all.len();
                    let bytes = env.blocking(move || encode(&all)).await;
                    self.directory.replace_atomic(self.name, bytes).await.map(|()| count)
                }
            };
            lines = written.as_ref().ok().copied();
            match written {
                Ok(_) => self.holds(revision),
                Err(error) => {
                    tracing::error!(file = self.name, %error, "cannot write a log; will retry");
                    self.progress.send_modify(|progress| progress.error = Some(error.to_string()));
                    env.sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    async fn append(&self, handle: &mut Option<Box<dyn AppendFile>>, bytes: Vec<u8>) -> io::Result<()> {
        let file = match handle.take() {
            Some(file) => file,
            None => self.directory.append(self.name).await?,
        };
        let file = handle.insert(file);
        file.append(bytes).await?;
        file.sync().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_api::{AuditEntry, Event};
    use xsan_env::file::{FaultAt, MemoryDirectory};

    #[test]
    fn the_stored_lines_are_those_of_the_specification() {
        let specification = include_str!("../../../docs/format/logs.md");
        let example = |field: &str| {
            let line = specification.lines().find(|line| line.contains(&format!(" {{\"{field}\"")));
            format!("{}\n", line.expect("an example")).into_bytes()
        };
        let (entries, _) = decode::<AuditEntry>(&example("id"));
        assert_eq!((entries[0].actor.as_str(), encode(&entries)), ("token deploy", example("id")));
        let (events, _) = decode::<Event>(&example("number"));
        assert_eq!((events[0].number, encode(&events)), (42, example("number")));
    }

    #[test]
    fn damage_costs_only_the_lines_that_it_touches() {
        let mut bytes = encode(&[10, 20, 30, 40]);
        bytes[12 + 9] = b'7';
        bytes.pop();
        assert_eq!(decode::<u64>(&bytes), (vec![10, 30], 2));
    }

    /// Follows a log that keeps the last three of the numbers up to `newest`, and returns the last one that was confirmed.
    async fn write(directory: &Arc<dyn Directory>, newest: u64) -> u64 {
        let env = xsan_env::OsRuntime::current();
        let Ok((file, stored)) = LogFile::open::<u64>(directory, "log", 5).await else { return 0 };
        let mut confirmed = stored.last().copied().unwrap_or(0);
        file.holds(confirmed);
        let revisions = watch::Sender::new(confirmed);
        let since = |saved: u64| {
            let last = *revisions.borrow();
            (saved.max(last.saturating_sub(3)) + 1..=last).collect::<Vec<u64>>()
        };
        let add = async {
            while confirmed < newest {
                revisions.send_replace(confirmed + 1);
                if !file.wait_for(&env, confirmed + 1).await {
                    break;
                }
                confirmed += 1;
            }
        };
        tokio::select! {
            biased;
            () = add => {}
            () = file.follow(&env, revisions.subscribe(), since) => {}
        }
        confirmed
    }

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "tests")]
    async fn confirmed_values_survive_any_failed_operation_and_a_power_failure() {
        for (nth, at) in (1..30).flat_map(|nth| [(nth, FaultAt::Before), (nth, FaultAt::After)]) {
            let memory = MemoryDirectory::default();
            let directory: Arc<dyn Directory> = Arc::new(memory.clone());
            let stored = async || decode::<u64>(&directory.read("log").await.expect("read").unwrap_or_default());
            memory.fail_nth(nth, at, 5);
            let confirmed = write(&directory, 10).await;
            memory.power_off(nth);
            memory.heal();
            assert!(confirmed == 0 || stored().await.0.contains(&confirmed), "operation {nth}");
            assert_eq!(write(&directory, 12).await, 12);
            let (values, damaged) = stored().await;
            assert!(values.ends_with(&[10, 11, 12]) && values.len() <= 5 && damaged == 0, "{values:?}");
        }
    }
}
