//! Finds the commands in the advice of health. The operator depends on no other wording.

use xsan_api::Problem;

/// Whether the advice has a command in backticks that contains all of these words.
pub(super) fn suggests(problem: &Problem, words: &str) -> bool {
    let mut commands = problem.advice.split('`').skip(1).step_by(2);
    commands.any(|command| words.split(' ').all(|word| command.split(' ').any(|found| found == word)))
}
