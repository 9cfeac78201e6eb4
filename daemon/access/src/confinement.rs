//! What a confined process may do on the shared sockets (docs/design/security.md#confinement).

use crate::rules::{self, Source};
use raft_meta::MetaState;
use raft_meta::format::GUESTS_SINCE;
use xsan_gateway::gate::Permission::{self, ReadOnly, ReadWrite};
use xsan_types::VolumeId;
use xsan_virt::running::{Export, Guest};

/// A process that gets no volume by a grant for the shared sockets, or by the default.
pub(crate) struct Confined {
    pub pid: i32,
    /// The [identity](raft_meta::ClientId::identity) of its attachments.
    pub identity: Option<String>,
    /// The guest whose QEMU it is.
    pub guest: Option<Guest>,
}

impl Confined {
    pub fn guest_name(&self) -> Option<&String> {
        self.guest.as_ref().map(|guest| &guest.name)
    }

    /// What its guest's disks and its attachments give it of the export `name`, which is `volume` or a snapshot of that.
    pub fn own(&self, view: &MetaState, volume: VolumeId, name: &str) -> Option<Permission> {
        let is_volume = |export: &Export| match export {
            Export::Named(name) => view.volume_named(name).is_some_and(|named| named.id == volume),
            Export::Numbered(id) => *id == volume,
        };
        // The snapshots of a volume that it only reads, such as a template, are not its own past.
        let covers = |permission: &Permission| *permission == ReadWrite || !name.contains('@');
        let disks = self.guest.iter().flat_map(|guest| &guest.disks).filter_map(|(export, permission)| {
            let is_named = matches!(export, Export::Named(named) if named == name);
            (is_named || is_volume(export) && covers(permission)).then_some(*permission)
        });
        let attached = view.clients_of(volume).filter(|client| Some(client.identity()) == self.identity.as_deref());
        disks.chain(attached.map(|client| if client.is_reader() { ReadOnly } else { ReadWrite }).filter(covers)).max()
    }
}

/// What the grants of a volume leave of the permission that a confined process has by its guest or by an offer.
pub(crate) fn limit(view: &MetaState, volume: VolumeId, permission: Permission) -> Option<Permission> {
    match rules::permission_of(view, &Source::SharedSocket, None, volume) {
        Some(granted) => Some(permission.min(granted)),
        // A guest without a grant could not migrate to a host of release 0.3.0.
        None => (view.version() >= GUESTS_SINCE).then_some(permission),
    }
}
