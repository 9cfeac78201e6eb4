//! `xsan audit`, and the filters of `xsan events`.

use crate::{Failure, Output, arguments, output};
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{AuditEntry, AuditQuery, AuditResult, Event, EventQuery, PAGE_MAX};
use xsan_env::OsRuntime;

/// The arguments of `xsan audit`.
#[derive(Debug, clap::Args)]
pub struct AuditArgs {
    /// Only requests of this token, client or numeric user ID.
    #[arg(long)]
    actor: Option<String>,
    /// Only requests with this result.
    #[arg(long, value_parser = arguments::word::<AuditResult>(&AuditResult::ALL.map(AuditResult::name)))]
    result: Option<AuditResult>,
    /// Only requests whose path, parameters, error or address contain this text, such as the name of a volume.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Only requests that are at most this old, for example 2h or 7d.
    #[arg(long, value_name = "DURATION", value_parser = arguments::seconds)]
    since: Option<u32>,
    /// Show at most this many of the newest entries.
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

/// The filters of `xsan events`.
#[derive(Debug, clap::Args)]
pub struct EventFilter {
    /// Only events of this kind or health code, for example node_state or NODE_DOWN.
    #[arg(long, conflicts_with = "follow")]
    kind: Option<String>,
    /// Only events that contain this text, such as the name of a volume.
    #[arg(long, value_name = "TEXT", conflicts_with = "follow")]
    search: Option<String>,
    /// Only events that are at most this old, for example 2h or 7d.
    #[arg(long, value_name = "DURATION", value_parser = arguments::seconds, conflicts_with = "follow")]
    since: Option<u32>,
}

fn millis_ago(seconds: u32) -> u64 {
    OsRuntime::current().wall_millis().saturating_sub(u64::from(seconds) * 1000)
}

/// Prints the matching entries of the audit log, the oldest first.
pub async fn run(client: &Client, args: AuditArgs, format: Output) -> Result<(), Failure> {
    let AuditArgs { actor, result, search, since, limit } = args;
    let mut query = AuditQuery { actor, result, search, since_millis: since.map(millis_ago), ..AuditQuery::default() };
    let (mut entries, limit) = (Vec::<AuditEntry>::new(), limit as usize);
    while entries.is_empty() || query.before.is_some() && entries.len() < limit {
        query.limit = Some(PAGE_MAX.min(limit - entries.len()));
        let page = client.search_audit_log().query(&query).await?;
        if entries.is_empty() {
            page.warnings.iter().for_each(|warning| output::warning!("{warning}"));
        }
        query.before = page.next;
        if page.entries.is_empty() {
            break;
        }
        entries.extend(page.entries);
    }
    entries.reverse();
    output::show(format, &entries, || {
        if entries.is_empty() {
            output::put("no matching requests");
        }
        entries.iter().for_each(|entry| output::put(&describe(entry)));
        if query.before.is_some() {
            output::remark("older entries were omitted; use `--limit` to show more");
        }
    });
    Ok(())
}

fn describe(entry: &AuditEntry) -> String {
    let AuditEntry { at_millis, node, via, actor, address, request, parameters, result, error, .. } = entry;
    let mut line = format!("{}  {:<7}  {actor} via {via}", time_of(*at_millis), result.name());
    let (address, error) = (address.as_deref().unwrap_or_default(), error.as_deref().unwrap_or_default());
    let volume = entry.volume_id.map(|id| format!("(volume ID {id})")).unwrap_or_default();
    let parts = [
        (" from ", address),
        (" on ", &node[..]),
        (": ", &request[..]),
        (" ", &parameters[..]),
        (" ", &volume[..]),
        ("\n    ", error),
    ];
    for (separator, text) in parts.into_iter().filter(|(_, text)| !text.is_empty()) {
        line.extend([separator, text]);
    }
    line
}

impl EventFilter {
    /// The matching events of the node's entire history, the oldest first; `None` if no filter was given.
    pub async fn search(self, client: &Client) -> Result<Option<Vec<Event>>, Failure> {
        let (kind, search, since_millis) = (self.kind, self.search, self.since.map(millis_ago));
        let mut query = EventQuery { kind, search, since_millis, ..EventQuery::default() };
        if query == EventQuery::default() {
            return Ok(None);
        }
        query.limit = Some(PAGE_MAX);
        let mut events = Vec::new();
        loop {
            let page = client.search_events().query(&query).await?;
            events.extend(page.events);
            query.before = page.next;
            if query.before.is_none() {
                events.reverse();
                return Ok(Some(events));
            }
        }
    }
}
