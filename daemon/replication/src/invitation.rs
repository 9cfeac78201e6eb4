//! The text with which one site invites another (docs/protocol/replication.md#invitations).

use crate::{Result, invalid};
use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};
use std::fmt;
use xsan_types::crc32c;
use xsan_wire::site::Fingerprint;

const PREFIX: &str = "xsan-site1-";

/// It is a secret, so it has no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub key: Fingerprint,
    pub secret: [u8; 16],
    pub addresses: Vec<String>,
}

impl fmt::Display for Invitation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = postcard::to_vec(self).map_err(|_| fmt::Error)?;
        bytes.extend(crc32c(&bytes).0.to_le_bytes());
        write!(out, "{PREFIX}{}", HEXLOWER_PERMISSIVE.encode(&bytes))
    }
}

impl Invitation {
    /// White space is ignored, because mail programs and terminals break long lines.
    pub fn parse(text: &str) -> Result<Self> {
        const NEXT_STEP: &str = "copy the entire text that `xsan replication invite` has printed at the other site";
        let text: String = text.chars().filter(|it| !it.is_whitespace() && *it != '\u{feff}').collect();
        let Some(digits) = text.strip_prefix(PREFIX) else {
            return invalid(format!("this is not an invitation, which begins with {PREFIX}"), NEXT_STEP);
        };
        let parsed = HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok().and_then(|bytes| {
            let (fields, _) =
                bytes.split_last_chunk().filter(|(fields, crc)| crc32c(fields).0.to_le_bytes() == **crc)?;
            postcard::from_bytes(fields).ok()
        });
        parsed.map_or_else(|| invalid("the invitation is truncated or mistyped", NEXT_STEP), Ok)
    }
}
