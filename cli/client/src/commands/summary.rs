//! The incidents at the top of `xsan status`.

use crate::{STATUS_COLUMNS, line};
use xsan_api::ClusterStatus;
use xsan_api::incidents::{Incident, incidents};
use xsan_api::text::counted;

/// The causes of one incident that are shown.
const CAUSES_MAX: usize = 3;

/// Breaks text into lines, but no command, so that it can be copied. `start` begins the first line, and indents the others.
pub(super) fn wrap(start: &str, text: &str) -> String {
    let mut is_code = false;
    let words = text.split(|character| {
        is_code ^= character == '`';
        character == ' ' && !is_code
    });
    let (indent, mut lines) = (" ".repeat(start.chars().count()), vec![start.to_owned()]);
    for (number, word) in words.enumerate() {
        match lines.last_mut() {
            Some(line) if number == 0 => line.push_str(word),
            Some(line) if line.chars().count() + 1 + word.chars().count() <= STATUS_COLUMNS => line.extend([" ", word]),
            _ => lines.push(format!("{indent}{word}")),
        }
    }
    lines.join("\n")
}

fn print_incident(status: &ClusterStatus, incident: &Incident<'_>) {
    let (head, severity) = (incident.head(), incident.worst().severity);
    let shown = incident.causes.len().clamp(1, CAUSES_MAX);
    for (number, problem) in incident.problems().take(shown).enumerate() {
        line!("{}", wrap(&format!("  {:11}", if number == 0 { severity.as_str() } else { "" }), &problem.message));
    }
    if severity != xsan_api::Severity::Notice {
        line!("{}", wrap("  guests     ", &incident.effect(&status.volumes)));
    }
    line!("{}", wrap("  next step  ", head.first_step()));
    match incident.problems().count() - shown {
        0 if head.first_step() == head.advice => {}
        0 => line!("  more       `xsan health` shows other remedies"),
        rest => line!("  more       `xsan health` shows {}, and all remedies", counted(rest, "related problem")),
    }
}

pub(super) fn print(status: &ClusterStatus) {
    let (serious, limits): (Vec<_>, Vec<_>) =
        incidents(&status.problems).into_iter().partition(|incident| incident.worst().affects_health());
    for incident in &serious {
        line!();
        print_incident(status, incident);
    }
    if !serious.is_empty() && (!limits.is_empty() || status.single_host) {
        line!();
    }
    limits.iter().flat_map(Incident::problems).for_each(|limit| line!("{}", wrap("  ", &limit.message)));
    if status.single_host {
        line!("  all nodes run on one host: the cluster tolerates node failures, but not the loss of the host");
    }
}

#[cfg(test)]
mod tests {
    use super::wrap;

    #[test]
    fn long_text_is_wrapped_between_words_but_not_within_a_command() {
        let words = "word ".repeat(17);
        assert_eq!(
            wrap("  - ", &format!("{words}(`xsan node list`) é")),
            format!("  - {}\n    (`xsan node list`) é", words.trim_end())
        );
    }
}
