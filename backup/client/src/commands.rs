//! The commands that messages suggest. They work as printed, also on an encrypted repository.

use std::path::Path;
use xsan_api::{CommandLine, command};

/// Builds the commands for one repository.
#[derive(Clone, Debug)]
pub struct Commands {
    place: String,
    key_file: Option<String>,
}

impl Commands {
    /// `key_file` is the path of the repository's key, if it has one.
    pub fn new(place: &impl ToString, key_file: Option<&Path>) -> Self {
        let key_file = key_file.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        Self { place: place.to_string(), key_file: key_file.map(|path| path.display().to_string()) }
    }

    /// The same commands for another place.
    pub(crate) fn at(&self, place: &impl ToString) -> Self {
        Self { place: place.to_string(), key_file: self.key_file.clone() }
    }

    fn with_key(&self, command: CommandLine) -> CommandLine {
        command.options("key-file", &self.key_file)
    }

    /// Lists the backups.
    pub fn list(&self) -> String {
        self.with_key(command!("backup list {}", self.place)).to_string()
    }

    /// Reads every byte of the backups. An ID may be appended.
    #[must_use]
    pub fn verify(&self) -> String {
        self.with_key(command!("backup verify {}", self.place)).flag("full", true).to_string()
    }

    /// Deletes the data that no backup needs. The ID of a backup to delete may be appended.
    pub fn prune(&self) -> String {
        self.with_key(command!("backup prune {}", self.place)).to_string()
    }

    /// Shows the locks. Options may be appended.
    pub fn lock(&self) -> String {
        self.with_key(command!("backup lock {}", self.place)).to_string()
    }

    /// Backs up a volume.
    pub fn create(&self, volume: &str) -> String {
        self.with_key(command!("backup create {} --to {}", volume, self.place)).to_string()
    }

    /// Restores the backup of a volume.
    pub fn restore(&self, id: &str) -> String {
        self.with_key(command!("backup restore {} NEW-VOLUME --from {}", id, self.place)).to_string()
    }

    /// Restores the backup of a guest.
    pub fn restore_guest(&self, id: &str) -> String {
        self.with_key(CommandLine::new("virt restore").argument(id).option("from", &self.place)).to_string()
    }

    /// Prints the definition in the backup of a guest.
    pub fn definition(&self, id: &str) -> String {
        self.with_key(command!("backup definition {} --from {}", id, self.place)).to_string()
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
