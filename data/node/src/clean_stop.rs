//! The stop record, with which journal members stay *whole* across a reboot (docs/design/hosts.md#a-clean-stop). Bytes: docs/format/device.md.

use crate::state::State;
use crate::watermarks::Watermarks;
use serde::{Deserialize, Serialize};
use xsan_types::{SegmentName, SetId, VolumeId};

/// The magic and the version.
const PREFIX: [u8; 6] = *b"XSTP\x01\0";

/// The members that had everything that they acknowledged when their device was closed.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopRecord(Vec<StoppedMember>);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoppedMember {
    volume: VolumeId,
    set: SetId,
    /// The contiguous length of each open replica.
    replicas: Vec<(SegmentName, u64)>,
}

impl StopRecord {
    /// Lists the members of `boot` that are closed and idle. It may be written once a later flush has completed.
    pub(crate) fn of(state: &State, watermarks: &Watermarks, boot: u128) -> Self {
        let members = state.members.iter().filter(|(_, it)| it.boot == boot && it.closed && it.in_flight == 0);
        let members = members.map(|(&(volume, set), member)| {
            let replicas = member.replicas.iter();
            let replicas =
                replicas.map(|(&name, replica)| (name, replica.contiguous.max(watermarks.length(set, name))));
            StoppedMember { volume, set, replicas: replicas.collect() }
        });
        Self(members.collect())
    }

    /// Empty if it lists no member.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = PREFIX.to_vec();
        if !self.0.is_empty() && postcard::to_extend(self, &mut bytes).is_ok() { bytes } else { Vec::new() }
    }

    /// `None` for anything else, including a later version: the members then count as after a power loss.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&PREFIX)?).ok()
    }

    /// Makes the listed members those of `boot`, as far as the watermarks can hold their lengths.
    pub(crate) fn adopt(self, state: &mut State, watermarks: &mut Watermarks, boot: u128) {
        for StoppedMember { volume, set, mut replicas } in self.0 {
            replicas.retain(|(_, length)| *length > 0);
            for &(segment, length) in &replicas {
                watermarks.appended(state, set, segment, length);
            }
            let is_marked = replicas.iter().all(|&(segment, length)| watermarks.length(set, segment) == length);
            if let Some(member) = state.members.get_mut(&(volume, set)).filter(|_| is_marked) {
                member.boot = boot;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Frame;
    use xsan_types::{DeviceId, Generation, PgId};

    #[test]
    fn the_bytes_of_a_stop_record_are_pinned_and_its_frame_is_empty_to_other_readers() {
        let (volume, generation) = (VolumeId(1), Generation(2));
        let segment = SegmentName { volume, generation, number: 4, pg: PgId::default() };
        let member = StoppedMember { volume, set: SetId { generation, number: 3 }, replicas: vec![(segment, 512)] };
        let record = StopRecord(vec![member]);
        let bytes = record.encode();
        assert_eq!(bytes, b"XSTP\x01\0\x01\x01\x02\x03\x01\x01\x02\x04\0\0\x80\x04");
        assert!((0..bytes.len()).all(|length| StopRecord::decode(&bytes[..length]).is_none()));

        let frame = Frame { sequence: 7, flushed: 7, records: Vec::new() };
        let stored = frame.encode_with(DeviceId(5), 6, 512, &bytes);
        assert_eq!(StopRecord::decode(Frame::trailer(&stored)), Some(record));
        assert_eq!(Frame::decode(&stored, DeviceId(5), 6, 512), Ok((frame, 512)));
    }
}
