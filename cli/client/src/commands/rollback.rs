//! `xsan virt rollback` (docs/design/guests.md#rollbacks). The daemon rolls the volumes back. This process installs the definition
//! and the files, because the daemon cannot write to those of Proxmox VE.

use super::consent::confirm;
use super::guests::{Named, REFRESH};
use super::{Failure, Output, output, refused};
use clap::Args;
use serde_json::json;
use std::path::PathBuf;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{BeginRollback, ClusterStatus, GuestInfo, MarkComplete, PointQuery, command};
use xsan_backup_client::{GuestRestore, GuestRestoreOptions, HostLock, StoredGuest};

#[derive(Debug, Args)]
pub struct RollbackArgs {
    #[command(flatten)]
    which: Named,
    /// A recovery point that `xsan virt show` lists, or with --from the ID of a backup of the guest.
    point: String,
    /// The repository of that backup: its name, `s3://BUCKET/PREFIX` or a directory.
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// File with the encryption key of the repository.
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// Checks that this host can get the stored guest: in place of its present definition, or anew if no online host has one.
async fn plan(status: &ClusterStatus, guest: &GuestInfo, stored: StoredGuest) -> Result<GuestRestore, Failure> {
    let in_place = stored.is_defined_here(status).await?;
    let online = guest.node.as_ref().filter(|node| status.node(node).is_ok_and(|node| node.answers));
    if let Some(node) = online.filter(|_| !in_place) {
        return Err(refused("invalid", format!("guest {} is defined on {node}", guest.name), "run the command there"));
    }
    let options = GuestRestoreOptions { volumes_exist: true, in_place, ..GuestRestoreOptions::default() };
    Ok(GuestRestore::plan(status, &stored, &options).await?)
}

pub(super) async fn run(client: &Client, args: RollbackArgs, output: Output) -> Result<(), Failure> {
    let RollbackArgs { which: Named { guest }, point, from, key_file, yes } = args;
    let (guest, status) = (client.show_guest(&guest).query(&REFRESH).await?, client.status().await?);
    let (id, name) = (&guest.id, &guest.name);
    let _lock = HostLock::of_rollback(&status.cluster, &guest)?;
    let backup = match from {
        Some(place) => Some(super::backup::InPlace::open(client, (place, key_file), (&status, &guest), &point).await?),
        None => None,
    };
    let (stored, created_millis, request) = match &backup {
        Some(backup) => (
            Some(backup.stored.clone()),
            backup.created_millis,
            BeginRollback { point: None, volumes: backup.volumes() },
        ),
        None => {
            let found =
                client.list_guest_points(id).await?.into_iter().find(|it| it.name == point).ok_or_else(|| {
                    let advice = format!("see `{}`; a backup needs --from", command!("virt show {}", name));
                    refused("not_found", format!("guest {name} has no recovery point {point:?}"), &advice)
                })?;
            found.omissions.iter().for_each(|text| output::warning!("the point is incomplete: {text}"));
            let stored = match found.has_definition {
                true => {
                    Some(client.guest_definition(id).query(&PointQuery { point: Some(point.clone()) }).await?.into())
                }
                false => None,
            };
            (stored, found.created_millis, BeginRollback { point: Some(point.clone()), volumes: Vec::new() })
        }
    };
    let mut restore = None;
    if let Some(stored) = stored {
        let later = guest
            .disks
            .iter()
            .filter(|disk| !disk.is_missing && stored.disks.iter().all(|(_, volume)| *volume != disk.volume));
        later.for_each(|disk| {
            output::remark(&format!("volume {} is not in the point; it is detached and kept", disk.volume))
        });
        let planned = plan(&status, &guest, stored).await?;
        planned.warnings.iter().for_each(|warning| output::warning!("{warning}"));
        restore = Some((planned.definition(client).await?, planned));
    } else {
        output::warning!("the guest keeps its present definition, UEFI variables and TPM state");
    }
    let time = time_of(created_millis);
    confirm(yes, &format!("Roll guest {name} back to {time}? Its present content is kept as a recovery point."))?;
    let begun = client.begin_rollback(id, &request).await?;
    let undo = command!("virt rollback {} {}", name, begun.before);
    let rest = async {
        if let Some(backup) = &backup {
            backup.write(client, begun.token).await?;
        }
        if let Some((definition, restore)) = &mut restore {
            restore.define(client, definition).await?;
        }
        Ok::<_, Failure>(client.finish_rollback(id, &MarkComplete { token: begun.token }).await?)
    };
    rest.await
        .map_err(|error| error.and(&format!("the guest cannot start until you repeat the command, or run `{undo}`")))?;
    let value = json!({ "guest": name, "point": point, "before": begun.before });
    let undo = if point == begun.before { String::new() } else { format!("; `{undo}` undoes that") };
    output::done(output, &value, &format!("guest {name} rolled back to {time}{undo}"));
    Ok(())
}
