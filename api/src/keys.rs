//! Encryption at rest: the state of volumes, and the cluster key (docs/design/security.md#keys). Keys appear only as their IDs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::format_bytes;

/// The advice for a host that lacks the cluster key.
pub const SUPPLY_KEY: &str = "restore the key, and name it as key_file or key_command in that host's xsan.toml (for `xsan \
     dev`, pass --key-file); then check with `xsan key status`. The data is intact, and the daemon needs no restart";

/// Whether a volume is encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EncryptionState {
    /// It is not.
    #[default]
    Off,
    /// It must be, but the volume, its snapshots or its parent may still have plain data.
    Encrypting,
    /// All its data is.
    Encrypted,
}

/// The encryption of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Encryption {
    /// Its state.
    pub state: EncryptionState,
    /// It or its parent was plain before, so freed space on the devices may still hold plain data.
    pub was_plain: bool,
    /// While it is `encrypting`, the live data that is still plain; `None`: unknown.
    pub plain_bytes: Option<u64>,
    /// Why it cannot become `encrypted` at present.
    pub waits_for: Option<String>,
}

impl Encryption {
    /// The answer to "encrypted?" in a list.
    pub fn in_column(&self) -> &'static str {
        match self.state {
            EncryptionState::Off => "no",
            EncryptionState::Encrypting => "partly",
            EncryptionState::Encrypted => "yes",
        }
    }

    /// Whether new data must be encrypted.
    pub fn is_on(&self) -> bool {
        self.state != EncryptionState::Off
    }
}

impl fmt::Display for Encryption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.state, &self.waits_for, self.plain_bytes) {
            (EncryptionState::Off, ..) => write!(f, "off"),
            (EncryptionState::Encrypted, ..) if self.was_plain => {
                write!(f, "encrypted (converted: freed disk space may still hold its earlier plain data)")
            }
            (EncryptionState::Encrypted, ..) => write!(f, "encrypted"),
            (_, Some(why), _) => write!(f, "incomplete: {why}"),
            (_, None, Some(bytes @ 1..)) => write!(f, "encrypting existing data, {} left", format_bytes(bytes)),
            (_, None, _) => write!(f, "encrypting existing data"),
        }
    }
}

/// The cluster keys in use, and those that the hosts have.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct KeyStatus {
    /// The key that wraps volume keys; `None`: encryption was never turned on.
    pub current: Option<String>,
    /// Former keys that must be kept, because their rotation is not complete.
    pub retiring: Vec<String>,
    /// The volumes that need a key, including those in the trash.
    pub encrypted_volumes: usize,
    /// All hosts.
    pub hosts: Vec<HostKeys>,
}

/// What a host's key file or key command provides.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostKeys {
    /// The name of its node.
    pub node: String,
    /// Its keys, in their order.
    pub keys: Vec<String>,
    /// Why it is not known to provide all keys that are needed.
    pub problem: Option<String>,
    /// A risk that does not keep it from using its keys.
    pub warning: Option<String>,
}

/// Rotates the cluster key, or continues a rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotateKey {
    /// The ID of the new key; `None`: the last key of the host that receives the request.
    pub key_id: Option<String>,
}

/// The response to [`RotateKey`].
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct KeyRotation {
    /// The key that now wraps all volume keys.
    pub current: String,
    /// How many volume keys were rewrapped.
    pub rewrapped: usize,
    /// Former keys that may now be destroyed.
    pub retired: Vec<String>,
    /// Former keys that must be kept until the request is repeated and `waits_for` is empty.
    pub retiring: Vec<String>,
    /// The hosts and devices whose metadata may still need those keys.
    pub waits_for: Vec<String>,
}
