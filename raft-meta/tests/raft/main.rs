//! Promises of the replicated log: lives of whole groups from seeds, stored formats, messages, the choice of voters, the shell.

mod copy;
mod disk;
mod executor;
mod formats;
mod life;
mod lives;
mod observer;
mod order;
mod repair;
mod restored;
mod shell;
mod verdicts;
mod voters;
mod world;
