//! Keeps the `devices` setting in step with the disks that a daemon serves.

use super::{FILE, FILE_BYTES_MAX, FILE_MODE, Settings};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use xsan_cluster::ClusterError;
use xsan_storage::devices::DeviceSettings;

/// The settings file of a running daemon.
pub(crate) struct SettingsFile {
    pub name: String,
    pub dir: PathBuf,
    /// The file that the daemon was started from. Without one, changes go to [`FILE`] in `dir`.
    pub path: Option<PathBuf>,
}

impl DeviceSettings for SettingsFile {
    fn name(&self) -> &str {
        &self.name
    }
    fn dir(&self) -> &Path {
        &self.dir
    }
    fn file(&self) -> PathBuf {
        self.path.clone().unwrap_or_else(|| self.dir.join(FILE))
    }
    fn paths(&self) -> Result<Vec<PathBuf>, ClusterError> {
        Ok(Settings::read(&self.file())?.device_paths(&self.dir))
    }
    fn set_paths(&self, paths: Option<Vec<PathBuf>>) -> Result<Option<Vec<PathBuf>>, ClusterError> {
        let mut settings = Settings::read(&self.file())?;
        let before = std::mem::replace(&mut settings.devices, paths);
        let text = xsan_env::input::read_text(self.file(), FILE_BYTES_MAX).ok();
        match text.and_then(|text| with_devices(&text, settings.devices.as_deref()?)) {
            Some(text) => xsan_storage::files::replace(&self.file(), text.as_bytes(), FILE_MODE)?,
            None => settings.write(&self.file())?,
        }
        Ok(before)
    }
}

/// The text of valid settings with another list of devices, so that comments outside that list are kept.
fn with_devices(text: &str, paths: &[PathBuf]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Listed {
        devices: Option<toml::Spanned<Vec<PathBuf>>>,
    }
    let list = toml::Value::try_from(paths).ok()?;
    let edited = match toml::from_str::<Listed>(text).ok()?.devices.map(|devices| devices.span()) {
        Some(span) => format!("{}{list}{}", text.get(..span.start)?, text.get(span.end..)?),
        None => format!("devices = {list}\n{text}"),
    };
    Settings::parse(&edited).is_ok().then_some(edited)
}

/// Replaces the paths of disks in a settings file. It edits the text, so that comments are kept.
pub(crate) fn rename(file: &Path, renamed: &BTreeMap<PathBuf, PathBuf>) -> Result<(), ClusterError> {
    let text = xsan_env::input::read_text(file, FILE_BYTES_MAX);
    let text = text.map_err(ClusterError::io(format!("cannot read {}", file.display())))?;
    let text = renamed.iter().fold(text, |text, (old, new)| text.replace(&format!("{old:?}"), &format!("{new:?}")));
    xsan_storage::files::replace(file, text.as_bytes(), FILE_MODE)
}
