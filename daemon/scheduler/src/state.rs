//! Stores the definition and the files of a guest in a state volume, whose snapshot then belongs to a recovery point
//! (docs/design/guests.md#guest-state). The format is in docs/format/guests.md.

use crate::scheduler::Scheduler;
use lsm_block::Piece;
use raft_meta::MetaState;
use raft_meta::{Batch, Creation, MetaError, NEW_VOLUME, NewObject, Transaction};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xsan_api::{ApiError, GuestDefinition, HostFile};
use xsan_backup::GuestFile;
use xsan_backup_client::Guest;
use xsan_cluster::ClusterError;
use xsan_cluster::guests::{Definition, GuestId, GuestRecord};
use xsan_cluster::points::{self, StateKey, state_volume, state_volume_name};
use xsan_env::Buf;
use xsan_types::{BLOCK_BYTES, ErrorKind, VolumeId};

const MAGIC: &[u8; 8] = b"XSANGST1";
const HEADER_BYTES: usize = MAGIC.len() + 4 + NONCE_LEN;
/// A definition has at most 4 MiB, and the files of a guest 1.5 MiB.
const VOLUME_BYTES: u64 = 8 << 20;
/// A full pool may keep a write waiting, and the disks of the guest must get their snapshots anyway.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The content of a state volume.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    is_proxmox: bool,
    name: String,
    definition: String,
    files: Vec<GuestFile>,
}

fn cipher(key: &StateKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &key.0).expect("the key has 32 bytes"))
}

fn random<const N: usize>() -> [u8; N] {
    generate(&SystemRandom::new()).expect("the kernel provides random bytes").expose()
}

impl State {
    /// What the metadata has of a guest. That includes its files only if its restarts are on.
    pub fn recorded(view: &MetaState, id: GuestId) -> Option<Self> {
        let (GuestRecord { name, is_proxmox, .. }, definition) =
            GuestRecord::of(view, id).zip(Definition::of(view, id))?;
        Some(Self { is_proxmox, name, definition, files: crate::restarts::stored_files(view, id).unwrap_or_default() })
    }

    /// That of a guest which was read with its files.
    pub fn of(guest: &Guest) -> Self {
        let Guest { is_proxmox, name, definition, files, .. } = guest.clone();
        Self { is_proxmox, name, definition, files }
    }

    /// As the admin API shows it.
    pub fn shown(self, disks: Vec<(String, String)>) -> GuestDefinition {
        let hypervisor = if self.is_proxmox { "proxmox" } else { "libvirt" }.to_owned();
        let files = self.files.into_iter().map(|GuestFile { name, size, content }| HostFile { name, size, content });
        GuestDefinition { hypervisor, name: self.name, definition: self.definition, disks, files: files.collect() }
    }

    /// Not compressed, because the size would depend on the secrets.
    fn encode(&self, key: &StateKey, nonce: [u8; NONCE_LEN]) -> Option<Vec<u8>> {
        let mut body = postcard::to_vec(self).ok()?;
        cipher(key).seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(MAGIC), &mut body).ok()?;
        let mut bytes = [&MAGIC[..], &u32::try_from(body.len()).ok()?.to_le_bytes(), &nonce, &body].concat();
        bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        (bytes.len() as u64 <= VOLUME_BYTES).then_some(bytes)
    }

    /// The number of bytes that [`State::decode`] needs, given the first block.
    fn length(first: &[u8]) -> Option<usize> {
        let length = u32::from_le_bytes(*first.strip_prefix(MAGIC)?.first_chunk()?);
        Some(HEADER_BYTES + length as usize).filter(|bytes| *bytes as u64 <= VOLUME_BYTES)
    }

    fn decode(key: &StateKey, mut bytes: Vec<u8>) -> Option<Self> {
        let length = Self::length(&bytes)?;
        let (header, body) = bytes.get_mut(..length)?.split_at_mut(HEADER_BYTES);
        let nonce = Nonce::assume_unique_for_key(*header.last_chunk()?);
        postcard::from_bytes(cipher(key).open_in_place(nonce, Aad::from(MAGIC), body).ok()?).ok()
    }
}

impl Scheduler {
    /// The state in a state volume, or in one of its snapshots.
    ///
    /// # Errors
    /// It cannot be read, or is damaged.
    pub async fn read_state(&self, volume: VolumeId, snapshot: Option<&str>) -> Result<State, ClusterError> {
        let (view, text) = (self.member.view(), "the stored state of the guest is damaged, or its key is lost");
        let damaged = || ApiError::new(ErrorKind::Corrupt, text, "use another recovery point");
        let (key, record) = StateKey::of(&view, volume).zip(view.volume(volume)).ok_or_else(damaged)?;
        let source: Box<dyn Fn(u64) -> _ + Send + Sync> = match snapshot {
            Some(name) => {
                let snapshot = self.serving.volumes().read_snapshot(volume, name).await?;
                Box::new(move |length| snapshot.read(0, length))
            }
            None => {
                let attached = self.serving.open_for_client(record.name.as_str()).await?;
                Box::new(move |length| attached.volume.read(0, length))
            }
        };
        let read = async |length: usize| source((length as u64).next_multiple_of(BLOCK_BYTES)).await.map(Piece::join);
        let length = State::length(&read(HEADER_BYTES).await?).ok_or_else(damaged)?;
        Ok(State::decode(&key, read(length).await?).ok_or_else(damaged)?)
    }

    /// The state volume of a guest or a group, which is created beside the volume `disk` if necessary.
    async fn provide_state_volume(&self, owner: u64, disk: VolumeId) -> Result<(VolumeId, StateKey), ClusterError> {
        let (view, mut batch, mut records) =
            (self.member.newest_view().await?, Batch::default(), Transaction::default());
        if let Some(volume) = state_volume(&view, owner) {
            match StateKey::of(&view, volume.id) {
                Some(key) => return Ok((volume.id, key)),
                // A recovery from the data disks alone has lost it.
                None => batch.push(points::discard(volume.id, self.member.time().millis)),
            }
        }
        let (pool, key) = (view.volume(disk).ok_or(MetaError::NoVolume(disk))?.pool, StateKey(random()));
        let object = NewObject::Volume { pool, size: VOLUME_BYTES, ack: None, policy: None, mark: None, address: None };
        batch.push(Creation { name: state_volume_name(owner).parse()?, object, options: [].into() });
        key.put(&view, &mut records, NEW_VOLUME);
        batch.push(records);
        let created = self.member.propose(batch.into()).await;
        // Another run may have created it meanwhile.
        let view = self.member.newest_view().await?;
        let found = state_volume(&view, owner).and_then(|it| Some((it.id, StateKey::of(&view, it.id)?)));
        found.ok_or_else(|| created.err().unwrap_or_else(|| MetaError::Outdated.into()))
    }

    /// Makes the state volume of `owner` have the state of a guest. Nothing is written if it has had that since the snapshot `previous`.
    ///
    /// # Errors
    /// The volume cannot be created or written.
    pub async fn keep_state(&self, owner: u64, guest: &Guest, previous: Option<&str>) -> Result<VolumeId, ApiError> {
        let (name, state) = (state_volume_name(owner), State::of(guest));
        let invalid = |text: &str| ApiError::new(ErrorKind::Invalid, text, "");
        let keeping = async {
            let disk = guest.volumes.first().ok_or_else(|| invalid("it has no volume"))?.id;
            let (volume, key) = self.provide_state_volume(owner, disk).await?;
            if let Some(previous) = previous
                && self.read_state(volume, Some(previous)).await.is_ok_and(|known| known == state)
                && self.serving.is_unchanged(&name, previous).await?
            {
                return Ok(volume);
            }
            let bytes = state.encode(&key, random()).ok_or_else(|| invalid("it is too large"))?;
            self.serving.open_for_client(&name).await?.volume.write(0, Buf::copied(&bytes), true).await?;
            Ok::<_, ClusterError>(volume)
        };
        let late = || ApiError::new(ErrorKind::Unavailable, "its volume does not respond", "see `xsan health`").into();
        let kept = self.member.env.timeout(TIMEOUT, Box::pin(keeping)).await.unwrap_or_else(|| Err(late()));
        kept.map_err(ApiError::from).map_err(|error| ApiError {
            message: format!("cannot store the state of guest {}: {}", guest.name, error.message),
            ..error
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_has_the_documented_bytes_and_only_its_key_opens_it() {
        let files = vec![GuestFile { name: "nvram".into(), size: 9, content: vec![7] }];
        let (state, key) =
            (State { is_proxmox: false, name: "w".into(), definition: "hunter2".into(), files }, StateKey([1; 32]));
        assert_eq!(postcard::to_vec(&state).unwrap(), b"\x00\x01w\x07hunter2\x01\x05nvram\x09\x01\x07");
        let bytes = state.encode(&key, [2; NONCE_LEN]).unwrap();
        assert_eq!(bytes[..HEADER_BYTES], [&b"XSANGST1\x25\0\0\0"[..], &[2; NONCE_LEN]].concat());
        assert!(!bytes.windows(7).any(|text| text == b"hunter2"));
        assert_eq!(State::decode(&StateKey([0; 32]), bytes.clone()), None);
        for at in 0..HEADER_BYTES + 0x25 {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x80;
            assert_eq!(State::decode(&key, damaged), None, "byte {at}");
        }
        assert_eq!(State::decode(&key, bytes), Some(state));
    }
}
