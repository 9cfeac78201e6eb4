//! `xsan volume delete`, and the trash.

use super::{Failure, Output, consent, output, warnings};
use crate::output::{Column, number, or_dash, text};
use xsan_api::client::Client;
use xsan_api::text::{in_words, time_of};
use xsan_api::{DeleteVolume, DeletedVolume, RestoreVolume, TrashQuery, TrashedVolume, command};
use xsan_types::format_bytes;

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
        let (size, permanent) = (format_bytes(size), if request.now { " This cannot be undone." } else { "" });
        let prompt = format!("Delete volume {name} ({size}) and all its data?{permanent} Type its name to confirm: ");
        consent::ask(&prompt, name, "deleting a volume requires confirmation", "deleted")?;
    }
    let deleted = client.unless_opened(name).await.delete_volume(name, &request).await?;
    output::done(output, &deleted, &describe(name, &deleted));
    if !deleted.clients.is_empty() {
        output::remark(&format!(
            "volume {name} was in use by {}. They wait for a restore, and are fenced from any other volume named {name}",
            deleted.clients.join(", ")
        ));
    }
    Ok(())
}

/// Describes the result of a deletion, and how to undo it.
fn describe(name: &str, deleted: &DeletedVolume) -> String {
    match deleted.kept_seconds.map(in_words) {
        Some(_) if deleted.is_short_of_room => format!(
            "volume {name} moved to the trash; its pool is low on free space, so it may be purged within seconds\n  \
             to restore it before then:  {}",
            command!("volume restore {}", name)
        ),
        Some(time) => format!(
            "volume {name} moved to the trash; it is kept for {time}, unless its pool runs low on free space\n  \
             to restore it:          {}\n  \
             to free its space now:  {}",
            command!("volume restore {}", name),
            command!("volume delete {} --now", name)
        ),
        None => format!("volume {name} deleted permanently"),
    }
}

/// The size of the volume to delete. With `now`, the name can also refer to a volume in the trash.
async fn size_of(client: &Client, name: &str, now: bool) -> Result<u64, Failure> {
    let volume = client.volume(name).await;
    if !now {
        return Ok(volume?.size);
    }
    let query = TrashQuery { name: Some(name.to_owned()), ..TrashQuery::default() };
    let trashed = client.list_trash().query(&query).await.unwrap_or_default().into_iter().find(|it| it.name == name);
    match (volume, trashed) {
        (Ok(_), Some(_)) => {
            let text = format!("the name {name} is ambiguous: both an active volume and a volume in the trash have it");
            let next = format!(
                "to purge the one in the trash, run `{}`, then `xsan volume delete NEW --now`; \
                 to purge the active one, run `{}`, then repeat it with --now",
                command!("volume restore {} --as NEW", name),
                command!("volume delete {}", name)
            );
            Err(Failure::usage(text, &next))
        }
        (Err(_), Some(trashed)) => Ok(trashed.size),
        (volume, None) => Ok(volume?.size),
    }
}

/// `xsan volume restore`.
pub(super) async fn restore(
    client: &Client,
    name: &str,
    request: RestoreVolume,
    output: Output,
) -> Result<(), Failure> {
    let restored = client.restore_volume(name, &request).await?;
    let address = restored.lost_address.as_ref().map_or_else(String::new, |address| {
        format!(" without its service address {address}, which another volume now uses")
    });
    output::done(output, &restored, &format!("volume {} restored{address}", restored.name));
    if let Some(warning) = &restored.warning {
        output::warning!("{warning}\n  see `xsan health` before you use the volume");
    }
    warnings::warn_if_overbooked(client).await;
    Ok(())
}

pub(super) const COLUMNS: &[Column<TrashedVolume>] = &[
    text("volume", |it| it.name.clone()),
    number("size", |it| format_bytes(it.size)),
    number("stored", |it| it.stored_bytes.map_or("unknown".into(), format_bytes)),
    text("pool", |it| it.pool.clone()),
    text("deleted", |it| time_of(it.deleted_millis)),
    text(
        "purged in",
        |it| if it.seconds_left == 0 { "when no longer retained".into() } else { in_words(it.seconds_left) },
    ),
    text("retained by", retained_by),
    text("condition", |it| or_dash(it.condition.as_ref().map(|condition| &condition.label))),
];

/// What keeps it in the trash after its time has expired.
fn retained_by(volume: &TrashedVolume) -> String {
    let clones = volume.clones.iter().map(|clone| format!("clone {clone} (until flattened)"));
    let locked = volume.locked_until_millis.map(|until| format!("snapshot lock (until {})", time_of(until)));
    let reasons: Vec<String> = clones.chain(locked).collect();
    if reasons.is_empty() { "-".to_owned() } else { reasons.join("\n") }
}
