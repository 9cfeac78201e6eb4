//! Whether writes must be durable before they are acknowledged. No I/O.
//!
//! The device does not let guests choose a cache mode (`CONFIG_WCE`): QEMU does not repeat the choice after a reconnection, and
//! a guest in write-through mode sends no flushes. A guest that started under release 8acb475 still has that feature.

/// The cache mode of one connection.
#[derive(Default)]
pub(super) struct CacheMode {
    /// The guest can send flushes.
    pub(super) can_flush: bool,
    /// The guest has `CONFIG_WCE`, so it may have chosen write-through on an earlier connection.
    pub(super) can_choose: bool,
    /// What it has chosen on this connection: `true` for write-through.
    pub(super) chosen: Option<bool>,
    /// Its present driver has sent a flush, as only a guest in write-back mode does.
    pub(super) has_flushed: bool,
}

impl CacheMode {
    pub(super) fn is_write_through(&self) -> bool {
        !self.can_flush || self.chosen.unwrap_or(self.can_choose && !self.has_flushed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_that_may_rely_on_write_through_gets_it() {
        let mut mode = CacheMode::default();
        assert!(mode.is_write_through(), "it cannot flush");
        mode.can_flush = true;
        assert!(!mode.is_write_through());
        mode.can_choose = true;
        assert!(mode.is_write_through(), "its choice is unknown");
        mode.has_flushed = true;
        assert!(!mode.is_write_through());
        mode.chosen = Some(true);
        assert!(mode.is_write_through());
    }
}
