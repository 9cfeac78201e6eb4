//! Connects the keyring to a daemon's settings and disks.

use crate::settings::Settings;
use crate::settings::devices::SettingsFile;
use std::sync::Arc;
use xsan_env::runtime::BoxFuture;
use xsan_keys::{KeyHost, Source};
use xsan_storage::metadata_copy::Copies;
use xsan_types::DeviceId;

/// The keys of a host's daemon.
pub(crate) struct OfHost {
    /// The settings at the start.
    pub settings: Settings,
    pub file: Arc<SettingsFile>,
    pub copies: Arc<Copies>,
}

impl KeyHost for OfHost {
    /// It reads the settings again, so that a key can be supplied without a restart.
    fn source(&self) -> Option<Source> {
        let edited = self.file.path.as_ref().and_then(|path| {
            Settings::read(path).inspect_err(|error| tracing::warn!(%error, "cannot read the settings again")).ok()
        });
        let Settings { key_file, key_command, .. } = edited.as_ref().unwrap_or(&self.settings);
        key_file.clone().map(Source::File).or_else(|| key_command.clone().map(Source::Command))
    }

    fn current_copies(&self) -> BoxFuture<'_, Vec<DeviceId>> {
        Box::pin(self.copies.current())
    }
}
