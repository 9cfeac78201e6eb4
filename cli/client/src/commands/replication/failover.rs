//! Tests a failover, and exchanges the roles of the sites.

use super::GroupName;
use crate::consent::confirm;
use crate::{Failure, Output, output, refused};
use clap::Args;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::{in_words, time_of};
use xsan_api::{
    ChangeReplication, DemoteQuery, PointQuery, PromoteReplication, ReplicationInfo, ReplicationRole, TestReplication,
    command,
};
use xsan_backup::Platform;
use xsan_backup_client::{GuestRestore, GuestRestoreOptions, StoredGuest, adapt_definition};
use xsan_env::os::OsRuntime;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// The command ends after so many polls with the same error. The promotion continues.
const PATIENCE: u32 = 300;

#[derive(Debug, Args)]
pub struct DemoteArgs {
    #[command(flatten)]
    group: GroupName,
    /// Continue if the guest's present state cannot be stored. The other site then gets that of an earlier round.
    #[arg(long)]
    accept_data_loss: bool,
}

#[derive(Debug, Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    group: GroupName,
    /// Take over without the other site. What it has not sent yet is missing here.
    #[arg(long)]
    force: bool,
    /// An older recovery point, for example one from before an attack.
    #[arg(long, value_name = "NAME", requires = "force")]
    point: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Args)]
pub struct DefineArgs {
    #[command(flatten)]
    group: GroupName,
    /// Define a copy that uses the clones of `xsan replication test`, which have this suffix.
    #[arg(long, allow_hyphen_values = true)]
    suffix: Option<String>,
    /// The recovery point of those clones. Default: the newest.
    #[arg(long, requires = "suffix")]
    point: Option<String>,
    /// The name of that copy, or its number in Proxmox VE. Default: the guest's name with the suffix.
    #[arg(long = "name", requires = "suffix")]
    copy: Option<String>,
}

pub(super) async fn define(client: &Client, args: DefineArgs, output: Output) -> Result<(), Failure> {
    let DefineArgs { group: GroupName { name }, suffix, point, copy } = args;
    let group = client.show_group(&name).await?;
    if suffix.is_none() && group.role != ReplicationRole::Primary {
        let advice = format!(
            "run `{}` first, or `{}`",
            command!("replication promote {}", name),
            command!("replication test {}", name)
        );
        return Err(refused("invalid", format!("this site is not the primary of group {name}"), &advice));
    }
    let mut stored = StoredGuest::from(client.replicated_guest(&name).query(&PointQuery { point }).await?);
    stored.disks.iter_mut().for_each(|(_, volume)| volume.extend(suffix.clone()));
    let (status, copy) =
        (client.status().await?, suffix.map(|suffix| copy.unwrap_or(format!("{}{suffix}", stored.name))));
    let in_place = copy.is_none() && stored.is_defined_here(&status).await?;
    // Except after a failover, the hypervisor has a newer state than the last round has stored.
    if copy.is_none() && !group.awaits_guest {
        if in_place {
            let message = format!(
                "guest {} is already defined here, and its state is newer than that of group {name}",
                stored.name
            );
            return Err(refused("exists", message, "start it as it is"));
        }
        output::warning!(
            "the definition, the UEFI variables and the TPM state are those of the last round, and may be older than the disks"
        );
    }
    let options = GuestRestoreOptions { name: copy, volumes_exist: true, in_place, ..GuestRestoreOptions::default() };
    let mut restore = GuestRestore::plan(&status, &stored, &options).await?;
    // It was renamed while the other site had it.
    if in_place && stored.platform == Platform::Libvirt && restore.name != stored.name {
        match xsan_virt::libvirt::rename(&restore.name, &stored.name).await {
            Ok(()) => restore = GuestRestore::plan(&status, &stored, &options).await?,
            Err(error) => output::warning!("guest {} cannot be renamed to {}: {error}", restore.name, stored.name),
        }
    }
    let definition = restore.definition(client).await?;
    // The guest may have run here for a moment since the failover, without its host having noticed it.
    if in_place && !stored.files.is_empty() {
        let kept = client.create_guest_point(&restore.name, &Default::default()).await?;
        if !kept.has_definition {
            let message = format!("the present state of the guest cannot be kept: {}", kept.omissions.join(", "));
            return Err(refused("unavailable", message, "correct that, and repeat the command"));
        }
        let delete = command!("virt delete-snapshot {} {}", restore.name, kept.name);
        output::remark(&format!("its previous state is kept as recovery point {}; `{delete}` deletes that", kept.name));
    }
    restore.define(client, &definition).await?;
    restore.warnings.iter().for_each(|warning| output::warning!("{warning}"));
    if !restore.is_copy {
        // From now on, the group takes the definition and the files from this site.
        client
            .change_group(&name, &ChangeReplication { guest: Some(restore.name.clone()), ..Default::default() })
            .await?;
    }
    let text = format!("guest {} is defined; to start it: {}", restore.name, restore.start_command());
    output::done(output, &serde_json::json!({ "name": restore.name, "volumes": restore.volumes }), &text);
    Ok(())
}

pub(super) async fn test(
    client: &Client,
    name: &str,
    point: Option<String>,
    suffix: String,
    output: Output,
) -> Result<(), Failure> {
    let request = TestReplication { point, suffix: Some(suffix.clone()) };
    let tested = client.test_group(name, &request).await?;
    let (clones, time) = (tested.clones.join(", "), time_of(tested.point.millis));
    let mut text =
        format!("created {clones} as of {time}; after the test, run `{}` for each", command!("volume delete NAME"));
    text.extend(tested.point.flaws_in_text().map(|flaws| format!("\nthe recovery point is flawed ({flaws})")));
    if client.replicated_guest(name).query(&PointQuery { point: Some(tested.point.name.clone()) }).await.is_ok() {
        let definition = command!("replication define {} --point {} --suffix {}", name, tested.point.name, suffix);
        text += &format!("\n`{definition}` defines their guest");
    }
    output::done(output, &tested, &text);
    Ok(())
}

pub(super) async fn demote(client: &Client, args: DemoteArgs, output: Output) -> Result<(), Failure> {
    let DemoteArgs { group: GroupName { name }, accept_data_loss } = args;
    let group = client.demote_group(&name).query(&DemoteQuery { accept_data_loss }).await?;
    let peer = &group.peer;
    for cause in &group.omissions {
        let undo = command!("replication promote {}", name);
        output::warning!(
            "{peer} will not get all of the guest's present state: {cause}; `{undo}` here undoes the demotion"
        );
    }
    let text = match (group.role, group.peer_role) {
        (ReplicationRole::Replica, _) => format!("this site is a replica of group {name}, and follows {peer}"),
        (_, Some(ReplicationRole::Primary)) => {
            format!(
                "group {name} is demoted, and will follow {peer}; writes that only this site has are kept as snapshots"
            )
        }
        (_, peer_role) => {
            let warning = if peer_role.is_none() { format!(", but {peer} cannot be reached") } else { String::new() };
            format!("group {name} is demoted{warning}; {}", group.next_step.as_deref().unwrap_or_default())
        }
    };
    output::done(output, &group, &text);
    Ok(())
}

/// What a forced promotion gives up.
fn consequence(group: &ReplicationInfo, wanted: Option<&str>) -> Option<String> {
    let point = group.points.iter().rfind(|point| wanted.is_none_or(|wanted| point.name == wanted))?;
    let (name, peer) = (&group.name, &group.peer);
    let rival = match group.peer_role {
        Some(ReplicationRole::Primary) => format!("Site {peer} was reached seconds ago, and is still the primary."),
        _ => format!("Make sure that its guests no longer run at {peer}."),
    };
    let flaws = point.flaws_in_text().map_or_default(|flaws| format!("; {flaws}"));
    Some(format!(
        "Group {name} will have the data of {} ({}{flaws}), which is up to {} old. {rival}",
        time_of(point.millis),
        point.volumes.join(", "),
        in_words(point.age_seconds)
    ))
}

pub(super) async fn promote(client: &Client, args: PromoteArgs, output: Output) -> Result<(), Failure> {
    let PromoteArgs { group: GroupName { name }, force, point, yes } = args;
    let before = client.show_group(&name).await?;
    if let Some(text) =
        consequence(&before, point.as_deref()).filter(|_| force && before.role == ReplicationRole::Replica)
    {
        output::remark(&text);
        confirm(yes, "Take over?")?;
    }
    let mut group = client.promote_group(&name, &PromoteReplication { force, point }).await?;
    // The error of an earlier round says nothing about the promotion.
    let (mut shown, mut failures) = (group.state_in_text(), 0);
    while group.is_promoting {
        OsRuntime::current().sleep(POLL_EVERY).await;
        group = client.show_group(&name).await?;
        failures = if group.error.is_some() { failures + 1 } else { 0 };
        if group.is_promoting && shown != group.state_in_text() {
            shown = group.state_in_text();
            output::remark(&shown);
        }
        if failures == PATIENCE {
            let next_step = group.next_step.unwrap_or_default();
            return Err(refused("unavailable", format!("the promotion continues, but waits: {shown}"), &next_step));
        }
    }
    if group.role != ReplicationRole::Primary {
        let message =
            format!("the promotion was given up, because site {} is the primary again or it was canceled", group.peer);
        return Err(refused("invalid", message, &format!("see `{}`", command!("replication show {}", name))));
    }
    let guest =
        group.guest.as_ref().map(|_| format!("; `{}` defines its guest", command!("replication define {}", name)));
    let volumes = group.volumes.join(", ");
    output::done(
        output,
        &group,
        &format!("this site is the primary of group {name} ({volumes}){}", guest.unwrap_or_default()),
    );
    Ok(())
}

pub(super) async fn definition(
    client: &Client,
    name: &str,
    suffix: Option<String>,
    point: Option<String>,
    output: Output,
) -> Result<(), Failure> {
    let mut guest = client.replicated_guest(name).query(&PointQuery { point }).await?;
    guest.disks.iter_mut().for_each(|(_, volume)| volume.extend(suffix.clone()));
    let disks: Vec<_> = guest.disks.iter().map(|(target, volume)| (target.as_str(), volume.clone())).collect();
    let observer = crate::commands::backup::observer();
    guest.definition = adapt_definition(client, &guest.definition, &disks, &observer).await?;
    if !std::mem::take(&mut guest.files).is_empty() {
        output::warning!(
            "a definition lacks the UEFI variables and the TPM state; `{}` restores them",
            command!("replication define {}", name)
        );
    }
    output::show(output, &guest, || output::write(guest.definition.as_bytes()));
    Ok(())
}
