//! Reads a source through the host that has it.

use super::link::{Link, RESPOND_WITHIN};
use super::{OpenSource, Pending, READ_BLOCKS_MAX};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use xsan_api::{SourceError, SourceFault};
use xsan_cluster::Member;
use xsan_cluster::maps::node_name;
use xsan_cluster::rpc::{Operation, Request};
use xsan_types::NodeId;
use xsan_wire::Class;

/// The blocks of one response: 1 MiB.
const BLOCKS_MAX: u64 = 256;

/// One call of [`OpenSource`].
#[derive(Serialize, Deserialize)]
pub(super) struct ReadSource {
    pub job: String,
    call: Call,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Call {
    Read(Range<u64>),
    NextData(u64),
    Check,
}

/// The response ends with 0 after data or a range in JSON, or with 1 after an error in JSON.
impl Request for ReadSource {
    const OPERATION: Operation = Operation::ReadSource;
    const CLASS: Class = Class::Guest;
    type Response = Result<Vec<u8>, SourceError>;

    fn encode(response: Self::Response) -> Option<Vec<u8>> {
        let is_error = response.is_err();
        let mut bytes = response.or_else(|error| serde_json::to_vec(&error)).ok()?;
        bytes.push(is_error.into());
        Some(bytes)
    }

    fn decode(mut bytes: Vec<u8>) -> Option<Self::Response> {
        if bytes.pop()? == 0 { Some(Ok(bytes)) } else { serde_json::from_slice(&bytes).ok().map(Err) }
    }
}

impl ReadSource {
    pub async fn answer(self, link: &Link) -> Result<Vec<u8>, SourceError> {
        let end = link.source.blocks();
        match self.call {
            Call::Read(it) if it.start < it.end && it.end <= end && it.end - it.start <= BLOCKS_MAX => {
                link.read(it).await
            }
            Call::NextData(from) if from < end => {
                Ok(serde_json::to_vec(&link.next_data(from, READ_BLOCKS_MAX).await?).unwrap_or_default())
            }
            Call::Check => link.check().await.map(|()| Vec::new()),
            _ => Err(SourceFault::Damaged.because("the range is not in the source")),
        }
    }
}

pub(super) struct Remote {
    pub member: Member,
    pub node: NodeId,
    pub job: String,
}

impl Remote {
    async fn call(&self, call: Call) -> Result<Vec<u8>, SourceError> {
        let request = ReadSource { job: self.job.clone(), call };
        self.member.call(self.node, &request, RESPOND_WITHIN).await.unwrap_or_else(|| {
            let name = node_name(&self.member.view(), self.node);
            Err(SourceFault::Unreachable.because(format!("node {name}, through which it is read, does not respond")))
        })
    }
}

impl OpenSource for Remote {
    fn read(&self, Range { start, end }: Range<u64>) -> Pending<'_, Vec<u8>> {
        let read = move |start: u64| self.call(Call::Read(start..end.min(start + BLOCKS_MAX)));
        Box::pin(async move { Ok(try_join_all((start..end).step_by(BLOCKS_MAX as usize).map(read)).await?.concat()) })
    }

    fn next_data(&self, from: u64) -> Pending<'_, Range<u64>> {
        Box::pin(async move {
            let range = serde_json::from_slice(&self.call(Call::NextData(from)).await?);
            range.map_err(|_| SourceFault::Damaged.because("its allocation map is malformed"))
        })
    }

    fn check(&self) -> Pending<'_, ()> {
        Box::pin(async move { self.call(Call::Check).await.map(drop) })
    }
}
