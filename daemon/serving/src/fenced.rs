//! The final answer to a client that has lost its volume (docs/design/ownership.md#fencing).

use std::sync::Arc;
use xsan_cluster::Member;
use xsan_env::Buf;
use xsan_gateway::export::ready;
use xsan_gateway::{Export, ExportError, ExportInfo, Outcome, ReadPiece, StatusExtent};
use xsan_types::VolumeId;

/// It has no access to the volume, and does not count as one of its clients.
pub(crate) struct FencedExport {
    pub member: Member,
    pub volume: VolumeId,
    pub info: ExportInfo,
    /// Its client has used this volume, and not an earlier one of the same name.
    pub was_its_volume: bool,
    /// Keeps the client in health.
    pub _presence: Arc<()>,
}

impl Export for FencedExport {
    fn key(&self) -> String {
        format!("fenced:{}", self.volume)
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn info(&self) -> ExportInfo {
        self.info.clone()
    }

    /// QEMU flushes before it quits. That succeeds if a handover or another owner has made all acknowledged writes durable.
    fn flush(&self) -> Outcome<()> {
        let view = self.member.view();
        let is_elsewhere = view.hosts.served.get(&self.volume).is_some_and(|owner| !self.member.is(owner.node));
        let is_durable = view.volume(self.volume).map(|volume| volume.register()).is_some_and(|register| {
            register.set.as_ref().is_none_or(|set| is_elsewhere && set.id.generation == register.generation)
        });
        ready((is_durable && self.was_its_volume && view.suspicion(self.volume).is_none()).ok_or(ExportError::Io))
    }

    fn read(&self, _: u64, _: u32) -> Outcome<Vec<ReadPiece>> {
        ready(Err(ExportError::Io))
    }

    fn write(&self, _: u64, _: Buf, _: bool) -> Outcome<()> {
        ready(Err(ExportError::Io))
    }

    fn trim(&self, _: u64, _: u64, _: bool) -> Outcome<()> {
        ready(Err(ExportError::Io))
    }

    fn zero(&self, _: u64, _: u64, _: bool) -> Outcome<()> {
        ready(Err(ExportError::Io))
    }

    fn status(&self, _: u64, _: u64, _: usize) -> Outcome<Vec<StatusExtent>> {
        ready(Err(ExportError::Io))
    }
}
