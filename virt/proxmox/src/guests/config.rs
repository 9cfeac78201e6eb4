//! The configuration files of guests and storages. No I/O.

use crate::names::Disk;
use std::collections::BTreeMap;

const BUSES: [&str; 6] = ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate"];
/// Settings that refer to what a backup does not have, or to an operation on the original.
const NOT_RESTORED: [&str; 9] = [
    "lock",
    "parent",
    "snapstate",
    "template",
    "unused",
    "vmstate",
    "runningcpu",
    "runningmachine",
    "running-nets-host-mtu",
];

/// The current configuration of a guest, without its snapshots and pending changes.
#[derive(Clone, Debug)]
pub struct Config(String);

/// A disk of a guest.
#[derive(Debug, PartialEq, Eq)]
pub struct Drive<'a> {
    /// Such as `scsi0`.
    pub key: &'a str,
    /// `STORAGE:DISK`, or a path.
    pub source: &'a str,
    /// It has `backup=0`.
    pub is_excluded: bool,
}

/// A storage of the type `xsan`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageEntry {
    /// Its ID.
    pub id: String,
    /// Begins the names of its volumes.
    pub prefix: String,
    /// The pool of new volumes.
    pub pool: Option<String>,
    /// The admin socket of its daemon.
    pub socket: String,
}

fn setting(line: &str) -> Option<(&str, &str)> {
    line.split_once(':').filter(|_| !line.starts_with('#')).map(|(key, value)| (key, value.trim()))
}

fn without_number(key: &str) -> &str {
    key.trim_end_matches(|character: char| character.is_ascii_digit())
}

fn is_drive(key: &str) -> bool {
    BUSES.contains(&without_number(key)) && without_number(key) != key
}

/// The value of a property that has one of these names. The empty name is that of the property whose name may be omitted.
fn property<'a>(value: &'a str, names: &[&str]) -> Option<&'a str> {
    let mut properties = value.split(',').map(|part| part.split_once('=').unwrap_or(("", part)));
    properties.find(|(name, _)| names.contains(name)).map(|(_, value)| value)
}

fn is_off(value: &str) -> bool {
    ["0", "no", "off", "false"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

const SOURCE: [&str; 3] = ["", "file", "volume"];

impl Config {
    /// Takes the first section of a file.
    pub fn parse(text: &str) -> Self {
        Self(text.lines().take_while(|line| !line.starts_with('[')).flat_map(|line| [line, "\n"]).collect())
    }

    /// As it is stored in a backup.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// The text without cloud-init's password. A hash stays: the guest's disk has it too, and a change initializes the guest again.
    pub fn without_password(&self) -> String {
        let is_password =
            |line| setting(line).is_some_and(|(key, value)| key == "cipassword" && !value.starts_with('$'));
        let lines =
            self.0.lines().map(|line| if is_password(line) { "#cipassword is not in the backup" } else { line });
        lines.flat_map(|line| [line, "\n"]).collect()
    }

    /// The value of a setting.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.lines().filter_map(setting).find(|(other, _)| *other == key).map(|(_, value)| value)
    }

    /// Its disks, including those of the UEFI variables and the TPM, but no CD-ROMs.
    pub fn drives(&self) -> impl Iterator<Item = Drive<'_>> {
        let drives = self.0.lines().filter_map(setting).filter(|(key, _)| is_drive(key));
        drives.filter(|(_, value)| property(value, &["media"]) != Some("cdrom")).map(|(key, value)| Drive {
            key,
            source: property(value, &SOURCE).unwrap_or_default(),
            is_excluded: property(value, &["backup"]).is_some_and(is_off),
        })
    }

    /// What identifies the guest with this number, best first. Proxmox gives a `uid` to an older guest at its next change.
    pub fn identities(&self, number: &str) -> Vec<String> {
        let meta = |name| property(self.get("meta")?, &[name]);
        let created = meta("ctime").map_or_else(|| number.to_owned(), |time| format!("{number}-{time}"));
        meta("uid").map(str::to_owned).into_iter().chain([created]).collect()
    }

    /// The keys of the devices and directories of the host that it can write to.
    pub fn host_devices(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(setting).filter(|(key, value)| is_host_device(key, value)).map(|(key, _)| key)
    }

    /// Why its settings do not allow a freeze.
    pub(super) fn freeze_obstacle(&self) -> Option<&'static str> {
        let agent = self.get("agent").unwrap_or_default();
        if property(agent, &["", "enabled"]).is_none_or(|value| value.is_empty() || is_off(value)) {
            return Some("it has no guest agent; enable the agent in its options, and install qemu-guest-agent in it");
        }
        let freezes = property(agent, &["freeze-fs", "freeze-fs-on-backup", "guest-fsfreeze"]);
        freezes.is_some_and(is_off).then_some("the options of its guest agent turn freezing off")
    }

    /// The configuration of a restored guest, and the keys of the settings that have become comments in it.
    pub(super) fn restored(&self, change: &Change<'_>, mut random: impl FnMut() -> u128) -> (String, Vec<String>) {
        let &Change { number, sources, storage, is_copy, present, now_millis } = change;
        let (mut text, mut removed) = (String::new(), Vec::new());
        for line in self.0.lines() {
            let Some((key, value)) = setting(line) else {
                text.extend([line, "\n"]);
                continue;
            };
            let is_present = |source: &&str| present.is_some_and(|it| it.drives().any(|drive| drive.source == *source));
            let value = match without_number(key) {
                kind if NOT_RESTORED.contains(&kind) || kind == "meta" && present.is_some() => continue,
                _ if is_drive(key) => (sources.get(key).cloned().or_else(|| medium(value, number, storage)))
                    .or_else(|| property(value, &SOURCE).filter(is_present).map(str::to_owned))
                    .map(|source| with_source(value, &source)),
                // This is how the guest learns that it was restored.
                "vmgenid" if value != "0" => Some(uuid(random())),
                _ if !is_copy => Some(value.to_owned()),
                "args" | "ivshmem" | "parallel" => None,
                "serial" if value != "socket" => None,
                _ if is_host_device(key, value) => None,
                "smbios" => Some(map_properties(value, |name, _| (name == "uuid").then(|| uuid(random())))),
                "meta" => Some(map_properties(value, |name, _| match name {
                    "uid" => Some(uid(random())),
                    "rtime" => Some(now_millis.to_string()),
                    _ => None,
                })),
                "net" => Some(map_properties(value, |_, value| new_mac(value, random()))),
                _ => Some(value.to_owned()),
            };
            match value {
                Some(value) => text.extend([key, ": ", &value, "\n"]),
                None => {
                    text.extend(["#", line, "\n"]);
                    removed.push(key.to_owned());
                }
            }
        }
        text += &present.map(|present| present.kept_beside(&Self(text.clone()))).unwrap_or_default();
        (text, removed)
    }

    /// The settings that stay when `new` replaces it. The disks that `new` lacks become unused ones.
    fn kept_beside(&self, new: &Self) -> String {
        let settings = || self.0.lines().filter_map(setting);
        let kept = settings().filter(|(key, _)| ["meta", "parent", "template"].contains(key));
        let unused = settings().filter(|(key, _)| without_number(key) == "unused").map(|(_, source)| source);
        let disks = unused.chain(self.drives().map(|drive| drive.source).filter(|source| !source.starts_with('/')));
        let unused = disks.filter(|source| new.drives().all(|drive| drive.source != *source));
        let unused = unused.enumerate().map(|(index, source)| format!("unused{index}: {source}\n"));
        kept.map(|(key, value)| format!("{key}: {value}\n")).chain(unused).collect()
    }
}

/// How a restore changes a configuration.
pub(super) struct Change<'a> {
    pub number: u32,
    /// The new disk of each restored drive.
    pub sources: &'a BTreeMap<String, String>,
    /// Where the cloud-init drive goes.
    pub storage: Option<&'a str>,
    pub is_copy: bool,
    /// The configuration that it replaces.
    pub present: Option<&'a Config>,
    pub now_millis: u64,
}

/// The sections of a guest's file that stay when its configuration is replaced: all but the pending changes.
pub(super) fn snapshots(text: &str) -> String {
    let mut is_kept = false;
    let lines = text.lines().filter(|line| {
        if line.starts_with('[') {
            is_kept = !line.trim_end().eq_ignore_ascii_case("[PENDING]");
        }
        is_kept
    });
    lines.flat_map(|line| [line, "\n"]).collect()
}

fn is_host_device(key: &str, value: &str) -> bool {
    match without_number(key) {
        "usb" => property(value, &["", "host"]) != Some("spice"),
        kind => ["hostpci", "virtiofs"].contains(&kind),
    }
}

/// Proxmox's identifier of a guest: 20 digits of lowercase base 32.
fn uid(random: u128) -> String {
    (0..20)
        .map(|digit| char::from(b"abcdefghijklmnopqrstuvwxyz234567"[(random >> (5 * digit)) as usize % 32]))
        .collect()
}

/// The source of a CD-ROM. Proxmox generates a missing cloud-init disk when the guest starts.
fn medium(value: &str, number: u32, new_storage: Option<&str>) -> Option<String> {
    let source = property(value, &SOURCE).filter(|_| property(value, &["media"]) == Some("cdrom"))?;
    let cloud_init = source.split_once(':').zip(source.rsplit_once("-cloudinit"));
    Some(match cloud_init.filter(|(_, (_, format))| ["", ".raw", ".qcow2", ".vmdk"].contains(format)) {
        Some(_) if let Some(storage) = new_storage => format!("{storage}:vm-{number}-cloudinit"),
        Some(((storage, disk), (_, format))) => {
            let folder = if disk.contains('/') { format!("{number}/") } else { String::new() };
            format!("{storage}:{folder}vm-{number}-cloudinit{format}")
        }
        None => source.to_owned(),
    })
}

fn with_source(value: &str, source: &str) -> String {
    map_properties(value, |name, _| SOURCE.contains(&name).then(|| source.to_owned()))
}

/// Replaces the values for which `new` returns one.
fn map_properties(value: &str, mut new: impl FnMut(&str, &str) -> Option<String>) -> String {
    let parts = value.split(',').map(|part| match part.split_once('=') {
        Some((name, value)) => new(name, value).map_or_else(|| part.to_owned(), |value| format!("{name}={value}")),
        None => new("", part).unwrap_or_else(|| part.to_owned()),
    });
    Vec::from_iter(parts).join(",")
}

/// Another address with the same prefix, if `old` is a MAC address.
fn new_mac(old: &str, random: u128) -> Option<String> {
    let is_byte = |part: &&str| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let bytes = Vec::from_iter(old.split(':'));
    let [a, b, c, ..] = random.to_le_bytes();
    (bytes.len() == 6 && bytes.iter().all(is_byte)).then(|| format!("{}:{a:02X}:{b:02X}:{c:02X}", bytes[..3].join(":")))
}

/// A UUID of version 4.
pub fn uuid(random: u128) -> String {
    let hex = format!("{:032x}", random & !(0xf << 76 | 0x3 << 62) | 0x4 << 76 | 0x2 << 62);
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

impl Drive<'_> {
    /// Its storage and its disk there.
    pub(super) fn disk(&self) -> Option<(&str, Disk)> {
        let (storage, disk) = self.source.split_once(':')?;
        Some((storage, disk.parse().ok()?))
    }

    /// Its volume, if it is on one of these storages.
    pub fn volume(&self, storages: &[StorageEntry]) -> Option<String> {
        let (storage, disk) = self.disk()?;
        disk.volume(&storages.iter().find(|it| it.id == storage)?.prefix).ok()
    }
}

/// The storages of the type `xsan` in `storage.cfg`.
pub(super) fn storages(text: &str) -> Vec<StorageEntry> {
    let (mut storages, mut is_own) = (Vec::new(), false);
    for line in text.lines().filter(|line| !line.trim().is_empty() && !line.trim_start().starts_with('#')) {
        if !line.starts_with(char::is_whitespace) {
            let id = line.strip_prefix("xsan:").map(|id| id.trim().to_owned());
            is_own = id.is_some();
            let socket = "/var/lib/xsan/admin.sock".to_owned();
            storages.extend(id.map(|id| StorageEntry { prefix: id.clone(), id, pool: None, socket }));
        } else if let (true, Some(entry), Some((option, value))) =
            (is_own, storages.last_mut(), line.trim().split_once(char::is_whitespace))
        {
            match option {
                "xsan-prefix" => value.trim().clone_into(&mut entry.prefix),
                "xsan-socket" => value.trim().clone_into(&mut entry.socket),
                "pool" => entry.pool = Some(value.trim().to_owned()),
                _ => {}
            }
        }
    }
    storages
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: &str = "\
#note: scsi9
efidisk0: tank:base-9-disk-0/vm-100-disk-0,size=528K
ide0: local:100/vm-100-cloudinit.qcow2,media=cdrom
ide2: local:iso/a.iso,media=cdrom
net0: virtio=BC:24:11:AA:BB:CC,bridge=vmbr0
parent: old
scsi0: discard=on,file=tank:vm-100-disk-1
scsi1: tank:vm-100-disk-2,backup=no
scsihw: virtio-scsi-single
smbios1: uuid=1,family=x
unused0: tank:vm-100-disk-3
virtio0: /dev/sdb
vmgenid: 1

[old]
scsi5: tank:vm-100-disk-5
";

    #[test]
    fn the_disks_of_a_guest_are_those_of_its_current_configuration() {
        let storages = storages("dir: local\n\tpool no\n\nxsan: tank\n\txsan-prefix t\n\nrbd: ceph\n\tpool no\n");
        assert_eq!((storages.len(), &storages[0].pool), (1, &None));
        let config = Config::parse(GUEST);
        let found = Vec::from_iter(config.drives().map(|it| (it.key, it.volume(&storages), it.is_excluded)));
        let volume = |number| Some(format!("t.vm-100-disk-{number}"));
        let expected = [
            ("efidisk0", volume(0), false),
            ("scsi0", volume(1), false),
            ("scsi1", volume(2), true),
            ("virtio0", None, false),
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_guest_is_frozen_only_if_its_options_allow_it() {
        let allows = |agent| Config::parse(&format!("agent: {agent}\n")).freeze_obstacle().is_none();
        assert_eq!(
            ["1", "enabled=1,type=isa", "0", "1,freeze-fs-on-backup=0", "type=isa"].map(allows),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn a_copy_shares_nothing_with_its_original() {
        let sources =
            [("efidisk0", "s:vm-7-disk-0"), ("scsi0", "s:vm-7-disk-1")].map(|(key, it)| (key.into(), it.into()));
        let expected = "\
#note: scsi9
efidisk0: s:vm-7-disk-0,size=528K
ide0: local:7/vm-7-cloudinit.qcow2,media=cdrom
ide2: local:iso/a.iso,media=cdrom
net0: virtio=BC:24:11:01:00:00,bridge=vmbr0
scsi0: discard=on,file=s:vm-7-disk-1
#scsi1: tank:vm-100-disk-2,backup=no
scsihw: virtio-scsi-single
smbios1: uuid=00000000-0000-4000-8000-000000000001,family=x
#virtio0: /dev/sdb
vmgenid: 00000000-0000-4000-8000-000000000001

";
        let sources = BTreeMap::from(sources);
        let change =
            Change { number: 7, sources: &sources, storage: None, is_copy: true, present: None, now_millis: 9 };
        assert_eq!(
            Config::parse(GUEST).restored(&change, || 1),
            (expected.into(), vec!["scsi1".into(), "virtio0".into()])
        );
        let other = "args: -x\nide0: local:100/vm-100-cloudinit.qcow2,media=cdrom\nmeta: ctime=1,rtime=2,uid=u\nusb0: spice\nusb1: host=1-2\n";
        let (moved, _) = Config::parse(other).restored(&Change { storage: Some("s"), ..change }, || 1);
        let expected = "#args: -x\nide0: s:vm-7-cloudinit,media=cdrom\nmeta: ctime=1,rtime=9,uid=baaaaaaaaaaaaaaaaaaa\nusb0: spice\n#usb1: host=1-2\n";
        assert_eq!(moved, expected);
    }

    #[test]
    fn a_rollback_keeps_the_identity_the_snapshots_and_every_disk_of_a_guest() {
        let file = "memory: 2\nmeta: ctime=1,uid=u\nparent: b\nscsi0: t:vm-7-disk-2\nscsi1: t:vm-7-disk-1,backup=0\nunused0: t:vm-7-disk-0\n\
                    [PENDING]\nmemory: 3\n[b]\nmemory: 1\n";
        let stored =
            Config::parse("memory: 1\nmeta: ctime=1\nparent: a\nscsi0: t:vm-7-disk-0\nscsi1: t:vm-7-disk-1,backup=0\n");
        let (present, sources) = (Config::parse(file), BTreeMap::from([("scsi0".into(), "t:vm-7-disk-0".into())]));
        let change = Change {
            number: 7,
            sources: &sources,
            storage: None,
            is_copy: false,
            present: Some(&present),
            now_millis: 9,
        };
        let expected = "memory: 1\nscsi0: t:vm-7-disk-0\nscsi1: t:vm-7-disk-1,backup=0\nmeta: ctime=1,uid=u\nparent: b\n\
                        unused0: t:vm-7-disk-2\n[b]\nmemory: 1\n";
        assert_eq!(stored.restored(&change, || 1).0 + &snapshots(file), expected);
        assert_eq!([present.identities("7"), stored.identities("7")], [vec!["u", "7-1"], vec!["7-1"]]);
    }
}
