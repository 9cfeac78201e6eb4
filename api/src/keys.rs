//! Encryption keys.
