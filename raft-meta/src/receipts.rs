//! Receipts of requests that must have only one effect (docs/design/management.md#repeated-requests).

use crate::command::Outcome;
use crate::error::MetaError;
use crate::hosts::TEXT_BYTES_MAX;
use crate::records::{Record, Table};
use crate::state::MetaState;
use serde::{Deserialize, Serialize};

/// The most receipts of one caller. A further one replaces the oldest.
pub const RECEIPTS_MAX: usize = 1000;
/// The largest response that a receipt stores.
pub const RESPONSE_BYTES_MAX: usize = 16 << 10;

/// A request whose effect is the batch that carries this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewReceipt {
    /// Identifies the caller. It contains no slash.
    pub caller: String,
    /// The key that the caller chose.
    pub key: String,
    /// Identifies the content of the request.
    pub digest: [u8; 16],
    /// The cluster's time, in milliseconds since 1970.
    pub at_millis: u64,
    /// What a repetition gets.
    pub response: StoredResponse,
}

/// What the repetition of a request gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredResponse {
    /// The request has several steps, and has not reported its end.
    Pending,
    /// It succeeded, but its response is secret or too large.
    Withheld,
    /// It succeeded with this JSON.
    Json(String),
}

/// The record of a request, named `CALLER/KEY`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Orders the receipts of a caller, whatever the clocks do.
    pub number: u64,
    /// See [`NewReceipt::digest`].
    pub digest: [u8; 16],
    /// See [`NewReceipt::at_millis`].
    pub at_millis: u64,
    /// The ID of the volume or pool that the request created. Its proposer could not know it.
    pub created: Option<u64>,
    /// What a repetition gets.
    pub response: StoredResponse,
}

impl Record for Receipt {
    const TABLE: Table = Table::Receipts;
}

/// The first field of a [`Receipt`], which is cheap to decode.
#[derive(Serialize, Deserialize)]
struct Number(u64);

impl Record for Number {
    const TABLE: Table = Table::Receipts;
}

impl NewReceipt {
    /// The name of its record.
    pub fn name(&self) -> String {
        format!("{}/{}", self.caller, self.key)
    }
}

impl MetaState {
    pub(crate) fn add_receipt(&mut self, new: &NewReceipt, outcome: &Outcome) -> Result<(), MetaError> {
        let (name, prefix) = (new.name(), format!("{}/", new.caller));
        if name.len() > TEXT_BYTES_MAX {
            return Err(MetaError::TextTooLong);
        }
        if self.record::<Number>(None, &name)?.is_some() {
            return Err(MetaError::Repeated);
        }
        let others = self.records_from::<Number>(None, &prefix).take_while(|(name, _)| name.starts_with(&prefix));
        let others: Vec<(u64, &str)> = others.map(|(name, number)| (number.map_or(0, |it| it.0), name)).collect();
        let number = others.iter().max().map_or(0, |(newest, _)| newest.saturating_add(1));
        let oldest = others.iter().min().filter(|_| others.len() >= RECEIPTS_MAX).map(|(_, name)| (*name).to_owned());
        if let Some(oldest) = oldest {
            self.remove_record::<Receipt>(None, &oldest);
        }
        let created = match outcome {
            Outcome::Volume(volume) => Some(volume.0),
            Outcome::Pool(pool) => Some(pool.0.into()),
            _ => None,
        };
        let response = match &new.response {
            StoredResponse::Json(text) if text.len() > RESPONSE_BYTES_MAX => StoredResponse::Withheld,
            response => response.clone(),
        };
        let receipt = Receipt { number, digest: new.digest, at_millis: new.at_millis, created, response };
        self.insert_record(None, &name, &receipt);
        Ok(())
    }
}
