//! Who may connect to a volume: clients, their certificates, and grants.
#![forbid(unsafe_code)]
