//! The names that Proxmox gives to disks and snapshots, and those of their volumes and snapshots in XSAN. No I/O.

use std::fmt;
use xsan_api::{ApiError, Name};
use xsan_mapper::mapping::ExportName;
use xsan_types::ErrorKind;

/// Keeps the snapshots of Proxmox apart from those of schedules, backups and administrators. Its own names have no dot.
const SNAPSHOT_PREFIX: &str = "pve.";
/// The snapshot that holds a template. Names that users choose in Proxmox begin with a letter.
pub(crate) const TEMPLATE_SNAPSHOT: &str = "__base__";

/// The label that has the owner ID of a volume's storage (docs/format/proxmox.md).
pub(crate) const OWNER_LABEL: &str = "proxmox/owner";

/// A disk of a guest: `vm-100-disk-0`, or `base-100-disk-0` in a template. A linked clone may begin with its template and `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    pub(crate) template: Option<String>,
    pub(crate) is_template: bool,
    /// The guest that owns it.
    pub(crate) guest: u32,
    /// What follows the guest's number, for example `disk-0` or `cloudinit`.
    pub(crate) label: String,
}

pub(crate) fn invalid(message: String, advice: &str) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message, advice)
}

fn checked(name: String, advice: &str) -> Result<String, ApiError> {
    let parsed = name.parse::<Name>();
    parsed.map(Into::into).map_err(|error| invalid(format!("XSAN cannot use the name {name:?}: {error}"), advice))
}

pub(crate) fn snapshot_name(snapshot: &str) -> Result<String, ApiError> {
    checked(format!("{SNAPSHOT_PREFIX}{snapshot}"), "choose another name for the snapshot")
}

/// The names of the disks of a storage in the configuration of a guest, including its snapshots and pending changes.
pub(crate) fn disks_in_configuration(storage: &str, text: &str) -> Vec<String> {
    let settings = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(':'));
    let words = settings.flat_map(|(_, value)| value.split([',', '=']));
    let names = words.filter_map(|word| word.trim().strip_prefix(storage)?.strip_prefix(':'));
    names.filter_map(|name| Some(name.parse::<Disk>().ok()?.name())).collect()
}

impl Disk {
    fn parse(name: &str) -> Option<Self> {
        let (kind, rest) = name.split_once('-')?;
        let (number, label) = rest.split_once('-')?;
        let guest = number.parse::<u32>().ok().filter(|guest| guest.to_string() == number)?;
        let is_valid = matches!(kind, "vm" | "base") && !label.is_empty() && !label.contains('/');
        is_valid.then(|| Self { template: None, is_template: kind == "base", guest, label: label.to_owned() })
    }

    /// The disk that a volume holds, if its name has this prefix.
    pub(crate) fn of_volume(prefix: &str, volume: &str) -> Option<Self> {
        Self::parse(volume.strip_prefix(prefix)?.strip_prefix('.')?)
    }

    /// The name without the template.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}-{}", if self.is_template { "base" } else { "vm" }, self.guest, self.label)
    }

    /// The volume. Two storages of one cluster use the same disk names, so each has a prefix.
    pub(crate) fn volume(&self, prefix: &str) -> Result<String, ApiError> {
        checked(
            format!("{prefix}.{}", self.name()),
            "use a shorter snapshot name, or a storage with a shorter `xsan-prefix`",
        )
    }

    /// What guests open. A template is read through its snapshot, which all hosts can serve at once.
    pub(crate) fn export(&self, prefix: &str, snapshot: Option<&str>) -> Result<ExportName, ApiError> {
        match snapshot.or(self.is_template.then_some(TEMPLATE_SNAPSHOT)) {
            Some(snapshot) => format!("{}@{}", self.volume(prefix)?, snapshot_name(snapshot)?).parse(),
            None => self.volume(prefix)?.parse(),
        }
    }

    /// Whether Proxmox creates and deletes it by itself, so that nobody would restore it from the trash.
    pub(crate) fn is_temporary(&self) -> bool {
        self.label == "cloudinit" || self.label.starts_with("fleece-")
    }
}

impl std::str::FromStr for Disk {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<Self, ApiError> {
        let disk = match text.split_once('/') {
            Some((template, name)) => Self::parse(name)
                .filter(|_| Self::parse(template).is_some_and(|it| it.is_template))
                .map(|disk| Self { template: Some(template.to_owned()), ..disk }),
            None => Self::parse(text),
        };
        disk.ok_or_else(|| invalid(format!("{text:?} is not the name of a disk, such as vm-100-disk-0"), ""))
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.template.iter().try_for_each(|template| write!(out, "{template}/"))?;
        out.write_str(&self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_that_proxmox_uses_has_its_own_volume() {
        for (name, snapshot, export) in [
            ("vm-100-disk-0", None, "s.vm-100-disk-0"),
            ("vm-100-state-before_upgrade", None, "s.vm-100-state-before_upgrade"),
            ("vm-100-disk-0", Some("vzdump"), "s.vm-100-disk-0@pve.vzdump"),
            ("base-100-disk-0", None, "s.base-100-disk-0@pve.__base__"),
            ("base-100-disk-0/vm-101-disk-0", None, "s.vm-101-disk-0"),
        ] {
            let disk: Disk = name.parse().expect("a disk");
            let found = disk.export("s", snapshot).expect("a name");
            assert_eq!((&*disk.to_string(), &*found.to_string()), (name, export));
            assert_eq!(Disk::of_volume("s", found.volume()), Some(Disk { template: None, ..disk }));
        }
        assert_eq!(Disk::of_volume("s", "s.t.vm-100-disk-0"), None, "it belongs to the storage s.t");
    }

    #[test]
    fn other_names_are_refused() {
        let long = format!("vm-1-{}", "x".repeat(60));
        for name in ["", "vm-1-", "vm-01-a", "vm-+1-a", "subvol-1-a", "vm-1-a/vm-2-b", "vm-1-a@b", "vm-1-$(x)", &long] {
            assert!(name.parse::<Disk>().and_then(|disk| disk.export("s", None)).is_err(), "{name}");
        }
    }
}
