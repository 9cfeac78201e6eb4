//! Every byte of a repository; the tables stand in docs/format/backup.md. Pure: bytes in, bytes out.

pub mod codec;
pub mod compression;
pub mod guard;
pub mod guest;
pub mod head;
pub mod key_text;
pub mod lock;
pub mod name;
pub mod pack;
pub mod part;
pub mod record;

/// The version that is written, of all objects.
pub const VERSION: u16 = 1;

/// Why bytes were not believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Fewer bytes than there should be.
    #[error("the object is truncated")]
    Short,
    /// Other first bytes than an object of this kind has.
    #[error("the object has the wrong type")]
    Magic,
    /// Written by a newer release.
    #[error("the object has format version {0}, but this release reads only up to {VERSION}")]
    Version(u16),
    /// Bytes were changed, or belong to another object, or to another repository.
    #[error("the object does not match its checksum")]
    Content,
    /// Content that was written as it is, and that no writer makes.
    #[error("the object has an invalid field ({0})")]
    Value(&'static str),
    /// It has another size than its name says.
    #[error("the object has the wrong size")]
    Size,
    /// There is no such object.
    #[error("the object is missing")]
    Missing,
    /// It is in an archive storage class, such as Glacier.
    #[error("the object is archived and cannot be read until it is retrieved")]
    Archived,
}
