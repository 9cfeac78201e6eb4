//! The files of the audit log and of the events, audit requests of other hosts, and the redaction of requests. docs/format/logs.md.

use crate::{Dice, Outcome, Target};
use xsan_api::{AuditEntry, AuditQuery, AuditResult, Event, EventQuery};
use xsan_audit::entries::Entries;
use xsan_audit::{Audit, file, history, redact};
use xsan_cluster::Events;
use xsan_types::crc32c;

/// See the module.
pub const TARGET: Target = Target { name: "logs", sample, repair, run, ..Target::PLAIN };

fn sample(_: &mut Dice) -> Vec<u8> {
    let entry = |(random, result)| AuditEntry {
        id: Entries::default().next_id(7, random),
        at_millis: 7,
        node: "n1".into(),
        via: "socket".into(),
        actor: "uid 0".into(),
        role: Some(xsan_api::Role::Admin),
        address: None,
        request: "POST /v1/volumes".into(),
        parameters: r#"{"name":"vm1"}"#.into(),
        volume_id: Some(1),
        result,
        error: Some("exists".into()),
    };
    let entries: Vec<_> = [0, 0, 1, 2, 3].into_iter().zip(AuditResult::ALL).map(entry).collect();
    let event = Event {
        number: 1,
        at_millis: 7,
        kind: "job".into(),
        subject: "scrub".into(),
        message: "paused".into(),
        ..Event::default()
    };
    [file::encode(&entries), file::encode(&[event]), file::encode(&[Audit::Store(entries[..1].to_vec())])].concat()
}

fn repair(bytes: &mut Vec<u8>) {
    for line in bytes.split_mut(|byte| *byte == b'\n').filter(|line| line.len() > 9) {
        let prefix = format!("{} ", crc32c(&line[9..]));
        line[..9].copy_from_slice(prefix.as_bytes());
    }
}

fn run(bytes: &[u8]) -> Outcome {
    let (mut stored, damaged) = file::decode::<AuditEntry>(bytes);
    assert_eq!(file::decode(&file::encode(&stored)), (stored.clone(), 0));
    for request in file::decode::<Audit>(bytes).0 {
        if let Audit::Store(entries) = request {
            stored.extend(entries);
        }
    }
    let mut entries = Entries::default();
    stored.into_iter().for_each(|entry| entries.merge(entry));
    assert_eq!(entries.difference(entries.versions()), (Vec::new(), Vec::new()));
    let page = entries.page(&AuditQuery::default());
    let events = Events::restore(file::decode(bytes).0);
    let found = history::page(&events, &EventQuery::default()).events;
    for line in bytes.split(|byte| *byte == b'\n') {
        let cleaned =
            redact::clean(&redact::parameters(line.get(9..).unwrap_or(line), Vec::new(), "name volumes").0, 64);
        assert!(cleaned.len() <= 67 && !cleaned.contains(char::is_control));
    }
    let shape = (damaged.min(7) << 6 | page.entries.len().min(7) << 3 | found.len().min(7)) as u64;
    Outcome { accepted: !page.entries.is_empty(), shape }
}
