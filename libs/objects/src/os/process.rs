//! Runs a program with limits on its time and output.

use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// Returns the standard output of a program that succeeded. Its standard error is this process's. Blocks.
pub(crate) fn output(program: &str, arguments: &[String], limit: Duration) -> io::Result<Vec<u8>> {
    let mut child = Command::new(program).args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut stdout = child.stdout.take().expect("it is piped").take(OUTPUT_BYTES_MAX + 1);
    let (sender, receiver) = mpsc::sync_channel(1);
    let reader = std::thread::Builder::new().name("xsan-objects".into()).spawn(move || {
        let mut bytes = Vec::new();
        drop(sender.send(stdout.read_to_end(&mut bytes).map(|_| bytes)));
    });
    let output = reader.and_then(|_| match receiver.recv_timeout(limit) {
        Ok(Ok(bytes)) if bytes.len() as u64 > OUTPUT_BYTES_MAX => Err(io::Error::other("it printed more than 1 MiB")),
        Ok(output) => output,
        Err(_) => Err(io::Error::other(format!("it did not finish within {} s", limit.as_secs()))),
    });
    if output.is_err() {
        // It may have exited already.
        drop(child.kill());
    }
    let (status, output) = (child.wait()?, output?);
    if status.success() { Ok(output) } else { Err(io::Error::other(status.to_string())) }
}
