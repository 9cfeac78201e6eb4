//! Volumes that an import, a restore or a salvage has not finished writing (docs/design/ownership.md#incomplete-volumes).

use crate::command;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Separates the volume's name from the token in the export name that the writer opens.
pub const TOKEN_SEPARATOR: char = '#';

/// The operation of a mark while an import checks that an existing volume is empty. Such a volume may hold a guest's data.
pub const PREPARATION: &str = "preparation";

/// The operation of a restored volume that has all its data, until its guest is defined.
pub const GUEST_RESTORE: &str = "guest restore";

/// The operation of a temporary volume of `xsan bench`. Once that is no longer running, the volume may be deleted.
pub const BENCHMARK: &str = "benchmark";

/// The operation of such a volume until the benchmark has connected to it.
pub const BENCHMARK_SETUP: &str = "benchmark setup";

/// The status of an incomplete volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct IncompleteInfo {
    /// Identifies the writer. It is not a secret.
    pub token: u64,
    /// `import`, `restore`, `salvage`, [`GUEST_RESTORE`], [`PREPARATION`], [`BENCHMARK`] or [`BENCHMARK_SETUP`].
    pub operation: String,
    /// Whether the writer is running; `None`: that cannot be checked.
    pub running: Option<bool>,
}

impl IncompleteInfo {
    /// A few words for a table.
    pub fn summary(&self) -> String {
        match self.running {
            Some(true) => format!("incomplete ({} running)", self.operation),
            Some(false) => format!("incomplete ({} abandoned)", self.operation),
            None => "incomplete".to_owned(),
        }
    }

    /// A sentence about volume `name`.
    pub fn describe(&self, name: &str) -> String {
        let state = match self.running {
            Some(true) => "is still running",
            Some(false) => "stopped before it finished",
            None => "may still be running, on a node that does not respond or in another container",
        };
        format!("volume {name} is incomplete and is not served to guests: its {} {state}", self.operation)
    }

    /// What the administrator can do about volume `name`.
    pub fn advice(&self, name: &str) -> String {
        let operation = &self.operation;
        let delete = format!("delete the volume with `{}`", command!("volume delete {} --yes --now", name));
        let accept = format!("to use the partial data, run `{}`", command!("volume accept {}", name));
        match operation.as_str() {
            _ if self.running == Some(true) => format!("wait for the {operation} to finish"),
            crate::GUEST_ROLLBACK => {
                "repeat `xsan virt rollback`, or undo it with the newest `before-rollback` point of `xsan virt show GUEST`".to_owned()
            }
            _ if self.running.is_none() => {
                format!(
                    "wait two minutes for it to reconnect; if it has ended, run `{}`",
                    command!("volume release {}", name)
                )
            }
            PREPARATION => format!("the import has written nothing; run `{}`", command!("volume accept {}", name)),
            GUEST_RESTORE => format!("it has all its data; repeat `xsan virt restore`, or {delete}"),
            BENCHMARK => "delete it with `xsan bench --clean`".to_owned(),
            BENCHMARK_SETUP => format!("if this persists, {delete}"),
            "import" => format!("repeat the import with --existing, or {delete}; {accept}"),
            _ => format!("{delete} and repeat the {operation}; {accept}"),
        }
    }
}

/// Marks a volume as incomplete. It has no effect while some hosts do not support the mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MarkIncomplete {
    /// A random number that identifies the writer.
    pub token: u64,
    /// What the writer does, for example `import`.
    pub operation: String,
    /// The token of the mark that it replaces, if any.
    pub replaces: Option<u64>,
    /// Identifies the writer's process, if it runs on the host that receives the request. The operation counts as running while
    /// that process does.
    pub process: Option<String>,
}

impl MarkIncomplete {
    /// A mark whose writer is this process.
    pub fn new(token: u64, operation: &str, replaces: Option<u64>) -> Self {
        let process = i32::try_from(std::process::id()).ok().and_then(xsan_env::process::Process::with_id);
        Self { token, operation: operation.to_owned(), replaces, process: process.map(|process| process.to_string()) }
    }
}

/// Removes the mark of an incomplete volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MarkComplete {
    /// The token of the mark.
    pub token: u64,
}
