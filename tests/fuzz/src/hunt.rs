//! The search: sound bytes and known inputs, changed, over and over; what behaves in a new way is changed further.

use crate::guard::{self, BlackBox};
use crate::mutate::mutate;
use crate::{Dice, Target};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Inputs remembered for their shape. Later ones replace earlier ones.
const KEPT_MAX: usize = 4096;
/// Runs spent on making a failing input smaller.
const SHRINK_RUNS: usize = 20_000;
/// Clocks are dear beside decoders.
const RUNS_PER_LOOK: u64 = 16;

/// Files that a hunt may add to a corpus, and bytes of a corpus: all of them together are cloned by everybody.
const LEARNED_MAX: usize = 16;
const CORPUS_BYTES_MAX: usize = 8 << 10;

/// What a hunt came to.
pub struct Report {
    /// Inputs run.
    pub runs: u64,
    /// Shapes seen; see [`crate::Outcome`].
    pub shapes: usize,
    /// Time taken.
    pub took: Duration,
}

/// An input that breaks a promise.
pub struct Failure {
    /// The smallest one found.
    pub input: Vec<u8>,
    /// What goes wrong.
    pub what: String,
}

/// Inputs to begin with, and what else they led to.
pub struct Hunt {
    target: &'static Target,
    dice: Dice,
    /// The corpus, then what behaved in new ways.
    inputs: Vec<Vec<u8>>,
    corpus: usize,
    /// Inputs that were accepted, by length: small ones that get far are worth keeping for others.
    accepted: BTreeSet<(usize, Vec<u8>)>,
    shapes: BTreeSet<u64>,
}

impl Hunt {
    /// A hunt that begins with `inputs`. The same seed and inputs: the same hunt, except that tasks may take turns
    /// differently.
    #[must_use]
    pub fn new(target: &'static Target, inputs: Vec<Vec<u8>>, seed: u64) -> Self {
        let (corpus, accepted, shapes) = (inputs.len(), BTreeSet::new(), BTreeSet::new());
        Self { target, dice: Dice::new(seed), inputs, corpus, accepted, shapes }
    }

    /// Runs the corpus as it is.
    ///
    /// # Errors
    /// One of it breaks a promise.
    pub fn begin(&mut self, note: &mut impl FnMut(&[u8])) -> Result<(), Failure> {
        for input in &self.inputs[..self.corpus] {
            note(input);
            let outcome = guard::run(self.target, input);
            self.shapes.insert(outcome.map_err(|what| Failure { input: input.clone(), what })?.shape);
        }
        Ok(())
    }

    /// The next input: sound bytes or a known input, changed, mostly with its checksums made right.
    fn next_input(&mut self) -> Vec<u8> {
        let dice = &mut self.dice;
        let known = if self.inputs.is_empty() { &[][..] } else { &self.inputs[dice.roll(self.inputs.len())] };
        let mut bytes = if known.is_empty() || dice.roll(3) == 0 { (self.target.sample)(dice) } else { known.to_vec() };
        let other = if self.inputs.is_empty() { &[][..] } else { &self.inputs[dice.roll(self.inputs.len())] };
        mutate(&mut bytes, other, dice);
        if dice.roll(16) > 0 {
            (self.target.repair)(&mut bytes);
        }
        bytes
    }

    /// Makes an input and runs it. `note` hears of it before.
    ///
    /// # Errors
    /// It breaks a promise.
    pub fn step(&mut self, note: &mut impl FnMut(&[u8])) -> Result<(), Failure> {
        let input = self.next_input();
        note(&input);
        match guard::run(self.target, &input) {
            Ok(outcome) => {
                if self.shapes.insert(outcome.shape) {
                    if outcome.accepted {
                        self.accepted.insert((input.len(), input.clone()));
                        if self.accepted.len() > LEARNED_MAX {
                            self.accepted.pop_last();
                        }
                    }
                    if self.inputs.len() < KEPT_MAX {
                        self.inputs.push(input);
                    } else {
                        let place = self.dice.roll(KEPT_MAX);
                        self.inputs[place] = input;
                    }
                }
                Ok(())
            }
            Err(what) => Err(shrink(self.target, input, what, note)),
        }
    }

    /// Hunts for `time`.
    ///
    /// # Errors
    /// The first failure.
    pub fn run(&mut self, time: Duration, black_box: &mut BlackBox) -> Result<Report, Failure> {
        let begin = Instant::now();
        let mut runs = 0;
        let mut note = |bytes: &[u8]| black_box.note(bytes).expect("the input under way is kept");
        self.begin(&mut note)?;
        while runs % RUNS_PER_LOOK != 0 || begin.elapsed() < time {
            self.step(&mut note)?;
            runs += 1;
        }
        Ok(Report { runs, shapes: self.shapes.len(), took: begin.elapsed() })
    }

    /// What was found and is worth a place in the corpus: accepted, small, each of a new shape.
    pub fn finds(&self) -> impl Iterator<Item = &[u8]> {
        let mut space = CORPUS_BYTES_MAX.saturating_sub(self.inputs[..self.corpus].iter().map(Vec::len).sum());
        // An empty corpus gets one file, however long.
        let mut is_first = self.corpus == 0;
        let fits = move |input: &&[u8]| {
            let fits = std::mem::take(&mut is_first) || input.len() <= space;
            space = space.saturating_sub(input.len());
            fits
        };
        self.accepted.iter().map(|(_, input)| input.as_slice()).take_while(fits)
    }
}

/// Leaves out and evens out what the failure does not need.
fn shrink(target: &Target, mut input: Vec<u8>, mut what: String, note: &mut impl FnMut(&[u8])) -> Failure {
    let mut runs = 0;
    let mut still_fails = |bytes: &[u8]| {
        runs += 1;
        note(bytes);
        if runs > SHRINK_RUNS { None } else { guard::run(target, bytes).err() }
    };
    let mut piece = input.len().next_power_of_two() / 2;
    while piece > 0 {
        let mut at = 0;
        while at < input.len() {
            let end = (at + piece).min(input.len());
            let mut without = [&input[..at], &input[end..]].concat();
            let mut fails = still_fails(&without);
            if fails.is_none() {
                // With a checksum in front of it the rest has to be right.
                (target.repair)(&mut without);
                fails = still_fails(&without);
            }
            match fails {
                Some(words) if without.len() < input.len() => (input, what) = (without, words),
                _ => at = end,
            }
        }
        piece /= 2;
    }
    for at in 0..input.len() {
        let mut even = input.clone();
        even[at] = 0;
        (target.repair)(&mut even);
        if let Some(words) = still_fails(&even).filter(|_| even < input) {
            (input, what) = (even, words);
        }
    }
    Failure { input, what }
}

/// Writes a failing input into `directory` under a name that follows from its content.
///
/// # Errors
/// Those of the file system.
pub fn keep(directory: &Path, input: &[u8]) -> std::io::Result<PathBuf> {
    std::fs::create_dir_all(directory)?;
    let path = directory.join(format!("{:08x}", xsan_types::crc32c(input).0));
    std::fs::write(&path, input)?;
    Ok(path)
}
