//! The machine's real-time clock, read through sysfs.

use crate::os::boot_time_nanos;
use crate::runtime::Moment;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::time::Duration;

/// A broken clock can take a second to fail.
const RETRY_AFTER: Duration = Duration::from_secs(60);

static CLOCK: LazyLock<Option<Mutex<Clock>>> = LazyLock::new(|| {
    let file = File::open("/sys/class/rtc/rtc0/since_epoch").ok()?;
    let last = (Moment(boot_time_nanos()), read(&file).ok()?);
    Some(Mutex::new(Clock { file, last, retry_at: Moment(0) }))
});

struct Clock {
    file: File,
    /// The last value that was read.
    last: (Moment, u64),
    retry_at: Moment,
}

/// Milliseconds in steps of a second; `None` if the machine has no such clock. While it fails, the steady clock continues it.
pub(crate) fn millis() -> Option<u64> {
    let (mut clock, now) = (CLOCK.as_ref()?.lock(), Moment(boot_time_nanos()));
    if now >= clock.retry_at {
        match read(&clock.file) {
            Ok(millis) => clock.last = (now, millis),
            Err(error) => {
                tracing::warn!(%error, "cannot read the real-time clock; a restore of this host's memory is noticed later");
                clock.retry_at = now.after(RETRY_AFTER);
            }
        }
    }
    Some(clock.last.1.saturating_add(now.since(clock.last.0).as_millis() as u64))
}

fn read(file: &File) -> io::Result<u64> {
    let mut text = [0; 32];
    let length = file.read_at(&mut text, 0)?;
    let seconds = String::from_utf8_lossy(&text[..length]).trim().parse::<u64>();
    Ok(seconds.map_err(io::Error::other)?.saturating_mul(1000))
}
