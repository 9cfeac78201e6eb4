//! The mapped devices among the attachments of a volume (docs/design/ownership.md#mapped-devices).
//! Their keys and descriptions are specified in docs/format/mappings.md.

use crate::report::disconnected_client;
use raft_meta::{Attachment, ClientId, MetaState, PinId};
use xsan_api::{ClientState, MappedDevice};
use xsan_types::VolumeId;

/// Begins the key of a client that may not write, so that it is never mistaken for a writer of the same process or origin.
pub const READER_PREFIX: &str = ClientId::READER_PREFIX;
const DESCRIPTION_PREFIX: &str = "mapped device /dev/xsan/";
/// Leaves space for an IPv6 address in a description. Names are ASCII.
const NAME_BYTES_MAX: usize = 72;

fn export_name(view: &MetaState, volume: VolumeId, root: Option<u64>) -> Option<String> {
    let Some(root) = root else { return Some(view.volume(volume)?.name.to_string()) };
    view.snapshot_export(PinId { volume, root })
}

/// Describes the device of a volume, or of its snapshot with this root.
pub fn description(view: &MetaState, volume: VolumeId, root: Option<u64>) -> String {
    format!("{DESCRIPTION_PREFIX}{:.NAME_BYTES_MAX$}", export_name(view, volume, root).unwrap_or_default())
}

/// Whether this is the attachment of a mapped device.
pub fn is_device(attachment: &Attachment) -> bool {
    attachment.description.starts_with(DESCRIPTION_PREFIX)
}

/// Whether the kernel of this machine has a device for a volume. It keeps the requests of one whose mapper has died.
#[must_use]
// tidy-allow(banned-call): sysfs is in memory, and has no device of a simulated volume
#[allow(clippy::disallowed_methods, reason = "sysfs")]
pub fn is_in_kernel(view: &MetaState, volume: VolumeId) -> bool {
    let Some(prefix) = view.volume(volume).map(|volume| format!("xsan/{} ", volume.name)) else { return false };
    let disks = std::fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let mut devices = disks.filter(|disk| disk.file_name().as_encoded_bytes().starts_with(b"nbd"));
    devices.any(|it| std::fs::read_to_string(it.path().join("backend")).is_ok_and(|text| text.starts_with(&prefix)))
}

/// The address from which a client has connected over TCP.
pub fn remote_host(client: &ClientId) -> Option<&str> {
    let origin = client.key.trim_start_matches(READER_PREFIX).strip_prefix("tcp/")?;
    origin.split([ClientId::SNAPSHOT_SEPARATOR, ClientId::NUMBER_SEPARATOR, ',']).next()
}

fn device(view: &MetaState, volume: VolumeId, client: &ClientId, attachment: &Attachment) -> Option<MappedDevice> {
    is_device(attachment).then_some(())?;
    let shown = disconnected_client(view, client, attachment, ClientState::Unknown);
    Some(MappedDevice {
        name: export_name(view, volume, client.snapshot())?,
        client: shown.id,
        host: remote_host(client).map(str::to_owned).or(shown.node),
        read_only: client.is_reader(),
    })
}

/// The recorded devices of a volume and of its snapshots.
pub fn devices(view: &MetaState, volume: VolumeId) -> Vec<MappedDevice> {
    let recorded = view.attachments.get(&volume).into_iter().flatten();
    recorded.filter_map(|(client, attachment)| device(view, volume, client, attachment)).collect()
}

/// A recorded device of the snapshot with this name, or of any snapshot of the volume.
pub fn snapshot_device(view: &MetaState, volume: VolumeId, name: Option<&str>) -> Option<MappedDevice> {
    let is_wanted = |(_, snapshot): (&str, &str)| name.is_none_or(|name| name == snapshot);
    devices(view, volume).into_iter().find(|device| device.name.split_once('@').is_some_and(is_wanted))
}
