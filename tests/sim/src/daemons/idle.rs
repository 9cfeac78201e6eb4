//! A volume that is written once and has no guest. Nothing overwrites what a rebuild has left out of it.

use super::fleet::{Fleet, POOL};
use crate::model::{SECTOR, content};
use lsm_block::{Piece, Volume, VolumeError};
use xsan_api::Unreadable;
use xsan_env::Buf;
use xsan_host::Host;
use xsan_types::{ErrorKind, VolumeId};

/// Bytes of one request.
const PIECE_BYTES: u64 = 256 << 10;

pub(super) struct Idle {
    pub id: VolumeId,
    bytes: u64,
    pub name: String,
}

impl Idle {
    /// All of it is flushed, and `host` still serves it.
    pub(super) async fn written(fleet: &Fleet, host: &Host, name: String, bytes: u64) -> Self {
        Self::written_in(POOL, fleet, host, name, bytes).await
    }

    pub(super) async fn written_in(pool: &str, fleet: &Fleet, host: &Host, name: String, bytes: u64) -> Self {
        let idle = Self { id: fleet.make_volume_in(pool, &name, bytes).await, bytes, name };
        idle.write(host).await;
        idle
    }

    /// Writes all of it, always with the same content.
    pub(super) async fn write(&self, host: &Host) {
        let attached = host.serving().attach(&self.name).await.expect("a volume of a healthy pool opens");
        attached.prepare_key().await.expect("a healthy cluster stores a key");
        for offset in (0..self.bytes).step_by(PIECE_BYTES as usize) {
            let data = Buf::copied(&content(offset, PIECE_BYTES, self.id.0));
            attached.volume.write(offset, data, false).await.expect("a write to a whole pool");
        }
        attached.volume.flush().await.expect("a flush in a whole pool");
    }

    /// All of it is there.
    pub(super) async fn check(&self, host: &Host) -> Result<(), String> {
        let attached = host.serving().attach(&self.name).await.map_err(|error| format!("it does not open: {error}"))?;
        self.compare(&attached.volume, 0, self.bytes).await.map_err(|error| error.to_string())?;
        host.serving().release(self.id, true).await;
        Ok(())
    }

    /// What is named as lost cannot be read, and all else can. `asked` need not serve it.
    pub(super) async fn check_lost(&self, host: &Host, asked: &Host) -> Result<(), String> {
        let attached = match host.serving().attach(&self.name).await {
            // Its index was hit.
            Err(error) if error.kind() == ErrorKind::Corrupt => return Ok(()),
            attached => attached.map_err(|error| format!("it does not open: {error}"))?,
        };
        let mut lost = Unreadable::default();
        while lost.end < self.bytes {
            lost.append(asked.serving().unreadable(&self.name, lost.end).await.map_err(|error| error.to_string())?);
        }
        let not_named = |error| format!("more is lost than is named: {error}");
        let mut at = 0;
        for range in lost.ranges {
            self.compare(&attached.volume, at, range.offset).await.map_err(not_named)?;
            at = range.offset + range.bytes;
            for edge in [range.offset, at - SECTOR] {
                if self.compare(&attached.volume, edge, edge + SECTOR).await.is_ok() {
                    return Err(format!("byte {edge} is called lost, and can be read"));
                }
            }
        }
        self.compare(&attached.volume, at, self.bytes).await.map_err(not_named)
    }

    async fn compare(&self, volume: &Volume, mut offset: u64, end: u64) -> Result<(), VolumeError> {
        for piece in volume.read(offset, end - offset).await? {
            let Piece::Data(data) = piece else { panic!("{} has a hole at {offset}", self.name) };
            assert!(*data == *content(offset, data.len() as u64, self.id.0), "{} is wrong at {offset}", self.name);
            offset += data.len() as u64;
        }
        Ok(())
    }
}
