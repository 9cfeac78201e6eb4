//! Node certificates.

use crate::handler::Routes;

pub(super) fn routes() -> Routes {
    Routes::new()
}
