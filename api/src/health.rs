//! What a health code says about its problems (docs/design/management.md#problems-and-conditions).

use serde::{Deserialize, Serialize};
use std::fmt;

/// The incident of all hosts, links and disks that have failed. Notifications store the keys of incidents.
pub const OUTAGE: &str = "outage";
pub(crate) const SPACE: &str = "space";
pub(crate) const DISKS: &str = "disks";
/// The incident of backups that fail or are late.
pub const BACKUPS: &str = "backups";
pub(crate) const REPLICATION: &str = "replication";

/// How bad a problem is, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A permanent limit of the configuration.
    Info,
    /// A temporary state that needs no action.
    Notice,
    /// Redundancy is reduced, or I/O may soon fail.
    Warning,
    /// Some I/O waits or fails, or data is at risk. A severity of a newer release counts as this.
    #[serde(other)]
    Error,
}

impl Severity {
    /// Its name in JSON and in text.
    pub fn as_str(self) -> &'static str {
        ["info", "notice", "warning", "error"][self as usize]
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(self.as_str())
    }
}

/// A kind of object that problems can concern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    /// A node, by name.
    Node,
    /// A device, by ID.
    Device,
    /// A pool, by name.
    Pool,
    /// A volume that is not in the trash, by name.
    Volume,
}

impl ObjectKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Node, Self::Device, Self::Pool, Self::Volume];

    /// Its name in text.
    pub fn in_text(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Device => "device",
            Self::Pool => "pool",
            Self::Volume => "volume",
        }
    }

    /// The kind with whose name a health code begins, as in `NODE_DOWN`.
    pub(crate) fn of_code(code: &str) -> Option<Self> {
        let (prefix, _) = code.split_once('_')?;
        Self::ALL.into_iter().find(|kind| prefix.eq_ignore_ascii_case(kind.in_text()))
    }
}

/// The part that a problem has in an incident (docs/design/notifications.md#incidents).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// It is an incident of its own.
    #[default]
    Alone,
    CauseOf(&'static str),
    ConsequenceOf(&'static str),
    /// It is a consequence of the first of these incidents that has a cause, and otherwise alone.
    MayFollow(&'static [&'static str]),
}

/// An event that some problems record besides `problem_began` (docs/design/management.md#events).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Alarm {
    /// `redundancy_lost`, and later `redundancy_back`.
    RedundancyLost,
    /// `data_lost`.
    DataLost,
    /// `volume_full`.
    VolumeFull,
    /// `volume_write_conflict`.
    WriteConflict,
    /// `device_full`, and later `device_has_room`.
    DeviceFull,
}

/// What is known about a health code.
#[derive(Default)]
pub struct Description {
    /// What has happened.
    pub meaning: &'static str,
    /// The severities with which it is reported, the usual one first.
    pub severities: &'static [Severity],
    /// The kind of object that its subject names, unless the code begins with that kind.
    pub(crate) subject: Option<ObjectKind>,
    /// What the administrator should do.
    pub action: &'static str,
    /// The page of the manual, relative to docs/.
    pub page: &'static str,
    /// Requests wait or fail when it is an error, which makes the cluster `stalled`.
    pub stalls: bool,
    /// It can block guests without stalling the cluster.
    pub(crate) may_block: bool,
    /// What lists show. Without one, the code is spelled out: `NEW_CODE` becomes "new code".
    pub(crate) label: Option<&'static str>,
    pub(crate) role: Role,
    /// The alarm that all its problems raise.
    pub(crate) alarm: Option<Alarm>,
}

/// Declares the codes. The comment of each is its meaning, and the fields are those of [`Description`].
macro_rules! health_codes {
    ($($(#[doc = $meaning:literal])+ $code:ident { $($field:ident: $value:expr,)+ })+) => {
        /// The kind of a problem.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
        #[expect(non_camel_case_types, reason = "a search for a code of the manual finds its uses")]
        pub enum HealthCode {
            $($(#[doc = $meaning])+ $code,)+
            /// A code of another release.
            #[serde(untagged)]
            Other(String),
        }

        impl HealthCode {
            /// The codes of this release.
            pub const ALL: &[Self] = &[$(Self::$code),+];

            /// The code as users see it.
            pub const fn as_str(&self) -> &str {
                match self {
                    $(Self::$code => stringify!($code),)+
                    Self::Other(code) => code.as_str(),
                }
            }

            /// The kind of object that the subjects of its problems name. That of a device is its node.
            pub fn subject_kind(&self) -> Option<$crate::ObjectKind> {
                use $crate::ObjectKind;
                let kind = self.description().subject.or_else(|| ObjectKind::of_code(self.as_str()))?;
                Some(if kind == ObjectKind::Device { ObjectKind::Node } else { kind })
            }

            /// Its row of the table.
            pub fn description(&self) -> $crate::health::Description {
                use $crate::health::Description;
                match self {
                    $(Self::$code => Description {
                        meaning: concat!($($meaning),+).trim_ascii_start(),
                        $($field: $value,)+
                        ..Description::default()
                    },)+
                    Self::Other(_) => Description::default(),
                }
            }
        }
    };
}
pub(crate) use health_codes;
