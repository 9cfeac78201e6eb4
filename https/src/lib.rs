//! The admin API over HTTPS: tokens, roles and limits.
#![forbid(unsafe_code)]
