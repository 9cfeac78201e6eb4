//! Which messages follow from a sequence of checks, their text, and the stored bytes.

use crate::message::{Change, Message, Origin};
use crate::outbox::Outbox;
use crate::plan::Rules;
use crate::records::{Entry, Failure, Mail, Mute, Open, Sent, Sign, Target};
use crate::settings;
use crate::watch::Check;
use Change::{Began, Improved, Reminder, Resolved, Worsened};
use raft_meta::{MetaState, Transaction};
use serde_json::json;
use std::time::Duration;
use xsan_api::{HealthCode, MailSecurity, MuteInfo, NotificationKind, Problem, Severity};
use xsan_env::Moment;
use xsan_types::{ClusterId, Random};

const DOWN: [&str; 2] = ["NODE_DOWN h3", "POSITIONS_MISSING p"];
const NO_QUORUM: [&str; 3] = ["NODE_DOWN h3", "NODE_SILENT h2", "METADATA_SILENT metadata"];
const HOUR: u64 = 3600;

/// A host that checks every 10 s.
struct Sender {
    outbox: Outbox,
    check: Check,
    rules: Rules,
    seconds: u64,
    is_reachable: bool,
    messages: Vec<Message>,
}

impl Sender {
    fn new() -> Self {
        let rules = Rules { delay: Duration::from_secs(20), errors_only: false, stagger: None, now_millis: 0 };
        let (check, messages) = Default::default();
        Self { outbox: Outbox::new(rules.delay), check, rules, seconds: 0, is_reachable: true, messages }
    }

    /// The messages that arrive while these problems last, each given as `CODE SUBJECT`.
    fn during(&mut self, seconds: u64, problems: &[&str]) -> Vec<Change> {
        let problem = |text: &&str| {
            let (code, subject) = text.split_once(' ').expect("a subject");
            let code: HealthCode = serde_json::from_value(code.into()).expect("a code");
            let severity = if matches!(code, HealthCode::METADATA_SILENT | HealthCode::POOL_FULL) {
                Severity::Error
            } else {
                Severity::Warning
            };
            Problem::new(code, severity, subject, format!("{subject} has failed"), "repair it")
        };
        self.check.problems = problems.iter().map(problem).collect();
        let before = self.messages.len();
        for _ in 0..seconds / 10 {
            self.seconds += 10;
            let now_millis = self.seconds * 1000;
            self.outbox.watch.add(Moment::default().after(Duration::from_secs(self.seconds)), &self.check, |_| false);
            let origin = || Origin { cluster: "c".into(), shown: "c".into(), node: "h1".into(), at_millis: now_millis };
            self.outbox.plan(Rules { now_millis, ..self.rules }, origin);
            while let Some((message, sent)) = self.outbox.next().filter(|_| self.is_reachable) {
                self.messages.push(message);
                self.outbox.accept(sent);
            }
        }
        self.messages[before..].iter().map(|message| message.change).collect()
    }
}

#[test]
fn one_failure_gives_one_message_and_others_when_it_worsens_lasts_or_ends() {
    let mut sender = Sender::new();
    assert_eq!(sender.during(10, &["NODE_SILENT h3"]), []);
    assert_eq!(sender.during(20, &DOWN), [Began]);
    assert_eq!(sender.during(23 * HOUR, &DOWN), []);
    assert_eq!(sender.during(2 * HOUR, &DOWN), [Reminder]);
    assert_eq!(sender.during(HOUR, &NO_QUORUM), [Worsened]);
    assert_eq!(sender.during(HOUR, &DOWN), [Improved]);
    assert_eq!(sender.during(2 * HOUR, &DOWN[1..]), [], "the repair continues");
    assert_eq!(sender.during(60, &DOWN), [Worsened], "the host has failed again");
    assert_eq!(sender.during(48 * HOUR, &[]), [Resolved]);
    let first = &sender.messages[0];
    assert_eq!(first.title, "[XSAN c] WARNING: node h3: down");
    assert!(first.text.starts_with("h3 has failed.\n\nGuests: this blocks no I/O; the redundancy"), "{}", first.text);
}

#[test]
fn short_restarts_and_maintenance_are_quiet_unless_they_block_guests_or_overrun() {
    let mut sender = Sender::new();
    for host in ["NODE_DOWN h1", "NODE_DOWN h2", "NODE_DOWN h3"].repeat(5) {
        assert_eq!(sender.during(20, &[host, DOWN[1]]), []);
    }
    sender.check.planned.insert("h3".into());
    assert_eq!(sender.during(5 * HOUR, &DOWN), []);
    assert_eq!(sender.during(HOUR / 2, &DOWN[1..]), []);
    assert_eq!(sender.during(HOUR, &DOWN[1..]), [Began], "the repair takes long");
    assert_eq!(sender.during(60, &[]), [Resolved]);
    assert_eq!(sender.during(60, &[DOWN[0], NO_QUORUM[2]]), [Began]);
    assert_eq!(sender.during(60, &DOWN), [Improved]);
    sender.check.planned.clear();
    assert_eq!(sender.during(30, &DOWN), [Worsened]);
}

#[test]
fn a_failure_beside_maintenance_ends_without_a_false_alarm() {
    let mut sender = Sender::new();
    sender.check.planned.insert("h3".into());
    assert_eq!(sender.during(60, &[DOWN[0], "NODE_DOWN h2"]), [Began]);
    assert_eq!(sender.during(60, &DOWN), [Improved]);
    sender.check.planned.clear();
    assert_eq!(sender.during(20, &DOWN), [], "the host is starting");
    assert_eq!(sender.during(60, &[]), [Resolved]);
}

#[test]
fn a_problem_that_an_offline_host_can_no_longer_report_is_not_called_resolved() {
    let mut sender = Sender::new();
    assert_eq!(sender.during(60, &["DEVICE_FAILING h3"]), [Began]);
    assert_eq!(sender.during(HOUR, &DOWN), [Began]);
    assert_eq!(sender.during(60, &[]), [Resolved, Resolved]);
}

#[test]
fn a_flapping_disk_is_reported_and_causes_few_messages() {
    for (on, off, most) in [(10, 10, 1), (40, 40, 8), (600, 600, 12)] {
        let mut sender = Sender::new();
        for _ in 0..100 {
            sender.during(on, &["DEVICE_FAILED h3"]);
            sender.during(off, &[]);
        }
        let count = sender.messages.iter().filter(|message| message.change != Reminder).count();
        assert!((1..=most).contains(&count), "{count} messages for {on} s");
    }
}

#[test]
fn every_kind_of_worsening_is_reported() {
    for (before, after) in [
        (&["LINK_BROKEN h2"][..], &["NODE_DOWN h2"][..]),
        (&["POOL_FULL a", "NEARFULL b"], &["POOL_FULL a", "POOL_FULL b"]),
    ] {
        let mut sender = Sender::new();
        assert_eq!([sender.during(60, before), sender.during(60, after)], [[Began], [Worsened]], "{after:?}");
    }
    let mut sender = Sender::new();
    sender.check.planned.insert("h3".into());
    assert_eq!(sender.during(2 * HOUR, &["DEVICE_FAILED h3"]), [Began], "nobody has ended the maintenance");
}

#[test]
fn a_former_leader_does_not_resolve_what_its_successor_has_reported() {
    let (mut former, mut next) = (Sender::new(), Sender::new());
    former.is_reachable = false;
    drop([former.during(60, &DOWN), former.during(60, &[]), next.during(60, &DOWN)]);
    former.outbox.learn(next.outbox.delivered);
    assert!(former.outbox.next().is_none());
}

#[test]
fn a_muted_problem_is_neither_reported_nor_called_resolved() {
    let mut sender = Sender::new();
    assert_eq!(sender.during(60, &DOWN), [Began]);
    sender.check.mutes.push(MuteInfo { code: "NODE_DOWN".into(), subject: Some("h3".into()), until_millis: 0 });
    assert_eq!(sender.during(50 * HOUR, &DOWN), []);
    assert_eq!(sender.during(60, &[DOWN[0], "NODE_DOWN h2"]), [Worsened]);
    assert_eq!(sender.during(60, &[]), [Resolved]);
    assert_eq!(sender.during(2 * HOUR, &DOWN), []);
    sender.check.mutes.clear();
    assert_eq!(sender.during(30, &DOWN), [Began]);
}

#[test]
fn a_target_for_errors_hears_only_of_those() {
    let mut sender = Sender::new();
    sender.rules.errors_only = true;
    assert_eq!(sender.during(25 * HOUR, &DOWN), []);
    assert_eq!(sender.during(60, &NO_QUORUM), [Began]);
    assert_eq!(sender.during(25 * HOUR, &DOWN), [Resolved]);
    assert!(sender.messages[1].text.contains("a warning remains"));
}

#[test]
fn a_host_without_a_quorum_reports_only_the_outage_and_only_if_no_other_host_has() {
    let [mut first, mut second] = [0, 15].map(|seconds| {
        let mut sender = Sender::new();
        assert_eq!(sender.during(60, &["BACKUP_FAILED daily"]), [Began]);
        sender.rules.stagger = Some(Duration::from_secs(seconds));
        sender
    });
    assert_eq!((first.during(30, &NO_QUORUM), second.during(30, &NO_QUORUM)), (vec![Began], vec![]));
    second.outbox.learn(first.outbox.delivered.clone());
    assert_eq!(second.during(HOUR, &NO_QUORUM), []);
    second.rules.stagger = None;
    assert_eq!(second.during(60, &["BACKUP_FAILED daily"]), [Resolved]);
}

#[test]
fn an_unreachable_receiver_gets_the_newest_messages_later() {
    let mut sender = Sender::new();
    sender.is_reachable = false;
    for _ in 0..20 {
        assert_eq!([sender.during(60, &DOWN), sender.during(3 * HOUR, &[])].concat(), []);
    }
    sender.is_reachable = true;
    assert_eq!(sender.during(10, &[]), [Began, Resolved].repeat(16));
}

#[test]
fn the_last_message_matches_the_cluster_whichever_hosts_have_sent() {
    let all = [&DOWN[..], &NO_QUORUM[..], &["NEARFULL p"], &["POOL_FULL p", "NEARFULL p", "NODE_DOWN h1"], &[]];
    for seed in 0..60 {
        let (mut random, mut sender) = (Random::new(seed), Sender::new());
        for _ in 0..20 {
            if random.below(4) == 0 {
                // A new leader knows only what was recorded.
                let delivered = std::mem::replace(&mut sender.outbox, Outbox::new(sender.rules.delay)).delivered;
                sender.outbox.learn(delivered);
            }
            sender.is_reachable = random.below(4) > 0;
            sender.during(10 * random.below(8), all[random.below(5) as usize]);
        }
        let last = random.below(5) as usize;
        sender.is_reachable = true;
        sender.during(HOUR + 60, all[last]);
        let is_open =
            |key| sender.messages.iter().rfind(|it| it.incident == key).is_some_and(|it| it.change != Resolved);
        assert_eq!(is_open("outage"), [0, 1, 3].contains(&last), "seed {seed}");
        // It cannot end during an outage.
        assert!(last < 2 || is_open("space") == (last < 4), "seed {seed}");
        assert_eq!(sender.during(HOUR / 2, all[last]), [], "seed {seed}");
    }
}

#[test]
fn text_of_users_stays_text() {
    let mut sender = Sender::new();
    sender.during(60, &["NEARFULL <!channel>\r\nBcc: x@example.com &"]);
    let message = &sender.messages[0];
    assert!(!message.title.contains(['\r', '\n']) && !message.text.contains("\nBcc"), "{message:?}");
    let slack = message.post(NotificationKind::Slack).body;
    assert!(slack.contains("&lt;!channel&gt;") && !slack.contains('<'), "{slack}");
}

#[test]
fn invalid_targets_are_refused_without_quoting_their_secrets() {
    let mail = |server: &str, to: &str| json!({ "server": server, "security": "none", "user": "u", "from": "a@b.example", "to": [to] });
    let add = |mut fields: serde_json::Value| {
        fields["name"] = "t".into();
        let (view, request) = (MetaState::new(ClusterId(1), false), serde_json::from_value(fields).expect("a request"));
        settings::add(&view, &mut Transaction::default(), &request, 1).map_err(|error| error.to_string())
    };
    for (fields, expected) in [
        (json!({ "kind": "json", "url": "ftp://host/hush" }), "begins with https://"),
        (json!({ "kind": "json", "url": "https://host/", "secret": "hush\r\nX: y" }), "one line"),
        (json!({ "kind": "slack", "url": "https://host/", "secret": "hush" }), "no secret"),
        (json!({ "kind": "json", "url": "https://host/hush", "ca": "hush" }), "PEM"),
        (json!({ "kind": "heartbeat", "url": "https://host/hush", "seconds": 0 }), "between"),
        (json!({ "kind": "mail", "mail": mail("u:hush@host", "c@d.example") }), "not valid"),
        (json!({ "kind": "mail", "mail": mail("host", "c@d.example\r\nBcc: e@f") }), "not a mail address"),
        (json!({ "kind": "mail", "mail": mail("host", "c@d.example"), "secret": "hush" }), "without encryption"),
    ] {
        let error = add(fields).expect_err(expected);
        assert!(error.contains(expected) && !error.contains("hush"), "{error}");
    }
    let added = add(json!({ "kind": "ntfy", "url": "https://u:hush@host:81/hush?hush", "secret": "hush" }));
    assert_eq!(added.expect("added").destination, "https://host:81");
}

#[test]
fn the_records_keep_their_bytes() {
    fn bytes(value: &impl serde::Serialize) -> Vec<u8> {
        postcard::to_vec(value).expect("encoded")
    }
    let mail = Mail { port: 25, security: MailSecurity::None, user: None, from: "f".into(), to: vec!["t".into()] };
    let (kind, secret, mail) = (NotificationKind::Heartbeat, Some("s".into()), Some(mail));
    let target = Target { id: 7, kind, address: "a".into(), secret, ca: None, mail, errors_only: true, seconds: 20 };
    assert_eq!(bytes(&target), b"\x07\x05\x01a\x01\x01s\x00\x01\x19\x02\x00\x01f\x01\x01t\x01\x14");
    // The sign is the check value of CRC-32C.
    let open = Some(Open { title: "t".into(), since_millis: 3, signs: [Sign::named("123456789")].into() });
    let sent = Sent([("k".into(), Entry { number: 1, sent_millis: 2, open })].into());
    assert_eq!(bytes(&sent), b"\x01\x01k\x01\x02\x01\x01t\x03\x01\x83\xa5\x9a\x98\x0e");
    assert_eq!(bytes(&Failure { since_millis: 1, node: "n".into(), reason: "r".into() }), b"\x01\x01n\x01r");
    assert_eq!((bytes(&Mute(9)), bytes(&raft_meta::Table::Notifications)), (vec![9], vec![32]));
}
