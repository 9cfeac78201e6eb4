//! Stores and searches the events of a host.

use crate::entries::page_size;
use crate::file::LogFile;
use xsan_api::{Event, EventPage, EventQuery};
use xsan_cluster::Events;
use xsan_env::Env;

const DAEMON: &str = "daemon";
const STARTED: &str = "daemon_started";
const STOPPED: &str = "daemon_stopped";

pub(crate) fn record_start(events: &Events, now_millis: u64) {
    let is_about_daemon = |event: &&Event| event.kind == STARTED || event.kind == STOPPED;
    let crashed = events.inspect(|all| all.iter().rfind(is_about_daemon).is_some_and(|last| last.kind == STARTED));
    let message = format!("this node's daemon started{}", if crashed { " after an unclean shutdown" } else { "" });
    events.add(now_millis, vec![(STARTED, DAEMON.to_owned(), message)]);
}

pub(crate) fn record_stop(events: &Events, now_millis: u64) {
    events.add(now_millis, vec![(STOPPED, DAEMON.to_owned(), "this node's daemon stopped".to_owned())]);
}

/// Writes new events to `file` until it is aborted.
pub(crate) async fn save(env: &Env, events: &Events, file: &LogFile) {
    let since = |saved: u64| -> Vec<Event> {
        events.inspect(|all| all.range(all.partition_point(|event| event.number <= saved)..).cloned().collect())
    };
    file.follow(env, events.subscribe(), since).await;
}

/// The newest events that match.
pub fn page(events: &Events, query: &EventQuery) -> EventPage {
    let matches = |event: &&Event| {
        let contains = |text: &String| event.subject.contains(text.as_str()) || event.message.contains(text.as_str());
        let has_kind =
            |kind: &String| event.kind == *kind || event.problem.as_ref().is_some_and(|it| it.code.as_str() == kind);
        query.before.is_none_or(|before| event.number < before)
            && query.since_millis.is_none_or(|since| event.at_millis >= since)
            && query.kind.as_ref().is_none_or(has_kind)
            && query.severity.is_none_or(|lowest| event.severity() >= lowest)
            && query.search.as_ref().is_none_or(contains)
    };
    events.inspect(|all| {
        let mut found = all.iter().rev().filter(matches);
        let events: Vec<Event> = found.by_ref().take(page_size(query.limit)).cloned().collect();
        EventPage { next: found.next().and(events.last()).map(|last| last.number), events }
    })
}
