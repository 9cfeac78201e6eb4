//! The tag of an encrypted block, followed by the block. docs/format/segment.md, "Encrypted blocks".

use crate::streams::block_on;
use crate::{Dice, Outcome, Target};
use lsm_block::encryption::Cipher;
use lsm_block::segment::tags::{BlockTag, TAG_BYTES};
use lsm_block::{Encryption, Keys, VolumeKey};
use std::sync::Arc;
use xsan_env::os::OsRuntime;
use xsan_env::{Buf, BufPool};
use xsan_types::{Lba, VolumeId};

/// See the module.
pub const TARGET: Target = Target { name: "encrypted", sample, repair, run, ..Target::PLAIN };

const VOLUME: VolumeId = VolumeId(3);
const ADDRESS: Lba = Lba(6);
const PLAINTEXT: [u8; 4096] = [5; 4096];

struct OneKey;

impl Keys for OneKey {
    fn encryption(&self, _volume: VolumeId) -> Encryption {
        Encryption::Strict
    }

    fn key(&self, _volume: VolumeId) -> Option<VolumeKey> {
        Some(VolumeKey::new(&[1; 32]))
    }
}

fn cipher() -> Cipher {
    Cipher::new(VOLUME, block_on(async { OsRuntime::current() }), BufPool::new(0, 0), Some(Arc::new(OneKey)), true)
}

fn sample(dice: &mut Dice) -> Vec<u8> {
    let mut block = PLAINTEXT;
    let tag = cipher().encryptor(1).expect("it has a key").encrypt(ADDRESS, &mut block, dice.roll(2) == 0);
    [&tag.0[..], &block].concat()
}

fn repair(bytes: &mut Vec<u8>) {
    bytes.resize(TAG_BYTES + PLAINTEXT.len(), 0);
}

fn run(bytes: &[u8]) -> Outcome {
    let mut bytes = bytes.to_vec();
    repair(&mut bytes);
    let (tag, block) = bytes.split_first_chunk().expect("it was resized");
    let read = cipher().decrypt(VOLUME, ADDRESS, &[BlockTag(*tag)], Buf::copied(block));
    Outcome::of(&read.map(|block| assert!(*block == PLAINTEXT, "a forged block is accepted")))
}
