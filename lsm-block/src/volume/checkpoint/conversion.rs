//! Tracks whether the live list has all the plain data of a volume whose encryption was enabled while it was served
//! (docs/design/security.md#conversion).

use crate::volume::shared::Shared;
use std::sync::atomic::Ordering;

#[derive(Default)]
pub struct Conversion {
    /// Guests write no plain block to segments from this number on.
    since: Option<u64>,
    /// The border of the last registered checkpoint.
    border: Option<u64>,
}

impl Conversion {
    /// A checkpoint with this border was registered.
    pub fn note_border(&mut self, border: u64) {
        self.border = Some(border);
    }

    /// Returns whether a checkpoint is needed, to count plain segments or to drop them.
    pub fn update(&mut self, shared: &Shared) -> bool {
        if !shared.cipher.is_enabled() {
            return false;
        }
        let since = *self.since.get_or_insert_with(|| shared.next_number());
        if self.border >= Some(since) {
            shared.is_plain_listed.store(true, Ordering::SeqCst);
        }
        !shared.is_plain_listed.load(Ordering::SeqCst) || shared.index.plain().dead_segments > 0
    }
}
