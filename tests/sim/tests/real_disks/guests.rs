//! Guests that write, zero, trim and flush at random places, many of them in the same few, and tell the story.

use crate::cluster::VOLUME_BYTES;
use crate::story::{Reported, Story};
use lsm_block::{Volume, VolumeError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xsan_env::Buf;
use xsan_sim::Dice;
use xsan_sim::model::{SECTOR, content};
use xsan_types::BLOCK_BYTES;

/// Guests at the same time.
const GUESTS: usize = 4;
/// Changes that one owner acknowledges.
const CHANGES: u64 = 150;
/// Where most changes go.
const HOT_BYTES: u64 = 256 << 10;

struct Guest {
    story: Story,
    volume: Arc<Volume>,
    dice: Dice,
    left: Arc<AtomicU64>,
}

/// Lets them work. With `crash` the owner ends at once in the middle of what they do, else when all is answered.
pub async fn run(story: &Story, volume: &Arc<Volume>, dice: &mut Dice, crash: bool) {
    let left = Arc::new(AtomicU64::new(CHANGES));
    let guest = |_| {
        let (story, volume, dice) = (story.clone(), Arc::clone(volume), Dice::new(dice.word()));
        tokio::spawn(Guest { story, volume, dice, left: Arc::clone(&left) }.run(crash))
    };
    let guests: Vec<_> = (0..GUESTS).map(guest).collect();
    for guest in guests {
        let ended = guest.await.expect("no guest panics");
        assert!(crash || ended.is_ok(), "a guest's request failed: {ended:?}");
    }
}

impl Guest {
    async fn run(mut self, crash: bool) -> Result<(), VolumeError> {
        while self.left.load(Ordering::Relaxed) > 0 {
            match self.dice.below(100) {
                0..=17 => self.flush().await?,
                18..=19 => self.volume.checkpoint().await?,
                _ => self.change().await?,
            }
            if self.left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)) == Ok(1) && crash
            {
                self.volume.abandon();
            }
        }
        Ok(())
    }

    async fn flush(&self) -> Result<(), VolumeError> {
        let (_, began) = self.story.guest(Reported::Flushing);
        self.volume.flush().await?;
        self.story.guest(Reported::Flushed(began));
        Ok(())
    }

    async fn change(&mut self) -> Result<(), VolumeError> {
        let kind = self.dice.below(20);
        let (unit, most) = match kind {
            0..=7 => (SECTOR, 16),
            8..=15 => (BLOCK_BYTES, 16),
            16..=17 => (64 << 10, 8),
            _ => (BLOCK_BYTES, 64),
        };
        let length = unit * self.dice.between(1, most);
        let space = if self.dice.chance(700) && length < HOT_BYTES { HOT_BYTES } else { VOLUME_BYTES };
        let offset = self.dice.below((space - length) / unit + 1) * unit;
        let (zeroes, fua) = (kind >= 18, self.dice.chance(100));
        let (ticket, _) = self.story.guest(Reported::Begin { offset, length, zeroes });
        let ticket = ticket.expect("of a write");
        let done = match kind {
            18 => self.volume.zero(offset, length, fua),
            19 => self.volume.trim(offset, length, fua),
            _ => self.volume.write(offset, Buf::copied(&content(offset, length, ticket.stamp)), fua),
        };
        done.await?;
        self.story.guest(Reported::Acknowledged(ticket, fua));
        Ok(())
    }
}
