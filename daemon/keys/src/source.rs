//! Reads cluster keys from the file or command that a host's settings name.

use crate::key::ClusterKey;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use xsan_env::Mutex;
use xsan_env::{Env, input};
use zeroize::Zeroizing;

/// How long reading the keys may take.
pub const READ_WITHIN: Duration = Duration::from_secs(10);
/// The largest key file or output of a key command.
pub const TEXT_BYTES_MAX: usize = 16 << 10;
/// Most reads that may hang at a time. A read from a hung mount keeps its thread.
const HANGING_MAX: usize = 4;

/// Where a host gets the cluster keys. It has no `Debug`, because arguments may be secret.
#[derive(Clone)]
pub enum Source {
    /// A file.
    File(PathBuf),
    /// The standard output of a program, with its arguments.
    Command(Vec<String>),
}

/// The keys of a source, in its order, or what is wrong with it.
pub(crate) type Keys = Result<Vec<ClusterKey>, String>;

/// The process group of a key command while it runs.
type Running = Mutex<Option<Pid>>;

impl Source {
    fn describe(&self) -> String {
        match self {
            Self::File(path) => format!("key file {}", path.display()),
            // Arguments may be secret, also if they were written into the first word by mistake.
            Self::Command(words) => {
                format!("key command {}", words.first().and_then(|word| word.split(' ').next()).unwrap_or(""))
            }
        }
    }

    /// This call blocks.
    fn read(&self, running: &Running) -> Keys {
        let text = match self {
            Self::File(path) => {
                input::read(path, TEXT_BYTES_MAX as u64).map(Zeroizing::new).map_err(|error| error.to_string())
            }
            Self::Command(words) => run(words, running),
        };
        text.and_then(|text| ClusterKey::parse_all(&text)).map_err(|error| format!("{}: {error}", self.describe()))
    }
}

fn run(words: &[String], running: &Running) -> Result<Zeroizing<Vec<u8>>, String> {
    let (program, arguments) = words.split_first().ok_or("it is empty")?;
    let mut command = Command::new(program);
    // Its error messages could contain the key, for example from a shell's trace.
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
    let mut child = command.spawn().map_err(|error| format!("cannot start it: {error}"))?;
    *running.lock() = Some(Pid::from_child(&child));
    let mut text = Zeroizing::new(Vec::with_capacity(TEXT_BYTES_MAX + 1));
    let read = child.stdout.take().map(|output| output.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut text));
    if text.len() > TEXT_BYTES_MAX {
        kill(running);
    }
    let status = child.wait();
    *running.lock() = None;
    match read.transpose().and(status).map_err(|error| error.to_string())? {
        _ if text.len() > TEXT_BYTES_MAX => Err(format!("it printed more than {} KiB", TEXT_BYTES_MAX >> 10)),
        status if status.success() => Ok(text),
        status => Err(format!("it failed ({status}); run it as the daemon's user to see its messages")),
    }
}

fn kill(running: &Running) {
    if let Some(group) = *running.lock() {
        // It may have just ended.
        let _ = kill_process_group(group, Signal::KILL);
    }
}

/// Reads sources on other threads, with a time limit.
#[derive(Default)]
pub(crate) struct Reader {
    /// Each thread that reads holds a reference.
    threads: Arc<()>,
    /// The key file of the last read, if all users could read it.
    exposed: Arc<Mutex<Option<PathBuf>>>,
}

impl Reader {
    pub(crate) fn exposed(&self) -> Option<PathBuf> {
        self.exposed.lock().clone()
    }

    /// `find` may block too. It returns `None` if the host has no source.
    pub(crate) async fn read(
        &self,
        env: &Env,
        limit: Duration,
        find: impl FnOnce() -> Option<Source> + Send + 'static,
    ) -> Keys {
        if Arc::strong_count(&self.threads) > HANGING_MAX {
            return Err("earlier reads of the key file or key command still hang".to_owned());
        }
        let (thread, running) = (Arc::clone(&self.threads), Arc::new(Running::default()));
        let (of_thread, exposed) = (Arc::clone(&running), Arc::clone(&self.exposed));
        let reading = env.blocking(move || {
            let _thread = thread;
            let source = find();
            let file = if let Some(Source::File(path)) = &source { crate::os::if_readable_by_all(path) } else { None };
            *exposed.lock() = file;
            source.ok_or("neither key_file nor key_command is set")?.read(&of_thread)
        });
        env.timeout(limit, reading).await.unwrap_or_else(|| {
            kill(&running);
            Err(format!("the key file or key command did not respond within {} s", limit.as_secs()))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "`tokio::test` builds a runtime")]

    use super::*;
    use xsan_env::OsRuntime;

    async fn shell(reader: &Reader, limit: Duration, script: &str) -> Keys {
        let source = Source::Command(["sh", "-c", script].map(str::to_owned).into());
        reader.read(&OsRuntime::current(), limit, || Some(source)).await
    }

    #[tokio::test]
    async fn a_key_command_that_fails_floods_or_hangs_is_an_error_without_its_output() {
        let (reader, key) = (Reader::default(), ClusterKey::generate());
        let print = format!("echo '{}'", *key.text());
        assert_eq!(shell(&reader, READ_WITHIN, &print).await.unwrap()[0].id(), key.id());

        let failed = shell(&reader, READ_WITHIN, &format!("{print}; exit 3")).await.err().unwrap();
        assert!(
            failed.starts_with("key command sh: it failed (exit status: 3)") && !failed.contains("XSAN"),
            "{failed}"
        );
        assert!(shell(&reader, READ_WITHIN, "yes").await.err().unwrap().ends_with("more than 16 KiB"));
        let hung = shell(&reader, Duration::from_secs(1), "sleep 600; true").await.err().unwrap();
        assert!(hung.contains("did not respond"), "{hung}");

        // The thread ends only when the shell's child has closed the pipe too.
        let env = OsRuntime::current();
        let ended = async {
            while Arc::strong_count(&reader.threads) > 1 {
                env.sleep(Duration::from_millis(5)).await;
            }
        };
        env.timeout(Duration::from_secs(60), ended).await.expect("the command and its children are killed");
    }
}
