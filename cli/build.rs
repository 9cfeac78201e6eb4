//! Sets `XSAN_VERSION` to the crate's version and the commit. It is in the last crate of the program, so that a new commit
//! rebuilds no other.
#![allow(clippy::disallowed_methods, reason = "a build script runs outside of the product")]

use std::path::Path;
use std::process::Command;

/// The root of the workspace, seen from the directory in which Cargo runs this script.
const ROOT: &str = "..";

fn main() {
    println!("cargo::rerun-if-env-changed=XSAN_COMMIT");
    let named = std::env::var("XSAN_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = named.or_else(from_git).or_else(from_cargo_checkout).unwrap_or_else(|| "unknown commit".to_owned());
    println!("cargo::rustc-env=XSAN_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
}

fn from_git() -> Option<String> {
    // A source archive that is unpacked inside another repository must not report that repository's commit.
    if !Path::new(ROOT).join(".git").exists() {
        return None;
    }
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = Path::new(ROOT).join(git(&["rev-parse", "--git-path", name])?);
        // Cargo would run this script at every build if it watched a missing file.
        if path.exists() {
            println!("cargo::rerun-if-changed={}", path.display());
        }
    }
    git(&["rev-parse", "--short", "HEAD"])
}

/// `cargo install --git` works without the git program. It names the directory of its checkout after the commit.
fn from_cargo_checkout() -> Option<String> {
    let root = Path::new(ROOT).canonicalize().ok().filter(|root| root.join(".cargo-ok").exists())?;
    let name = root.file_name()?.to_str()?;
    name.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| name.to_owned())
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(ROOT).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
