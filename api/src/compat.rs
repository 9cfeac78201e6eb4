//! Names that earlier releases exported.

use crate::client::Client;

impl Client {
    #[doc(hidden)]
    #[must_use]
    pub fn telling(self, is_waiting: fn()) -> Self {
        self.on_slow_response(is_waiting)
    }
}
