//! The commands that messages suggest. They work as printed, also on an encrypted repository.

use std::path::Path;
use xsan_env::quote;

/// Builds the commands for one repository.
#[derive(Clone, Debug)]
pub struct Commands {
    /// The location and the key file, as arguments.
    repository: String,
}

impl Commands {
    /// `key_file` is the path of the repository's key, if it has one.
    #[must_use]
    pub fn new(place: &impl ToString, key_file: Option<&Path>) -> Self {
        let key_file = key_file.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        let key = key_file.map(|path| format!(" --key-file {}", quote::shell(path))).unwrap_or_default();
        Self { repository: format!("{}{key}", quote::shell(place.to_string())) }
    }

    /// Lists the backups.
    #[must_use]
    pub fn list(&self) -> String {
        format!("xsan backup list {}", self.repository)
    }

    /// Reads every byte of the backups. An ID may be appended.
    #[must_use]
    pub fn verify(&self) -> String {
        format!("xsan backup verify {} --full", self.repository)
    }

    /// Deletes the data that no backup needs. The ID of a backup to delete may be appended.
    #[must_use]
    pub fn prune(&self) -> String {
        format!("xsan backup prune {}", self.repository)
    }

    /// Backs up a volume.
    #[must_use]
    pub fn create(&self, volume: &str) -> String {
        format!("xsan backup create {} --to {}", quote::shell(volume), self.repository)
    }

    /// Restores the backup of a volume.
    #[must_use]
    pub fn restore(&self, id: &str) -> String {
        format!("xsan backup restore {id} NEW-VOLUME --from {}", self.repository)
    }

    /// Restores the backup of a guest.
    #[must_use]
    pub fn restore_guest(&self, id: &str) -> String {
        format!("xsan virt restore {id} --from {} --xml guest.xml", self.repository)
    }

    /// Prints the definition in the backup of a guest.
    #[must_use]
    pub fn definition(&self, id: &str) -> String {
        format!("xsan backup definition {id} --from {}", self.repository)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_the_key_file() {
        let commands = Commands::new(&"/my nas", Some(Path::new("/my key")));
        assert_eq!(commands.create("vm1"), "xsan backup create vm1 --to '/my nas' --key-file '/my key'");
        assert_eq!(Commands::new(&"/nas", None).list(), "xsan backup list /nas");
    }
}
