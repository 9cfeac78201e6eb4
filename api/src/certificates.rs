//! Node certificates.
