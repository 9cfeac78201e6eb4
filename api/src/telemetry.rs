//! History and disk health.
