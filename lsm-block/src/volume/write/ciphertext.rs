//! Encrypts large writes on other workers while they wait in the backlog. They keep their place there.
//!
//! The result serves only for rows. Whatever goes through the journal instead is encrypted again, with new nonces.

use super::batch::Queued;
use super::lifetime::Stream;
use super::{WriteEvent, Writer};
use crate::encryption::Encryptor;
use crate::segment::BLOCK;
use crate::segment::tags::BlockTag;
use crate::volume::context::Event;
use crate::volume::request::Operation;
use std::sync::Arc;
use xsan_env::workers::LARGE_REQUEST_BYTES;
use xsan_env::{Buf, BufPool};
use xsan_types::{BLOCK_BYTES, BlockRange, Lba, UNIT_BYTES};

/// Larger buffers are not pooled.
const PIECE_BLOCKS: usize = 256;
/// Only so much of the backlog is encrypted in advance, which is two batches. The copies are not charged to any budget.
const AHEAD_BYTES_MAX: usize = 16 << 20;
/// Successive writes use so many workers in turn.
const WORKERS: u64 = 4;

/// An encrypted copy of consecutive blocks.
pub struct Ciphertext {
    first: Lba,
    pieces: Vec<Buf>,
    tags: Vec<BlockTag>,
}

impl Ciphertext {
    pub(super) fn new(encryptor: &mut Encryptor, buffers: &BufPool, first: Lba, data: &[u8]) -> Self {
        let mut ciphertext = Self { first, pieces: Vec::new(), tags: Vec::with_capacity(data.len() / BLOCK) };
        data.chunks(PIECE_BLOCKS * BLOCK).for_each(|piece| ciphertext.extend(encryptor, buffers, piece));
        ciphertext
    }

    /// All earlier pieces must have [`PIECE_BLOCKS`].
    fn extend(&mut self, encryptor: &mut Encryptor, buffers: &BufPool, piece: &[u8]) {
        let mut copy = buffers.get(piece.len());
        for (plain, block) in piece.chunks(BLOCK).zip(copy.chunks_mut(BLOCK)) {
            block.copy_from_slice(plain);
            self.tags.push(encryptor.encrypt(Lba(self.first.0 + self.tags.len() as u64), block, false));
        }
        self.pieces.push(copy.freeze());
    }

    /// Appends some of its blocks, and their tags.
    pub(super) fn append_to(&self, range: BlockRange, pieces: &mut Vec<Buf>, tags: &mut Vec<BlockTag>) {
        let mut at = (range.start.0 - self.first.0) as usize;
        let end = at + range.count as usize;
        tags.extend_from_slice(&self.tags[at..end]);
        while at < end {
            let (within, blocks) = (at % PIECE_BLOCKS, (end - at).min(PIECE_BLOCKS - at % PIECE_BLOCKS));
            pieces.push(self.pieces[at / PIECE_BLOCKS].slice(within * BLOCK..(within + blocks) * BLOCK));
            at += blocks;
        }
    }
}

/// How far a request in the backlog is encrypted.
pub(super) enum EncryptionStage {
    Undecided,
    /// The writer encrypts it when it builds the batch.
    WithBatch,
    Running(u64),
    Done(Arc<Ciphertext>),
}

impl EncryptionStage {
    pub(super) fn result(&self) -> Option<Arc<Ciphertext>> {
        match self {
            Self::Done(ciphertext) => Some(Arc::clone(ciphertext)),
            Self::Undecided | Self::WithBatch | Self::Running(_) => None,
        }
    }
}

impl Writer {
    /// Begins to encrypt the next writes of the backlog that will go as rows.
    pub(super) fn encrypt_ahead(&mut self) {
        let Some(band) = self.last_band(Stream::Main).filter(|_| self.shared.cipher.is_enabled()) else { return };
        let (bytes_min, mut ahead) = (LARGE_REQUEST_BYTES.max(band.k() as usize * UNIT_BYTES as usize), 0);
        for at in 0..self.backlog.len() {
            let Queued { request, encryption, .. } = &self.backlog[at];
            let Operation::Write { offset, data, .. } = &request.operation else { continue };
            if ahead >= AHEAD_BYTES_MAX {
                return;
            }
            ahead += data.len();
            if matches!(encryption, EncryptionStage::Undecided) && data.len() >= bytes_min {
                self.backlog[at].encryption = self.start_encryption(*offset, data.clone());
            }
        }
    }

    fn start_encryption(&mut self, offset: u64, data: Buf) -> EncryptionStage {
        let is_suitable = (offset | data.len() as u64).is_multiple_of(BLOCK_BYTES) && self.suits_rows(&data);
        let blocks = u16::try_from(data.len() / BLOCK).ok().filter(|_| is_suitable);
        let Some(mut encryptor) = blocks.and_then(|blocks| self.shared.cipher.encryptor(blocks)) else {
            return EncryptionStage::WithBatch;
        };
        let (request, buffers) = (self.next_encrypted, self.shared.buffers.clone());
        self.next_encrypted += 1;
        let mut ciphertext = Ciphertext::new(&mut encryptor, &buffers, Lba(offset / BLOCK_BYTES), &[]);
        let ended = move |ciphertext| Event::Write(WriteEvent::Encrypted { request, ciphertext });
        self.cx.spawn("encrypt", Some(request % WORKERS), ended(None), async move {
            for piece in data.chunks(PIECE_BLOCKS * BLOCK) {
                ciphertext.extend(&mut encryptor, &buffers, piece);
                xsan_env::yield_now().await;
            }
            ended(Some(Arc::new(ciphertext)))
        });
        EncryptionStage::Running(request)
    }

    pub(super) fn encrypted(&mut self, request: u64, ciphertext: Option<Arc<Ciphertext>>) {
        let mut waiting = self.backlog.iter_mut().map(|queued| &mut queued.encryption);
        // It is gone if it has timed out.
        if let Some(encryption) = waiting.find(|it| matches!(it, EncryptionStage::Running(id) if *id == request)) {
            *encryption = ciphertext.map_or(EncryptionStage::WithBatch, EncryptionStage::Done);
        }
    }
}
