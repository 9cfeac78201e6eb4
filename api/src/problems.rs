//! The problems that `xsan health` reports, the objects that they concern, and the conditions that follow from them
//! (docs/design/management.md#problems-and-conditions).

use crate::health::Alarm;
use crate::{HealthCode, ObjectKind, Severity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::fmt::Display;

/// The objects that a problem concerns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProblemObjects {
    /// The names of nodes.
    pub nodes: Vec<String>,
    /// The IDs of devices.
    pub devices: Vec<String>,
    /// The names of pools.
    pub pools: Vec<String>,
    /// The names of volumes, except those in the trash.
    pub volumes: Vec<String>,
}

impl ProblemObjects {
    /// Those of one kind.
    pub fn of(&self, kind: ObjectKind) -> &[String] {
        match kind {
            ObjectKind::Node => &self.nodes,
            ObjectKind::Device => &self.devices,
            ObjectKind::Pool => &self.pools,
            ObjectKind::Volume => &self.volumes,
        }
    }

    /// Replaces those of one kind.
    pub fn set(&mut self, kind: ObjectKind, names: impl IntoIterator<Item = impl ToString>) {
        let list = match kind {
            ObjectKind::Node => &mut self.nodes,
            ObjectKind::Device => &mut self.devices,
            ObjectKind::Pool => &mut self.pools,
            ObjectKind::Volume => &mut self.volumes,
        };
        *list = names.into_iter().map(|name| name.to_string()).collect();
        list.sort_unstable();
        list.dedup();
    }
}

/// The worst problem of a node, device, pool or volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObjectCondition {
    /// The code of that problem.
    #[schemars(with = "String")]
    pub code: HealthCode,
    /// Its severity.
    #[schemars(with = "String", extend("enum" = ["info", "notice", "warning", "error"]))]
    pub severity: Severity,
    /// What it means for this object, in a few words.
    pub label: String,
    /// Its message.
    pub message: String,
}

/// The label of a loss that is not confirmed.
pub(crate) const POSSIBLE_LOSS: &str = "data possibly lost";

/// What to do about a problem.
pub struct Advice {
    text: String,
    first_step: Option<String>,
}

impl Advice {
    /// A step that usually suffices, followed by `rest`, which is only needed if that does not help.
    pub fn steps(first: impl Into<String>, rest: impl AsRef<str>) -> Self {
        let first = first.into();
        Self { text: format!("{first}{}", rest.as_ref()), first_step: Some(first) }
    }
}

impl<T: Into<String>> From<T> for Advice {
    fn from(text: T) -> Self {
        Self { text: text.into(), first_step: None }
    }
}

/// A problem that `xsan health` reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// A code such as `NODE_DOWN`. All are listed in the manual.
    #[schemars(with = "String")]
    pub code: HealthCode,
    /// `info` (a permanent limit of the configuration; the cluster is still `ok`), `notice` (a temporary state that needs no action),
    /// `warning` (redundancy is reduced, or I/O may soon fail) or `error` (some I/O waits or fails, or data is at risk).
    #[schemars(with = "String", extend("enum" = ["info", "notice", "warning", "error"]))]
    pub severity: Severity,
    /// What it concerns, for example a node, pool or volume.
    pub subject: String,
    /// A description for users.
    pub message: String,
    /// What the user can do about it.
    pub advice: String,
    /// The start of the advice, if the rest is only needed when that does not help.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_step: Option<String>,
    /// The objects whose condition it affects.
    pub objects: ProblemObjects,
    /// It reports a loss of data, but no block that is in use is known to be unreadable.
    pub unconfirmed: bool,
    /// The ID of a running job that resolves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// The alarm that it raises. Only the host that has found the problem knows it.
    #[serde(skip)]
    pub alarm: Option<Alarm>,
}

impl HealthCode {
    /// A problem with this code and its first severity. It concerns its subject if the code says what kind of object that is;
    /// [`Problem::about`] names other objects.
    pub fn problem(self, subject: impl Display, message: impl Into<String>, advice: impl Into<Advice>) -> Problem {
        let (description, mut objects, advice) = (self.description(), ProblemObjects::default(), advice.into());
        if let Some(kind) = self.subject_kind() {
            objects.set(kind, [&subject]);
        }
        Problem {
            code: self,
            severity: description.severities.first().copied().unwrap_or(Severity::Error),
            subject: subject.to_string(),
            message: message.into(),
            advice: advice.text,
            next_step: advice.first_step,
            objects,
            unconfirmed: false,
            job: None,
            alarm: description.alarm,
        }
    }
}

impl Problem {
    /// As [`HealthCode::problem`], for a code with several severities.
    pub fn new(code: HealthCode, severity: Severity, name: &str, message: String, advice: impl Into<Advice>) -> Self {
        Self { severity, ..code.problem(name, message, advice) }
    }

    /// Replaces its advice.
    pub fn advise(&mut self, advice: impl Into<Advice>) {
        Advice { text: self.advice, first_step: self.next_step } = advice.into();
    }

    /// What to do first.
    pub fn first_step(&self) -> &str {
        self.next_step.as_deref().unwrap_or(&self.advice)
    }

    /// Whether it keeps the daemon of this node from starting again.
    pub fn blocks_restart_of(&self, node: &str) -> bool {
        self.subject == node
            && matches!(
                self.code,
                HealthCode::RESTART_BLOCKED | HealthCode::SYSTEM_DISK_FULL | HealthCode::SYSTEM_DISK_FAILED
            )
    }

    /// Whether it keeps the cluster from being `ok`.
    pub fn affects_health(&self) -> bool {
        self.severity != Severity::Info
    }

    /// Whether requests wait or fail because of it. Other errors put data at risk while it is served.
    pub fn stalls(&self) -> bool {
        self.severity == Severity::Error && self.code.description().stalls
    }

    /// Whether it reports lost data, confirmed or not.
    pub fn is_data_loss(&self) -> bool {
        matches!(self.code, HealthCode::VOLUME_LOST | HealthCode::COLD_DATA_LOST)
    }

    /// The same problem, concerning these objects of one kind.
    #[must_use]
    pub fn about(mut self, kind: ObjectKind, names: impl IntoIterator<Item = impl ToString>) -> Self {
        self.objects.set(kind, names);
        self
    }

    /// Whether it concerns this object.
    pub fn concerns(&self, kind: ObjectKind, name: &str) -> bool {
        self.objects.of(kind).iter().any(|own| own == name)
    }

    /// Greater for worse problems.
    pub fn rank(&self) -> impl Ord + Copy + use<> {
        let labeled = HealthCode::ALL.iter().take_while(|code| code.description().label.is_some());
        let place = labeled.take_while(|code| **code != self.code).count();
        (self.severity, self.stalls(), Reverse(place), !self.unconfirmed)
    }

    /// The problem in a few words. A code without a label is spelled out.
    pub fn label(&self) -> String {
        if self.unconfirmed {
            return POSSIBLE_LOSS.to_owned();
        }
        if let Some(label) = self.code.description().label {
            return label.to_owned();
        }
        let words = self.code.as_str().split('_').skip(usize::from(ObjectKind::of_code(self.code.as_str()).is_some()));
        words.collect::<Vec<_>>().join(" ").to_lowercase()
    }

    /// The label, after the subject if that is an object: `pool p: full`.
    pub fn title(&self) -> String {
        match ObjectKind::ALL.into_iter().find(|kind| self.concerns(*kind, &self.subject)) {
            Some(kind) => format!("{} {}: {}", kind.in_text(), self.subject, self.label()),
            None => self.label(),
        }
    }

    /// The condition of an object whose worst problem this is.
    pub fn condition(&self, kind: ObjectKind) -> ObjectCondition {
        let label = match (kind, ObjectKind::of_code(self.code.as_str())) {
            (ObjectKind::Pool, Some(ObjectKind::Node | ObjectKind::Device)) => "degraded".to_owned(),
            (ObjectKind::Device, Some(ObjectKind::Node)) => "offline".to_owned(),
            _ => self.label(),
        };
        let (code, severity, message) = (self.code.clone(), self.severity, self.message.clone());
        ObjectCondition { code, severity, label, message }
    }
}
