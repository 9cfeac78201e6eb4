//! Finds the commands in the advice of health, and in the reasons of jobs. The operator depends on no other wording.

use xsan_api::Problem;

fn commands(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Whether the advice has a command in backticks that contains all of these words.
pub(in crate::daemons) fn suggests(problem: &Problem, words: &str) -> bool {
    commands(&problem.advice).any(|command| words.split(' ').all(|word| command.split(' ').any(|found| found == word)))
}

/// The argument of the first command in backticks that begins with `command`.
pub(in crate::daemons) fn argument_of<'a>(text: &'a str, command: &str) -> Option<&'a str> {
    commands(text).find_map(|found| found.strip_prefix(command)?.split_whitespace().next())
}
