//! Which of two writers of a volume continues the other's guest.

use crate::support::*;
use raft_meta::format::{DEFAULTS_SINCE, OWNERSHIP_SINCE};
use raft_meta::ownership::OwnershipCommand;
use raft_meta::{Attachment, AttachmentChange, ClientId, Command, MetaState};
use xsan_types::NodeId;

fn client(key: &str) -> ClientId {
    ClientId { node: Some(NodeId(1)), key: key.into() }
}

fn with_writers(version: u16, writers: &[(&str, u64)]) -> MetaState {
    let attach = |&(key, since_millis): &(&str, u64)| {
        let attachment = Some(Attachment { description: String::new(), since_millis });
        Command::Attachments(vec![AttachmentChange { volume: VOLUME, client: client(key), attachment }])
    };
    let commands = whole_cluster().into_iter().chain([Command::RaiseVersion { version }]);
    state_after(&Vec::from_iter(commands.chain(writers.iter().map(attach))))
}

#[test]
fn a_destination_is_a_standby_that_came_after_its_source() {
    let mut state = with_writers(DEFAULTS_SINCE, &[("source", 0), ("target", 0), ("later", 0)]);
    assert!(!state.is_destination(VOLUME, &client("target"), &client("source")));
    ask(&mut state, OwnershipCommand::Standby { volume: VOLUME, client: client("target") }).unwrap();
    assert!(state.is_destination(VOLUME, &client("target"), &client("source")));
    assert!(!state.is_destination(VOLUME, &client("target"), &client("later")));
}

#[test]
fn a_migrating_writer_without_an_admission_displaces_only_older_ones() {
    let state = with_writers(OWNERSHIP_SINCE - 1, &[("older", 1), ("writer", 2), ("as old", 2), ("newer", 3)]);
    assert_eq!(state.former_writers(VOLUME, &client("writer"), true), [&client("older")]);
    assert!(state.former_writers(VOLUME, &client("writer"), false).is_empty());
}

/// Replicas of 0.3.0 give it a new admission, and all replicas must agree.
#[test]
fn a_remote_writer_keeps_its_admission_when_it_reconnects_once_all_replicas_do_so() {
    let [first, other, again] = ["tcp/10.0.0.1#0", "tcp/10.0.0.2#0", "tcp/10.0.0.1#1"];
    for (version, displaced) in [(DEFAULTS_SINCE, 0), (DEFAULTS_SINCE - 1, 1)] {
        let mut state = with_writers(version, &[(first, 0), (other, 0), (again, 0)]);
        state.apply(&Command::RaiseVersion { version: DEFAULTS_SINCE }).unwrap();
        assert_eq!(state.former_writers(VOLUME, &client(again), false).len(), displaced);
    }
}
