//! Fuzzing of every decoder of XSAN. Whatever bytes come from a disk, a peer, a guest or a person, nothing panics,
//! hangs or takes memory without bound. README.md of this directory tells how to run it, and what each target is.
//!
//! Reading order: [`Target`], [`targets`] (one a file), [`mutate`], [`guard`] (what is noticed), [`hunt`].
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool for people: it runs on the real machine only, and watches the clock"
)]

pub mod crc;
pub mod dice;
pub mod guard;
pub mod hunt;
pub mod mutate;
pub mod shape;
mod streams;
pub mod targets;

pub use dice::Dice;
pub use shape::shape_of;

use std::path::PathBuf;

/// A decoder, and how to reach what is behind its first checks.
pub struct Target {
    /// As it is called on the command line; also the name of its file and of its corpus.
    pub name: &'static str,
    /// Makes sound bytes of its format, by the product's own encoder.
    pub sample: fn(&mut Dice) -> Vec<u8>,
    /// Makes checksums and the like right again after a mutation. Without it every mutant ends at the first CRC.
    pub repair: fn(&mut Vec<u8>),
    /// Decodes, and looks for more than panics where there is more: what is decoded must encode to the same, a state
    /// must still be sound. Panics if something is wrong.
    pub run: fn(&[u8]) -> Outcome,
    /// Memory that one input may take, in bytes.
    pub memory_max: usize,
}

impl Target {
    /// Bytes without checksums, decoded in little memory; for the rest of a target's fields.
    const PLAIN: Self = Self {
        name: "",
        sample: |_| Vec::new(),
        repair: |_| {},
        run: |_| Outcome { accepted: false, shape: 0 },
        memory_max: 8 << 20,
    };

    /// The target of that name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        targets::ALL.iter().find(|target| target.name == name)
    }

    /// Its committed inputs, in order of their names.
    ///
    /// # Errors
    /// Those of the file system, except that there is no directory.
    pub fn corpus(&self) -> std::io::Result<Vec<(PathBuf, Vec<u8>)>> {
        let entries = match std::fs::read_dir(self.corpus_directory()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
        paths.sort();
        paths.into_iter().map(|path| std::fs::read(&path).map(|bytes| (path, bytes))).collect()
    }

    /// Where its committed inputs lie.
    #[must_use]
    pub fn corpus_directory(&self) -> PathBuf {
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(self.name)
    }
}

/// What became of an input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// It is what its format says.
    pub accepted: bool,
    /// Inputs of one shape took about the same way through the decoder: an input of a new shape is worth keeping. See
    /// [`shape_of`].
    pub shape: u64,
}

impl Outcome {
    /// Of a decoder that answers so.
    pub fn of<T: std::fmt::Debug, E: std::fmt::Debug>(result: &Result<T, E>) -> Self {
        Self { accepted: result.is_ok(), shape: shape_of(result) }
    }
}
