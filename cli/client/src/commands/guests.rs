//! The commands of `xsan virt` that work on the guests of all hosts (docs/use/guests.md).

use super::arguments::name;
use super::consent::confirm;
use super::output::{self, Column, line, number, or_dash, text};
use super::top::{self, Load};
use super::{Failure, Output, refused};
use clap::{Args, Subcommand};
use serde::Serialize;
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{
    Coverage, CreateGuestPoint, FreezeMode, GuestInfo, GuestPoint, GuestQuery, GuestState, PointQuery, command,
};
use xsan_backup::Platform;
use xsan_backup_client::{StoredGuest, install};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum GuestsCommand {
    /// Show a guest: its disks, what protects it, and its recovery points.
    Show(Named),
    /// Print the definition of a guest, also if its host is down.
    Definition {
        #[command(flatten)]
        which: Named,
        /// That of this recovery point.
        #[arg(long, value_parser = name)]
        point: Option<String>,
    },
    /// Define the guest of a failed host on this one, in order to start it by hand.
    ///
    /// It gets its present UEFI variables and TPM state, which the cluster has if its restarts are on.
    Define(Named),
    /// Create a recovery point of a guest: snapshots of all its volumes, with its definition, UEFI variables and TPM state.
    ///
    /// The guest's file systems are frozen meanwhile, if it has the QEMU guest agent.
    #[command(after_help = "Example: xsan virt snapshot web1 --name before-upgrade")]
    Snapshot {
        #[command(flatten)]
        which: Named,
        /// The name of the point. Default: the current time.
        #[arg(long, value_parser = name)]
        name: Option<String>,
        #[command(flatten)]
        freeze: Freeze,
    },
    /// Delete a recovery point of a guest, with its snapshots.
    DeleteSnapshot {
        #[command(flatten)]
        which: Named,
        /// The name of the point.
        #[arg(value_parser = name)]
        point: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// The guest's name or ID, or its number in Proxmox VE.
    pub guest: String,
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Freeze {
    /// Fail if the running guest cannot be frozen. By default, the result is then crash-consistent.
    #[arg(long)]
    require_freeze: bool,
    /// Do not freeze the guest.
    #[arg(long, conflicts_with = "require_freeze")]
    no_freeze: bool,
}

impl From<Freeze> for FreezeMode {
    fn from(Freeze { require_freeze, no_freeze }: Freeze) -> Self {
        match (require_freeze, no_freeze) {
            (true, _) => Self::Required,
            (_, true) => Self::Never,
            _ => Self::IfPossible,
        }
    }
}

pub(super) const REFRESH: GuestQuery = GuestQuery { refresh: true };

#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    guest: GuestInfo,
    /// `None` unless it runs.
    load: Option<Load>,
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    guest: GuestInfo,
    points: Vec<GuestPoint>,
}

const COLUMNS: &[Column<Listed>] = &[
    text("guest", |it| it.guest.name.clone()),
    text("node", |it| or_dash(it.guest.node.as_deref())),
    text("state", |it| it.guest.state_in_text()),
    number("disks", |it| it.guest.disks.len().to_string()),
    number("size", |it| format_bytes(it.guest.size)),
    number("data", |it| or_dash(it.guest.live_bytes.map(format_bytes))),
    number("IOPS", |it| or_dash(it.load.map(|load| load.iops.to_string()))),
    number("bytes/s", |it| or_dash(it.load.map(|load| format_bytes(load.bytes_per_second)))),
    text("protection", |it| it.guest.protection.to_string()),
    text("ID", |it| it.guest.id.clone()),
];

const PLAN_COLUMNS: &[Column<Coverage>] = &[
    text("kind", |it| it.kind.to_string()),
    text("plan", |it| if it.plan.is_empty() { "manual".to_owned() } else { it.plan.clone() }),
    text("place", |it| or_dash(it.place.as_deref())),
    text("newest point", |it| or_dash(it.point_millis.map(time_of))),
    text("protection", |it| it.protection.to_string()),
    text("gaps", |it| it.gaps.join("; ")),
];

const POINT_COLUMNS: &[Column<GuestPoint>] = &[
    text("recovery point", |it| it.name.clone()),
    text("created", |it| time_of(it.created_millis)),
    text("consistency", |it| it.consistency.to_string()),
    text("volumes", |it| it.volumes.join(", ")),
    text("lacks", |it| it.omissions.join("; ")),
];

/// `xsan virt list`
pub(super) async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let guests = client.list_guests().query(&REFRESH).await?;
    let runs = |guest: &GuestInfo| guest.state == GuestState::Running;
    let loads = if guests.iter().any(runs) { top::loads(client, &guests).await? } else { Vec::new() };
    let listed = guests
        .into_iter()
        .enumerate()
        .map(|(at, guest)| Listed { load: loads.get(at).copied().filter(|_| runs(&guest)), guest });
    let listed = Vec::from_iter(listed);
    output::list(output, &listed, "no host has a guest; `xsan virt check` checks libvirt on this host", COLUMNS);
    for Listed { guest, .. } in &listed {
        for disk in guest.disks.iter().filter(|disk| disk.is_missing && guest.state != GuestState::Undefined) {
            let next = "check `xsan volume trash` and `xsan volume list`";
            output::remark(&format!(
                "guest {} needs volume {}, which was deleted or renamed: {next}",
                guest.name, disk.volume
            ));
        }
    }
    if output == Output::Text && listed.iter().any(|it| it.guest.reason.is_some()) {
        output::remark("`xsan virt show GUEST` says why a guest is not protected");
    }
    Ok(())
}

fn show(Shown { guest, points }: &Shown) {
    line!("guest       {} ({}, ID {})", guest.name, guest.hypervisor, guest.id);
    line!("state       {}{}", guest.state_in_text(), guest.node.as_ref().map_or_default(|node| format!(" on {node}")));
    if !guest.other_nodes.is_empty() {
        line!("also on     {}", guest.other_nodes.join(", "));
    }
    for disk in &guest.disks {
        line!("disk        {}: {}{}", disk.target, disk.volume, if disk.is_missing { " (no such volume)" } else { "" });
    }
    let files = [(guest.has_firmware, "UEFI variables"), (guest.has_tpm, "TPM")];
    files.iter().filter(|(has, _)| *has).for_each(|(_, part)| line!("has         {part}"));
    guest.omissions.iter().for_each(|text| line!("not stored  {text}"));
    line!("space       {} of data, size {}", or_dash(guest.live_bytes.map(format_bytes)), format_bytes(guest.size));
    line!("protection  {}{}", guest.protection, guest.reason.as_ref().map_or_default(|reason| format!(": {reason}")));
    if guest.plans.iter().all(|plan| plan.place.is_none()) {
        line!(
            "            to protect it: {}",
            command!("backup schedule set NAME --guest {} --to PLACE --every 1d", guest.name)
        );
    }
    if let Some(restart) = &guest.restart {
        line!(
            "restart     {}{}",
            restart.state,
            restart.reason.as_ref().map_or_default(|reason| format!(": {reason}"))
        );
        for attempt in &restart.attempts {
            line!("            {} {attempt}", time_of(attempt.millis));
        }
    }
    if !guest.plans.is_empty() {
        output::put("");
        output::rows(&guest.plans, PLAN_COLUMNS);
    }
    if !points.is_empty() {
        output::put("");
        output::rows(points, POINT_COLUMNS);
    }
}

async fn define(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    let guest = client.show_guest(name).query(&REFRESH).await?;
    if let Some(node) = guest.node.as_ref().filter(|_| !guest.is_unreachable) {
        return Err(refused(
            "exists",
            format!("guest {name} is defined on {node}, which responds"),
            "start it there, or migrate it",
        ));
    }
    let stored = StoredGuest::from(client.guest_definition(&guest.id).await?);
    if stored.platform != Platform::Libvirt {
        return Err(refused(
            "invalid",
            format!("guest {name} belongs to Proxmox VE"),
            "move its configuration to this host",
        ));
    }
    if (guest.has_firmware || guest.has_tpm) && stored.files.is_empty() {
        let message = format!("the cluster does not have the UEFI variables or the TPM state of guest {name}");
        let (roll_back, print) = (command!("virt rollback {} POINT", name), command!("virt definition {}", name));
        return Err(refused(
            "not_found",
            message,
            &format!("run `{roll_back}`, or define it without them from `{print}`"),
        ));
    }
    install(client, &stored).await?;
    output::done(
        output,
        &xsan_api::Done {},
        &format!("guest {} is defined here; start it with `virsh start`", guest.name),
    );
    Ok(())
}

pub(super) async fn run(client: &Client, command: GuestsCommand, output: Output) -> Result<(), Failure> {
    match command {
        GuestsCommand::Show(Named { guest }) => {
            let guest = client.show_guest(&guest).query(&REFRESH).await?;
            let shown = Shown { points: client.list_guest_points(&guest.id).await?, guest };
            output::show(output, &shown, || show(&shown));
        }
        GuestsCommand::Definition { which: Named { guest }, point } => {
            let mut found = client.guest_definition(&guest).query(&PointQuery { point }).await?;
            found.files.clear();
            output::done(output, &found, found.definition.trim_end());
        }
        GuestsCommand::Define(Named { guest }) => define(client, &guest, output).await?,
        GuestsCommand::Snapshot { which: Named { guest }, name, freeze } => {
            let point = client.create_guest_point(&guest, &CreateGuestPoint { name, freeze: freeze.into() }).await?;
            let (name, volumes) = (&point.name, point.volumes.join(", "));
            output::done(
                output,
                &point,
                &format!("recovery point {name} of guest {guest} created ({}): {volumes}", point.consistency),
            );
            point.omissions.iter().for_each(|text| output::warning!("the point is incomplete: {text}"));
        }
        GuestsCommand::DeleteSnapshot { which: Named { guest }, point, yes } => {
            confirm(yes, &format!("Delete recovery point {point} of guest {guest} permanently?"))?;
            let done = client.delete_guest_point(&guest, &point).await?;
            output::done(output, &done, &format!("recovery point {point} of guest {guest} deleted"));
        }
    }
    Ok(())
}
