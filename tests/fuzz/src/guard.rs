//! Runs a target on an input and notices what must not happen: a panic in any task or thread, too much memory, no end,
//! an abort.

use crate::{Outcome, Target};
use peak_alloc::PeakAlloc;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// Counts what is allocated.
#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// An input that takes longer hangs. Most take microseconds; machines that test are busy.
const RUN_FOR: Duration = Duration::from_secs(20);

/// What the first panic since the last look said. Runtimes catch panics of their tasks, so that nobody else would hear
/// of them.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

/// Notes panics from now on. With `aloud` they are also printed, for somebody who looks into one input. The first call
/// counts.
pub fn listen(aloud: bool) {
    static ONCE: OnceLock<()> = OnceLock::new();
    ONCE.get_or_init(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if aloud {
                print(panic);
            }
            PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(|| panic.to_string());
        }));
    });
}

/// Runs `target` on `bytes`.
///
/// # Errors
/// What is wrong, in words.
pub fn run(target: &Target, bytes: &[u8]) -> Result<Outcome, String> {
    listen(false);
    let before = MEMORY.current_usage();
    MEMORY.reset_peak_usage();
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(bytes)));
    let taken = MEMORY.peak_usage().saturating_sub(before);
    let panic = PANIC.lock().unwrap_or_else(PoisonError::into_inner).take();
    match (panic, outcome) {
        (Some(panic), _) => Err(panic),
        (None, Err(_)) => Err("it panicked without a word".into()),
        (None, Ok(_)) if taken > target.memory_max => {
            Err(format!("{} bytes of input took {taken} bytes of memory", bytes.len()))
        }
        (None, Ok(outcome)) => Ok(outcome),
    }
}

/// Keeps the input under way in a file, for the endings that no code survives: an abort, and an input that hangs.
pub struct BlackBox {
    file: File,
    path: PathBuf,
    length: u64,
}

/// Number of the input under way; what the watchdog looks at.
static UNDER_WAY: AtomicU64 = AtomicU64::new(0);

impl BlackBox {
    /// Keeps inputs in `path` and ends the process, with a word of where the input is, when one hangs.
    ///
    /// # Errors
    /// The file cannot be made.
    pub fn new(path: PathBuf) -> std::io::Result<Self> {
        let file = File::create(&path)?;
        let reported = path.clone();
        std::thread::spawn(move || {
            loop {
                let before = UNDER_WAY.load(Ordering::Relaxed);
                std::thread::sleep(RUN_FOR);
                if UNDER_WAY.load(Ordering::Relaxed) == before {
                    eprintln!("an input runs for {} s and does not end: {}", RUN_FOR.as_secs(), reported.display());
                    std::process::exit(1);
                }
            }
        });
        Ok(Self { file, path, length: 0 })
    }

    /// `bytes` are run next.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn note(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        UNDER_WAY.fetch_add(1, Ordering::Relaxed);
        self.file.write_all_at(bytes, 0)?;
        let length = bytes.len() as u64;
        if length < self.length {
            self.file.set_len(length)?;
        }
        self.length = length;
        Ok(())
    }
}

impl Drop for BlackBox {
    fn drop(&mut self) {
        // A file that is left behind says that the process ended in the middle of an input.
        std::fs::remove_file(&self.path).ok();
    }
}
