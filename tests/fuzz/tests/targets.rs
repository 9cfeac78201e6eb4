//! What `cargo test` runs of the fuzzer: every target on its corpus and on a few thousand mutants.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "watches the clock")]

use std::time::{Duration, Instant};
use xsan_fuzz::hunt::Hunt;
use xsan_fuzz::targets::ALL;
use xsan_fuzz::{Dice, Target, guard};

/// Mutants of a target: as many as there is time for, and no more than that.
const MUTANTS_MAX: u64 = 2000;
const MUTANTS_FOR: Duration = Duration::from_millis(250);

fn run(target: &Target, bytes: &[u8], what: &str) -> bool {
    match guard::run(target, bytes) {
        Ok(outcome) => outcome.accepted,
        Err(error) => fail(&format!("{}, {what}: {error}", target.name)),
    }
}

/// Panics are noted and not printed while targets run.
fn fail(reason: &str) -> ! {
    eprintln!("{reason}");
    panic!("{reason}");
}

/// One test, because what an input does is told by the memory and the panics of the whole process.
#[test]
fn every_target_takes_sound_bytes_and_survives_its_corpus_and_some_mutants() {
    for target in ALL {
        let mut dice = Dice::new(7);
        let accepted = (0..20).filter(|_| run(target, &(target.sample)(&mut dice), "a sample")).count();
        assert!(accepted > 0, "{} refuses everything, so nothing behind its first checks is reached", target.name);
        let corpus = target.corpus().expect("the corpus can be read");
        assert!(!corpus.is_empty(), "{} has no corpus", target.name);
        for (path, bytes) in &corpus {
            run(target, bytes, &path.display().to_string());
        }
        let mut hunt = Hunt::new(target, corpus.into_iter().map(|(_, bytes)| bytes).collect(), 7);
        let begin = Instant::now();
        for _ in 0..MUTANTS_MAX {
            if let Err(failure) = hunt.step(&mut |_| {}) {
                fail(&format!("{}: {}; input: {:02x?}", target.name, failure.what, failure.input));
            }
            if begin.elapsed() > MUTANTS_FOR {
                break;
            }
        }
    }
}
