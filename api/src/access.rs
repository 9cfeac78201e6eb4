//! NBD clients and grants.
