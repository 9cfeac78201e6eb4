//! Promises of the metadata: registers, state machine, stored formats, who is up.

mod batches;
mod classes;
mod creation;
mod detector;
mod disks;
mod encryption;
mod give_up;
mod golden;
mod hosts;
mod migrations;
mod moves;
mod options;
mod policies;
mod pool_changes;
mod records;
mod recover;
mod registers;
mod safeguards;
mod scale;
mod schedules;
mod snapshots;
mod state;
mod support;
mod trash;
mod version_20;
