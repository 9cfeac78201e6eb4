//! History and disk health.

use crate::handler::Routes;

pub(super) fn routes() -> Routes {
    Routes::new()
}
