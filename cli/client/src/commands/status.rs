//! `xsan status`, `health`, `what-if` and `events`.

use super::audit::EventFilter;
use super::{Failure, Output, output, stale};
use xsan_api::client::Client;
use xsan_api::{Event, EventsQuery, WhatIf};

pub async fn status(client: &Client, output: Output) -> Result<(), Failure> {
    let status = client.status().await?;
    output::show(output, &status, || output::status(&status));
    let serves = status.health != "stalled" && !status.pools.is_empty() && status.data_alarm().is_none();
    if serves { Ok(()) } else { Err(Failure::Unhealthy) }
}

pub async fn health(client: &Client, output: Output) -> Result<(), Failure> {
    let status = client.status().await?;
    output::show(output, &status.problems, || output::problems(&status.problems));
    if status.problems.iter().any(|problem| problem.affects_health()) { Err(Failure::Unhealthy) } else { Ok(()) }
}

pub async fn what_if(client: &Client, mut lose: Vec<String>, output: Output) -> Result<(), Failure> {
    lose.sort();
    lose.dedup();
    let names = lose.join(", ");
    let outlook = client.what_if(&WhatIf { lose }).await?;
    output::show(output, &outlook, || output::outlook(&names, &outlook));
    if outlook.survives == Some(true) { Ok(()) } else { Err(Failure::Unhealthy) }
}

pub async fn events(client: &Client, follow: bool, filter: EventFilter, output: Output) -> Result<(), Failure> {
    let print = |event: &Event| match output {
        // One document per line, because the stream has no end.
        Output::Json => output::put(&serde_json::to_string(event).unwrap_or_default()),
        Output::Text => output::event(event),
    };
    if let Some(events) = filter.search(client).await? {
        events.iter().for_each(print);
        return Ok(());
    }
    // A slow response is expected here.
    let client = &client.clone().on_slow_response(|| {});
    let (mut after, wait) = (0, if follow { 30 } else { 0 });
    loop {
        let events = client.recent_events().query(&EventsQuery { after, wait }).await?;
        events.iter().for_each(print);
        stale::warn();
        if !follow || output::is_unread() {
            return Ok(());
        }
        after = events.last().map_or(after, |event| event.number);
    }
}
