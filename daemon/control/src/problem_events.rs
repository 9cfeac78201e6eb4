//! Derives events from health problems, so that each one's beginning and end is recorded (docs/design/management.md#events).

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use xsan_api::{Event, EventProblem, HealthCode, Problem};

const BEGAN: &str = "problem_began";
const ENDED: &str = "problem_ended";
/// More problems with one code are recorded as one, so that an outage of a large cluster does not displace the whole log.
const PER_CODE_MAX: usize = 32;
/// The subject of such a group.
const MANY: &str = "many objects";
const MESSAGE_CHARS_MAX: usize = 400;

/// The problems of a cluster at one moment. The leader sends them to all hosts, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentProblems {
    /// For each problem, the event that would record its beginning.
    problems: Vec<Event>,
}

/// What identifies a problem from one moment to the next. Its message changes, for example with a duration.
fn key(event: &Event) -> Option<(&str, &str, Option<&str>)> {
    event.problem.as_ref().map(|problem| (problem.code.as_str(), event.subject.as_str(), problem.device.as_deref()))
}

fn beginning(problem: &Problem) -> Event {
    let device = Some(&problem.objects.devices).filter(|devices| devices.len() == 1).map(|devices| devices[0].clone());
    let message = format!("{} ({}): {:.MESSAGE_CHARS_MAX$}", problem.code, problem.subject, problem.message);
    let (subject, code, severity) = (problem.subject.clone(), problem.code.clone(), problem.severity);
    let problem = Some(EventProblem { code, severity, device });
    Event { kind: BEGAN.to_owned(), subject, message, problem, ..Event::default() }
}

/// A problem of several volumes gets another subject when their number changes. It is then replaced by a new one.
fn ending(began: &Event, is_replaced: bool) -> Option<Event> {
    let (code, subject, device) = key(began)?;
    let device = device.map_or_else(String::new, |device| format!(", device {device}"));
    let end = if is_replaced { "is replaced by another problem with this code" } else { "has ended" };
    Some(Event { kind: ENDED.to_owned(), message: format!("{code} ({subject}{device}) {end}"), ..began.clone() })
}

impl CurrentProblems {
    /// Those of a status.
    pub fn of(problems: &[Problem]) -> Self {
        let mut by_code: BTreeMap<(&str, bool), Vec<&Problem>> = BTreeMap::new();
        for problem in problems {
            // The failed jobs of a tenant must not hide a warning.
            by_code.entry((problem.code.as_str(), problem.affects_health())).or_default().push(problem);
        }
        let of_code = |mut problems: Vec<&Problem>| {
            problems.sort_by_key(|problem| problem.rank());
            match problems[..] {
                [.., worst] if problems.len() > PER_CODE_MAX => {
                    let message = format!("{} objects are affected, for example: {}", problems.len(), worst.message);
                    vec![beginning(&Problem::new(worst.code.clone(), worst.severity, MANY, message, ""))]
                }
                _ => problems.into_iter().map(beginning).collect(),
            }
        };
        Self { problems: by_code.into_values().flat_map(of_code).collect() }
    }

    /// The events that bring a log up to date. A problem whose severity has changed begins again.
    pub fn missing_from(&self, log: &VecDeque<Event>) -> Vec<Event> {
        let mut open: BTreeMap<_, &Event> = log.iter().filter_map(|event| Some((key(event)?, event))).collect();
        open.retain(|_, event| event.kind == BEGAN);
        let current: BTreeMap<_, &Event> =
            self.problems.iter().filter_map(|event| Some((key(event)?, event))).collect();
        // A problem may continue as a part of a group.
        let continues = |key: &(_, _, _)| current.contains_key(key) || current.contains_key(&(key.0, MANY, None));
        // A node that is offline reports nothing, so its problems are not known to have ended.
        let is_offline = |node| {
            [HealthCode::NODE_DOWN, HealthCode::NODE_SILENT]
                .iter()
                .any(|code| current.keys().any(|key| (key.0, key.1) == (code.as_str(), node)))
        };
        let is_unknown = |key: &(&str, _, _)| !key.0.starts_with("NODE_") && is_offline(key.1);
        let is_new = |key, event: &Event| open.get(key).is_none_or(|began| began.problem != event.problem);
        let began = current.iter().filter(|(key, event)| is_new(*key, event));
        let is_replaced = |code| began.clone().any(|(key, _)| key.0 == code);
        let ended = open.iter().filter(|(key, _)| !continues(key) && !is_unknown(key));
        let ended = ended.filter_map(|(key, event)| ending(event, is_replaced(key.0)));
        ended.chain(began.clone().map(|(_, event)| Event { kind: BEGAN.to_owned(), ..(*event).clone() })).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_api::{EventSeverity, ObjectKind, Severity};

    fn missing(device: &str, severity: Severity, message: &str) -> Problem {
        Problem::new(HealthCode::DEVICE_MISSING, severity, "n1", message.to_owned(), "")
            .about(ObjectKind::Device, [device])
    }

    fn follow(log: &mut VecDeque<Event>, problems: &[Problem]) -> Vec<(String, EventSeverity)> {
        let events = CurrentProblems::of(problems).missing_from(log);
        log.extend(events.clone());
        events.iter().map(|event| (event.message.clone(), event.severity())).collect()
    }

    #[test]
    fn each_problem_begins_and_ends_once_whatever_its_wording() {
        use EventSeverity::{Error, Info, Warning};
        let log = &mut VecDeque::new();
        let event = |message: &str, severity| vec![(message.to_owned(), severity)];
        assert_eq!(follow(log, &[missing("a", Severity::Warning, "1 s")]), event("DEVICE_MISSING (n1): 1 s", Warning));
        assert_eq!(follow(log, &[missing("a", Severity::Warning, "9 s")]), []);
        let second = missing("b", Severity::Warning, "b");
        assert_eq!(
            follow(log, &[missing("a", Severity::Warning, ""), second.clone()]),
            event("DEVICE_MISSING (n1): b", Warning)
        );
        assert_eq!(follow(log, &[second]), event("DEVICE_MISSING (n1, device a) has ended", Info));
        assert_eq!(follow(log, &[missing("b", Severity::Error, "worse")]), event("DEVICE_MISSING (n1): worse", Error));
        assert_eq!(follow(log, &[]).len(), 1);
        assert_eq!(follow(log, &[]), []);
    }

    #[test]
    fn the_problems_of_a_node_do_not_end_because_it_is_offline() {
        let log = &mut VecDeque::new();
        follow(log, &[missing("a", Severity::Warning, "gone")]);
        let down = Problem::new(HealthCode::NODE_DOWN, Severity::Warning, "n1", "down".to_owned(), "");
        assert_eq!(follow(log, &[down]), [("NODE_DOWN (n1): down".to_owned(), EventSeverity::Warning)]);
        assert_eq!(follow(log, &[]).len(), 2);
    }

    #[test]
    fn thousands_of_problems_with_one_code_are_one_event() {
        let problems = Vec::from_iter((0..5000).map(|number| missing(&number.to_string(), Severity::Warning, "gone")));
        let log = &mut VecDeque::new();
        follow(log, &problems[..1]);
        assert_eq!(
            follow(log, &problems)[0].0,
            "DEVICE_MISSING (many objects): 5000 objects are affected, for example: gone"
        );
        assert_eq!((follow(log, &problems[1..]).len(), log.len()), (0, 2));
    }
}
