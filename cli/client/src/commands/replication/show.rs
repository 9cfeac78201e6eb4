//! Prints groups and peers.

use crate::{Failure, Output, output};
use xsan_api::client::Client;
use xsan_api::text::{exact_duration, in_words, time_of};
use xsan_api::{RecoveryPoint, ReplicationInfo, SiteInfo};
use xsan_types::format_bytes;

pub(super) async fn get(client: &Client, name: &str) -> Result<ReplicationInfo, Failure> {
    Ok(client.show_group(name).await?)
}

pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let groups = client.list_groups().await?;
    output::show(output, &groups, || {
        if groups.is_empty() {
            return output::put("no replication groups; see `xsan replication invite --help`");
        }
        let row = |it: &ReplicationInfo| {
            let held = it.held_bytes.map_or_else(|| "-".to_owned(), format_bytes);
            vec![
                it.name.clone(),
                it.role_in_text(),
                it.peer_in_text(),
                it.volumes.len().to_string(),
                it.age_in_text(),
                held,
                it.state_in_text(),
            ]
        };
        output::table(
            &["group", "role", "peer", "volumes", "age", "held", "state"],
            &[3, 4, 5],
            groups.iter().map(row).collect(),
        );
    });
    Ok(())
}

pub(super) async fn group(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let group = get(client, name).await?;
    output::show(output, &group, || {
        let lines = [
            ("role", Some(group.role_in_text())),
            ("peer", Some(group.peer_in_text())),
            ("volumes", Some(group.volumes.join(", "))),
            ("label", group.label.clone()),
            ("guest", group.guest.clone()),
            ("interval", Some(exact_duration(group.every_seconds.into()))),
            (
                "age",
                Some(format!("{} (warns after {})", group.age_in_text(), exact_duration(group.warn_seconds.into()))),
            ),
            ("state", Some(group.state_in_text())),
            ("next step", group.next_step.clone()),
            ("diverged", Some(group.diverged.join(", ")).filter(|names| !names.is_empty())),
        ];
        for (label, value) in lines {
            value.iter().for_each(|value| output::put(&format!("{label:<11}{value}")));
        }
        let row = |it: &RecoveryPoint| {
            vec![it.name.clone(), time_of(it.millis), in_words(it.age_seconds), it.volumes.join(", ")]
        };
        if !group.points.is_empty() {
            output::put("");
            output::table(&["recovery point", "time", "age", "volumes"], &[2], group.points.iter().map(row).collect());
        }
    });
    Ok(())
}

pub(super) async fn peers(client: &Client, output: Output) -> Result<(), Failure> {
    let peers = client.list_sites().await?;
    output::show(output, &peers, || {
        let row = |it: &SiteInfo| {
            let state = it.error.clone().unwrap_or_else(|| if it.is_paired { "paired" } else { "invited" }.to_owned());
            let pool = it.pool.clone().unwrap_or_else(|| "default".to_owned());
            let limit = it.limit_bytes.map_or_else(|| "none".to_owned(), |limit| format!("{}/s", format_bytes(limit)));
            vec![it.name.clone(), it.addresses.join(", "), pool, limit, state]
        };
        output::table(&["peer", "addresses", "pool", "limit", "state"], &[3], peers.iter().map(row).collect());
    });
    Ok(())
}
