//! The controls that schedules of snapshots and of backups share.

use super::form::{Form, input};
use crate::fields::labelled;
use xsan_api::ChangeSchedule;
use xsan_api::client::ClientError;

/// The name of each field and of its option, the label and the hint.
const FIELDS: [(&str, &str, &str); 6] = [
    ("keep", "Keep the newest", "A number."),
    ("daily", "Keep one per day", "For this many days."),
    ("weekly", "Keep one per week", "For this many weeks."),
    ("monthly", "Keep one per month", "For this many months."),
    ("yearly", "Keep one per year", "For this many years."),
    ("time-zone", "Time zone", "For example Europe/Berlin."),
];

/// Adds the controls with their defaults, and returns a schedule with the interval `every`. Without one, it is not in the command.
pub(super) fn ask(
    form: &mut Form<'_>,
    every: Option<&str>,
    counts: [u32; 5],
    time_zone: Option<&str>,
) -> Result<ChangeSchedule, ClientError> {
    let [keep, daily, weekly, monthly, yearly] = counts.map(|count| count.to_string());
    let defaults = [&keep, &daily, &weekly, &monthly, &yearly, time_zone.unwrap_or("UTC")];
    let [counts @ .., time_zone]: [String; 6] = form.columns(|form| {
        std::array::from_fn(|at| {
            let field = input(FIELDS[at].0, FIELDS[at].1, FIELDS[at].2).or(defaults[at]);
            form.required(if every.is_some() { field } else { field.omitted() })
        })
    });
    let Some(every) = every else { return Ok(ChangeSchedule { every_seconds: Some(0), ..ChangeSchedule::default() }) };
    let [keep, daily, weekly, monthly, yearly] =
        std::array::from_fn(|at| labelled(FIELDS[at].1, counts[at].parse()).map(Some));
    let every_seconds = Some(labelled("Interval", xsan_api::values::seconds(every))?);
    Ok(ChangeSchedule {
        every_seconds,
        keep: keep?,
        daily: daily?,
        weekly: weekly?,
        monthly: monthly?,
        yearly: yearly?,
        time_zone: Some(time_zone),
    })
}
