//! `xsan key …`. Only `generate` is implemented here, because it writes the daemon's key file.

use clap::Subcommand;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_keys::source::TEXT_BYTES_MAX;
use xsan_keys::{ClusterKey, KeyId};
use xsan_terminal::commands::key;
use xsan_terminal::{Failure, Output, output};

/// Manages the cluster key.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Add a new random key to a key file.
    ///
    /// The file and its directory are created if necessary. Only its owner can read the file. Existing keys are kept. No daemon is needed.
    #[command(after_help = "Example:
  xsan key generate /etc/xsan/cluster.key      # then copy it to all hosts, and set key_file in each xsan.toml")]
    Generate {
        /// The key file.
        file: PathBuf,
    },
    /// Show the current cluster key, and check which keys each host has.
    ///
    /// Every host reads its key file or runs its key command. Exits with 3 if a host is not known to have a needed key.
    Status,
    /// Make another key the cluster key, without downtime.
    ///
    /// All hosts must be online and have both keys. Volume keys are rewrapped; no data is rewritten. Repeat the command if
    /// it was interrupted. Exits with 3 if the old key must still be kept.
    #[command(after_help = "Example:
  xsan key generate /etc/xsan/cluster.key      # add a key; copy the file to all hosts
  xsan key rotate                              # then remove the old key from the files")]
    Rotate {
        /// ID of the new key. Default: the last key of this host.
        #[arg(long, value_name = "ID")]
        to: Option<KeyId>,
    },
}

#[derive(Serialize)]
struct Generated<'a> {
    id: String,
    file: &'a Path,
}

/// Runs the command. `generate` needs no `client`.
///
/// # Errors
/// Why it failed.
pub async fn run(client: Result<Client, Failure>, command: KeyCommand, output: Output) -> Result<(), Failure> {
    match command {
        KeyCommand::Generate { file } => {
            let id = generate(&file).map_err(Failure::io(format!("cannot add a key to {}", file.display())))?;
            let text = format!(
                "key {id} added to {}; keep a copy in a safe place, because encrypted data is lost without it",
                file.display()
            );
            output::done(output, &Generated { id: id.to_string(), file: &file }, &text);
            Ok(())
        }
        KeyCommand::Status => key::status(&client?, output).await,
        KeyCommand::Rotate { to } => key::rotate(&client?, to.map(|id| id.to_string()), output).await,
    }
}

fn generate(path: &Path) -> io::Result<KeyId> {
    let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(path.parent().unwrap_or(Path::new("")))?;
    let mut file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(invalid("it is not a regular file".into()));
    }
    let mut old = Vec::new();
    (&file).take(TEXT_BYTES_MAX as u64).read_to_end(&mut old)?;
    let key = ClusterKey::generate();
    let addition = key.addition_to(&old).map_err(invalid)?;
    if old.len() + addition.len() > TEXT_BYTES_MAX {
        return Err(invalid(format!("it would be larger than {} KiB; remove some comments", TEXT_BYTES_MAX >> 10)));
    }
    file.write_all(&addition)?;
    file.sync_all()?;
    // This covers the directories that were created too.
    rustix::fs::syncfs(&file)?;
    Ok(key.id())
}
