//! The controls that schedules of snapshots and of backups share.

use super::plan::Command;
use crate::fields::{Fields, labelled};
use crate::view::form::Input;
use maud::{Markup, html};
use xsan_api::client::ClientError;

/// The name of each field and of its option, the label and the hint.
const FIELDS: [(&str, &str, &str); 4] = [
    ("keep", "Keep the newest", "A number."),
    ("daily", "Keep one per day", "For this many days."),
    ("weekly", "Keep one per week", "For this many weeks."),
    ("time-zone", "Time zone", "For example Europe/Berlin."),
];

/// The current input.
pub(super) struct Retention([String; 4]);

impl Retention {
    pub fn new(input: &Fields, counts: [u32; 3], time_zone: Option<&str>) -> Self {
        let [keep, daily, weekly] = counts.map(|count| count.to_string());
        let old = [&keep, &daily, &weekly, time_zone.unwrap_or("UTC")];
        Self([0, 1, 2, 3].map(|at| input.or(FIELDS[at].0, old[at]).to_owned()))
    }

    pub fn form(&self) -> Markup {
        html! { div.columns { @for ((name, label, hint), value) in FIELDS.iter().zip(&self.0) { (Input::required(name, label, hint).or(value).render(&Fields::default())) } } }
    }

    pub fn options(&self, command: Command) -> Command {
        FIELDS.iter().zip(&self.0).fold(command, |command, ((name, ..), value)| command.option(name, value))
    }

    pub fn counts(&self) -> Result<[Option<u32>; 3], ClientError> {
        let count = |at: usize| labelled("number to keep", self.0[at].parse()).map(Some);
        Ok([count(0)?, count(1)?, count(2)?])
    }

    pub fn time_zone(&self) -> Option<String> {
        Some(self.0[3].clone())
    }
}
