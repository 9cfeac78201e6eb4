//! The text of a message, and its form for each kind of webhook (docs/reference/notifications.md).

use serde::{Deserialize, Serialize};
use serde_json::json;
use std::fmt::Write;
use xsan_api::incidents::Incident;
use xsan_api::text::{in_words, sentence, time_of};
use xsan_api::{NotificationKind, ObjectKind, Problem, ProblemObjects, Severity, VolumeInfo};

const TITLE_CHARS_MAX: usize = 120;
/// The causes that the text describes, and the problems and objects that the JSON form lists.
const DESCRIBED_MAX: usize = 5;
const LISTED_MAX: usize = 16;
const LATE_SECONDS: u64 = 15;
const SENTENCE_CHARS_MAX: usize = 600;
/// ntfy turns a longer text into an attachment, and Slack divides it.
const TEXT_BYTES_MAX: usize = 3900;

/// Why a message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs, reason = "docs/reference/notifications.md describes each")]
pub enum Change {
    Began,
    Worsened,
    Improved,
    Reminder,
    Resolved,
    Test,
}

/// What a message says about its incident.
#[derive(Clone, Debug)]
pub(crate) struct Description {
    pub title: String,
    severity: Severity,
    text: String,
    problems: Vec<Problem>,
}

fn line(text: &str, chars_max: usize) -> String {
    text.chars().map(|it| if it.is_control() { ' ' } else { it }).take(chars_max).collect()
}

/// A receiver may refuse a large body.
fn abridged(problem: &Problem) -> Problem {
    let [message, advice] = [&problem.message, &problem.advice].map(|text| line(text, 2 * SENTENCE_CHARS_MAX));
    let mut objects = ProblemObjects::default();
    for kind in ObjectKind::ALL {
        objects.set(kind, problem.objects.of(kind).iter().take(LISTED_MAX));
    }
    Problem { message, advice, objects, ..problem.clone() }
}

impl Description {
    pub fn of(incident: &Incident<'_>, volumes: &[VolumeInfo], caveat: &str) -> Self {
        let (head, mut text) = (incident.head(), String::new());
        let short = |text: &str| line(text, SENTENCE_CHARS_MAX);
        for problem in incident.problems().take(incident.causes.len().clamp(1, DESCRIBED_MAX)) {
            _ = writeln!(text, "{}", sentence(&short(&problem.message)));
        }
        if incident.causes.len() > DESCRIBED_MAX {
            _ = writeln!(text, "There are {} more like these.", incident.causes.len() - DESCRIBED_MAX);
        }
        let (effect, step) = (short(&incident.effect(volumes)), line(head.first_step(), 2 * SENTENCE_CHARS_MAX));
        _ = write!(
            text,
            "{caveat}\nGuests: {effect}.\nNext step: {step}.\n\nFor details, run `xsan health` ({}).",
            head.code
        );
        Self {
            title: line(&incident.title(), TITLE_CHARS_MAX),
            severity: incident.worst().severity,
            text,
            problems: incident.problems().take(LISTED_MAX).map(abridged).collect(),
        }
    }

    /// `rest`: the warnings that remain, for a target that gets only errors.
    pub fn ended(title: &str, seconds: u64, rest: Option<&Self>) -> Self {
        let lasted = format!("It was first reported {} ago.", in_words(seconds));
        let text = match rest {
            Some(rest) => format!("The error has ended, but a warning remains. {lasted}\n\n{}", rest.text),
            None => format!("This problem and its consequences have ended. {lasted}"),
        };
        Self { title: title.to_owned(), severity: Severity::Info, text, problems: Vec::new() }
    }

    pub fn test(name: &str, node: &str) -> Self {
        let text = format!("Target {name} can be reached from {node}.");
        Self { title: format!("message from {node}"), severity: Severity::Info, text, problems: Vec::new() }
    }
}

/// A notification. The kind `json` sends it as it is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The ID of the cluster.
    pub cluster: String,
    /// The host that sends it.
    pub node: String,
    /// When it was made, in milliseconds since 1970.
    pub at_millis: u64,
    /// The key of its incident.
    pub incident: String,
    /// Why it is sent.
    pub change: Change,
    /// That of the incident.
    pub severity: Severity,
    /// One line.
    pub title: String,
    /// Plain text.
    pub text: String,
    /// The causes, and then the consequences.
    pub problems: Vec<Problem>,
}

/// Who sends a message, and when.
pub(crate) struct Origin {
    pub cluster: String,
    /// What titles call the cluster.
    pub shown: String,
    pub node: String,
    pub at_millis: u64,
}

/// The POST request of a webhook. Secrets are not in it.
pub(crate) struct Post {
    pub content_type: &'static str,
    pub query: Vec<(&'static str, String)>,
    pub body: String,
}

impl Message {
    /// Says so if it has waited for long.
    pub(crate) fn sent_at(mut self, now_millis: u64) -> Self {
        let seconds = now_millis.saturating_sub(self.at_millis) / 1000;
        if seconds >= LATE_SECONDS {
            let note = format!("This message was delayed by {}, so it may be outdated.\n\n", in_words(seconds));
            self.text.insert_str(0, &note);
        }
        self
    }

    pub(crate) fn new(origin: Origin, incident: &str, change: Change, description: Description) -> Self {
        let (Origin { cluster, shown, node, at_millis }, Description { title, severity, text, problems }) =
            (origin, description);
        let level = severity.as_str().to_uppercase();
        let (kind, introduction) = match change {
            Change::Began => (level, ""),
            Change::Worsened => (format!("{level}, worse"), "The situation has become worse.\n\n"),
            Change::Improved => ("Improved".to_owned(), "A part of the problem has ended. This remains:\n\n"),
            Change::Reminder => (format!("{level}, still"), "This problem continues.\n\n"),
            Change::Resolved => ("Resolved".to_owned(), ""),
            Change::Test => ("Test".to_owned(), ""),
        };
        Self {
            title: format!("[XSAN {shown}] {kind}: {title}"),
            text: format!("{introduction}{text}\nReported by {node} at {}.\n", time_of(at_millis)),
            incident: incident.to_owned(),
            cluster,
            node,
            at_millis,
            change,
            severity,
            problems,
        }
    }

    pub(crate) fn post(&self, kind: NotificationKind) -> Post {
        let (title, text) = (&self.title, &self.text[..self.text.floor_char_boundary(TEXT_BYTES_MAX)]);
        let by_severity = |[info, warning, error]: [u8; 3]| match self.severity {
            Severity::Info => info,
            Severity::Warning => warning,
            _ => error,
        };
        let body = match kind {
            NotificationKind::Ntfy => {
                let query = vec![("title", title.clone()), ("priority", by_severity([3, 4, 5]).to_string())];
                return Post { content_type: "text/plain; charset=utf-8", query, body: text.to_owned() };
            }
            NotificationKind::Slack => {
                // Mentions and links stay active even without markup.
                let text = format!("{title}\n\n{text}").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                json!({ "text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false })
            }
            NotificationKind::Gotify => json!({ "title": title, "message": text, "priority": by_severity([3, 5, 8]) }),
            NotificationKind::Json | NotificationKind::Mail | NotificationKind::Heartbeat => json!(self),
        };
        Post { content_type: "application/json", query: Vec::new(), body: body.to_string() }
    }
}
