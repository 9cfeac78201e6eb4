//! `xsan key status` and `xsan key rotate`.

use super::output::{self, line};
use super::{Failure, Output};
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{HostKeys, KeyRotation, KeyStatus, RotateKey, command};

pub async fn status(client: &Client, output: Output) -> Result<(), Failure> {
    let status = client.key_status().await?;
    output::show(output, &status, || print_status(&status));
    let is_fine = status.current.is_none() || status.hosts.iter().all(|host| host.problem.is_none());
    if is_fine { Ok(()) } else { Err(Failure::Unhealthy) }
}

pub async fn rotate(client: &Client, key_id: Option<String>, output: Output) -> Result<(), Failure> {
    let rotation = client.rotate_key(&RotateKey { key_id }).await?;
    output::show(output, &rotation, || print_rotation(&rotation));
    if rotation.retiring.is_empty() { Ok(()) } else { Err(Failure::Unhealthy) }
}

fn print_status(status: &KeyStatus) {
    match &status.current {
        Some(key) => line!("current key {key}, for {}", counted(status.encrypted_volumes, "encrypted volume")),
        None => line!("no key is in use: encryption has never been turned on"),
    }
    if !status.retiring.is_empty() {
        line!("keep key {}: its rotation is incomplete; run `xsan key rotate` again", status.retiring.join(", "));
    }
    let row = |host: &HostKeys| {
        let keys = if host.keys.is_empty() { "-".to_owned() } else { host.keys.join(", ") };
        vec![host.node.clone(), keys, host.problem.clone().or_else(|| host.warning.clone()).unwrap_or_default()]
    };
    output::table(&["node", "keys", "problem"], &[], status.hosts.iter().map(row).collect());
}

fn print_rotation(rotation: &KeyRotation) {
    let KeyRotation { current, rewrapped, retired, retiring, waits_for } = rotation;
    if retired.is_empty() && retiring.is_empty() {
        return line!("key {current} is already the cluster key; add a new one with `xsan key generate FILE`");
    }
    line!("key {current} is the cluster key; {} rewrapped", counted(*rewrapped, "volume key"));
    if retiring.is_empty() {
        return line!(
            "key {} is no longer needed: delete its lines from the key file of every host, and destroy all copies",
            retired.join(", ")
        );
    }
    line!("keep key {}: a recovery from the metadata on {} could need it", retiring.join(", "), waits_for.join(", "));
    line!("bring these back or replace them, and run `{}`", command!("key rotate --to {}", current));
}
