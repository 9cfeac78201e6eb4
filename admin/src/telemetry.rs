//! History and disk health.

use crate::handler::{Admin, Routes};

pub(super) fn note_change(_: &Admin) {}

pub(super) fn routes() -> Routes {
    Routes::new()
}
