//! `xsan volume delete`, and the trash.

use super::volume::find;
use super::{Failure, Output, output};
use hyper::Method;
use std::io::{IsTerminal, Write};
use xsan_api::text::in_words;
use xsan_host::admin::client::Client;
use xsan_host::admin::trash::{DeleteVolume, DeletedVolume, RestoreVolume, RestoredVolume, TrashedVolume};
use xsan_types::format_bytes;

async fn fetch(client: &Client) -> Result<Vec<TrashedVolume>, Failure> {
    Ok(client.call(Method::GET, "/v1/trash", &xsan_host::admin::api::Done {}).await?)
}

/// `xsan volume delete`.
pub(super) async fn delete(
    client: &Client,
    name: &str,
    yes: bool,
    request: DeleteVolume,
    output: Output,
) -> Result<(), Failure> {
    let size = size_of(client, name, request.now).await?;
    if !yes {
        ask(name, size, request.now)?;
    }
    let deleted: DeletedVolume = client.call(Method::DELETE, &format!("/v1/volumes/{name}"), &request).await?;
    output::done(output, &deleted, &told(name, &deleted));
    Ok(())
}

/// What became of it, and what to type if that was a mistake.
fn told(name: &str, deleted: &DeletedVolume) -> String {
    match deleted {
        DeletedVolume { kept_seconds: Some(_), is_short_of_room: true, .. } => [
            format!(
                "volume {name} moved to the trash; its pool is low on free space, so it may be purged within seconds"
            ),
            format!("  to restore it before then:  xsan volume restore {name}"),
        ]
        .join("\n"),
        DeletedVolume { kept_seconds: Some(seconds), .. } => [
            format!(
                "volume {name} moved to the trash; it is kept for {}, unless its pool runs low on free space",
                in_words(*seconds)
            ),
            format!("  to restore it:          xsan volume restore {name}"),
            format!("  to free its space now:  xsan volume delete {name} --now"),
        ]
        .join("\n"),
        DeletedVolume { older_hosts: Some(hosts), .. } => {
            format!(
                "volume {name} deleted permanently: the trash is unavailable while hosts run an older release ({hosts})"
            )
        }
        _ => format!("volume {name} deleted permanently"),
    }
}

/// Of the volume that is meant. With one in the trash and another one not, it is not said which is to be gone for good.
async fn size_of(client: &Client, name: &str, now: bool) -> Result<u64, Failure> {
    let volume = find(client, name).await;
    if !now {
        return Ok(volume?.size);
    }
    let trashed = fetch(client).await.unwrap_or_default().into_iter().find(|volume| volume.name == name);
    match (volume, trashed) {
        (Ok(_), Some(_)) => {
            let text = format!("the name {name} is ambiguous: both an active volume and a volume in the trash have it");
            let next = format!(
                "to purge the one in the trash, run `xsan volume restore {name} --as NEW`, then `xsan volume delete NEW --now`; \
                 to purge the active one, run `xsan volume delete {name}`, then repeat it with --now"
            );
            Err(Failure::Usage(text, Some(next)))
        }
        (Err(_), Some(trashed)) => Ok(trashed.size),
        (volume, None) => Ok(volume?.size),
    }
}

/// Nothing is deleted without asking.
fn ask(name: &str, size: u64, now: bool) -> Result<(), Failure> {
    let next = Some("pass --yes to skip the confirmation".to_owned());
    if !std::io::stdin().is_terminal() {
        return Err(Failure::Usage(
            "deleting a volume requires confirmation, but standard input is not a terminal".into(),
            next,
        ));
    }
    let forever = if now { " This cannot be undone." } else { "" };
    eprint!("Delete volume {name} ({}) and all its data?{forever} Type its name to confirm: ", format_bytes(size));
    let _ = std::io::stderr().flush();
    match xsan_env::input::answer() {
        Some(answer) if answer == name => Ok(()),
        _ => Err(Failure::Usage("not confirmed; nothing was deleted".into(), next)),
    }
}

/// `xsan volume restore`.
pub(super) async fn restore(
    client: &Client,
    name: &str,
    new_name: Option<String>,
    output: Output,
) -> Result<(), Failure> {
    let request = RestoreVolume { name: new_name };
    let restored: RestoredVolume = client.call(Method::POST, &format!("/v1/trash/{name}/restore"), &request).await?;
    let address = restored.lost_address.as_ref().map_or_else(String::new, |address| {
        format!(" without its service address {address}, which another volume now uses")
    });
    output::done(output, &restored, &format!("volume {} restored{address}", restored.name));
    super::reservable::warn_if_overbooked(client).await;
    Ok(())
}

/// `xsan volume trash`.
pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let trashed = fetch(client).await?;
    match output {
        Output::Json => output::json(&trashed),
        Output::Text if trashed.is_empty() => output::put("the trash is empty"),
        Output::Text => {
            let header = ["volume", "size", "stored", "pool", "deleted", "purged in", "retained by"];
            output::table(&header, &[1, 2], trashed.iter().map(row).collect());
        }
    }
    Ok(())
}

fn row(volume: &TrashedVolume) -> Vec<String> {
    vec![
        volume.name.clone(),
        format_bytes(volume.size),
        volume.stored_bytes.map_or_else(|| "unknown".to_owned(), format_bytes),
        volume.pool.clone(),
        output::time_of(volume.deleted_millis),
        stays(volume),
        needed(volume),
    ]
}

/// For how long at least.
fn stays(volume: &TrashedVolume) -> String {
    match volume.seconds_left {
        0 => "when no longer retained".to_owned(),
        seconds => in_words(seconds),
    }
}

/// Why it may stay longer.
fn needed(volume: &TrashedVolume) -> String {
    let clones = volume.clones.iter().map(|clone| format!("clone {clone} (until flattened)"));
    let locked = volume.locked_until_millis.map(|until| format!("snapshot lock (until {})", output::time_of(until)));
    let reasons: Vec<String> = clones.chain(locked).collect();
    if reasons.is_empty() { "-".to_owned() } else { reasons.join("\n") }
}
