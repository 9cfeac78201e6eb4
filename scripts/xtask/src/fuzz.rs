//! `cargo xtask fuzz`: the fuzzer of `tests/fuzz/`.

use crate::verify::cargo_command;
use std::path::Path;
use std::process::Command;

/// Runs it with the words of the command line.
///
/// Built like the tests, not for release: that is half as fast, and a sum that wraps is noticed. (And with one of them, for the whole
/// workspace, because dependencies with other features would have to be built again.)
pub fn fuzz(root: &Path, words: &[&str]) -> Result<(), String> {
    let built =
        cargo_command(root, &["build", "--quiet", "--workspace", "--bin", "xsan-fuzz", "--test", "targets"]).status();
    if !built.is_ok_and(|status| status.success()) {
        return Err("the fuzzer cannot be built".to_owned());
    }
    let own = std::env::current_exe().map_err(|error| format!("this program has no path: {error}"))?;
    match Command::new(own.with_file_name("xsan-fuzz")).args(words).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("the fuzzer ended with {status}")),
        Err(error) => Err(format!("the fuzzer does not run: {error}")),
    }
}
