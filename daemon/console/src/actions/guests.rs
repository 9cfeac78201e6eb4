//! The recovery points of guests, and their restore from a backup.

use super::form::{Form, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::view::widgets::Tone;
use crate::view::words;
use xsan_api::text::names;
use xsan_api::{ApiError, CreateGuestPoint, GuestInfo, JobState, RestartRule, RestartState, RestoreGuest, WaitQuery};

/// How long a form waits for its job. That makes its checks first, and the form should keep the input if one fails.
const CHECKS_SECONDS: u64 = 10;

actions! {
    Guests {
        SNAPSHOT = "snapshot-guest", "Take snapshot", create_guest_point => snapshot();
        DELETE_POINT = "delete-guest-snapshot", "Delete recovery point", delete_guest_point => delete_point();
        RESTARTS = "set-restarts", "Restarts", set_restart_rule => restarts();
    }
    Backups {
        RESTORE = "restore-guest", "Restore guest", restore_guest => restore();
    }
}

async fn snapshot(cx: &Context) -> Planned<'_> {
    let GuestInfo { id, name: guest, .. } = GuestInfo::find(&cx.status.guests, cx.fields.text("id"))?;
    let mut form = Form::new(cx, format!("Take a snapshot of guest {guest}"), "virt snapshot").of(guest);
    form.back = Some(route!("/guests/{}", id));
    let name = form.optional(input("name", "Name", "The default is the current time."));
    form.note("It has all volumes, the definition, the UEFI variables and the TPM state. A guest with an agent is frozen briefly.");
    form.runs(async move {
        let point = cx.client.create_guest_point(id, &CreateGuestPoint { name, ..Default::default() }).await?;
        let lacks = point.omissions.iter().map(|text| format!("; but {text}")).collect::<String>();
        Ok(format!("recovery point {} of guest {guest} created{lacks}", point.name))
    })
}

async fn delete_point(cx: &Context) -> Planned<'_> {
    let (GuestInfo { id, name, .. }, point) =
        (GuestInfo::find(&cx.status.guests, cx.fields.text("id"))?, cx.fields.text("snapshot"));
    let mut form =
        Form::new(cx, format!("Delete recovery point {point} of guest {name}"), "virt delete-snapshot").of(name);
    form.back = Some(route!("/guests/{}", id));
    form.argument(point);
    form.loses(point, "Its snapshots of all volumes. This cannot be undone. The guest itself is not changed.");
    form.sends(cx.client.delete_guest_point(id, point), format!("recovery point {point} deleted"))
}

async fn restarts(cx: &Context) -> Planned<'_> {
    let guest = cx.fields.optional("id").map(|id| GuestInfo::find(&cx.status.guests, &id)).transpose()?;
    let (enabled, command) = match cx.fields.or("restarts", "on") {
        "on" => (Some(true), "virt ha enable"),
        "off" => (Some(false), "virt ha disable"),
        _ => (None, "virt ha reset"),
    };
    let title = guest.map_or_else(|| "Restarts of guests".to_owned(), |it| format!("Restarts of guest {}", it.name));
    let mut form = Form::new(cx, title, command);
    form.text("If a host fails, its guests start on the others. The rule for a guest overrides those for labels, which override that for all guests.");
    form.select(
        "restarts",
        "When their host fails",
        "on",
        &[("on", "Restart them"), ("off", "Leave them off"), ("reset", "Remove this rule")],
    );
    let mut rule = RestartRule { enabled, guest: guest.map(|it| it.id.clone()), ..Default::default() };
    if let Some(guest) = guest {
        form.argument(&guest.name);
        form.back = Some(route!("/guests/{}", guest.id));
    } else {
        let hint =
            "Only the guests that have a volume with this label, as KEY or KEY=VALUE. The default is all guests.";
        rule.volume_label = form.optional(input("label", "Label", hint));
        rule.all_guests = rule.volume_label.is_none();
        form.flag("all-guests", rule.all_guests);
    }
    let hint =
        "Guests with a lower number are started first, also by a failover. The default is their present order, or 100.";
    let field = input("order", "Order", hint);
    let order = if enabled.is_some() { form.parsed_if_set(field, str::parse) } else { Ok(None) };
    form.runs(async move {
        let guests = cx.client.set_restart_rule(&RestartRule { order: order?, ..rule }).await?;
        let blocked =
            guests.iter().filter(|it| it.restart.as_ref().is_some_and(|it| it.state == RestartState::Blocked));
        Ok(match &Vec::from_iter(blocked.map(|it| it.name.as_str()))[..] {
            [] => "the rules are changed".to_owned(),
            blocked => format!("the rules are changed, but these guests cannot move: {}", names(blocked)),
        })
    })
}

async fn restore(cx: &Context) -> Planned<'_> {
    let (repository, id) = (cx.client.show_repository(cx.fields.text("of-repository")).await?, cx.fields.text("id"));
    let mut disks = cx.client.list_backups(&repository.name).await?;
    disks.retain(|disk| disk.guests.iter().any(|guest| guest.id == id));
    let backup = disks.iter().flat_map(|disk| &disk.guests).find(|guest| guest.id == id);
    let backup = backup.ok_or_else(|| ApiError::not_found("backup of a guest", id))?;
    let mut form = Form::new(cx, format!("Restore guest {}", backup.guest), "virt restore").of(id);
    form.back = Some(route!("/backups/{}", repository.name));
    form.option("from", &repository.place);
    form.option("key-file", &repository.key_file);
    let (date, volumes) =
        (words::date(backup.made_at_millis), Vec::from_iter(disks.iter().map(|disk| disk.volume.as_str())));
    form.text(&format!(
        "Its disks of {date} ({}) become new volumes, and it is defined on a host, but not started. No guest, volume or file is replaced.",
        volumes.join(", ")
    ));
    if backup.damaged {
        form.callout(
            Tone::Bad,
            "The backup of one of its disks is missing or damaged, so the restore will probably fail.",
        );
    }
    let hosts = cx.status.nodes.iter().filter(|node| node.answers && !node.witness);
    let node = form.one_name("host", "Host", &Vec::from_iter(hosts.map(|node| node.name.clone())));
    let field = |hint| input("name", "Name of a copy", hint);
    let name = match cx.status.guests.iter().any(|guest| guest.name == backup.guest) {
        true => form.optional(field(
            "A guest still has the old name, so restore a copy. It gets a new UUID, MAC addresses and volume names.",
        )),
        false => form.optional(field(
            "Leave it empty to restore the guest itself. A copy gets a new UUID, MAC addresses and volume names.",
        )),
    };
    let suffix =
        form.optional(input("suffix", "Suffix of the volumes", "If their names are taken, for example -restored."));
    let (pool, policy) = super::volumes::placement(cx, &mut form, "(The default pool)");
    let instant = form.checkbox("instant", super::backups::INSTANT);
    let allow_plain = disks.iter().any(|disk| disk.was_encrypted)
        && form.checkbox(
            "allow-plain",
            "Continue if the pool and the policy do not encrypt, although the originals were encrypted.",
        );
    let request = RestoreGuest { node, name, suffix, pool, policy, instant, allow_plain };
    form.runs(async move {
        let job = cx.client.restore_guest(&repository.name, id, &request).await?;
        let job = cx.client.show_job(&job.id).query(&WaitQuery { wait: CHECKS_SECONDS }).await.unwrap_or(job);
        if let Some(error) = job.error {
            // The user has seen the failure, so health need not report it.
            drop(cx.client.dismiss_job(&job.id).await);
            return Err(error.into());
        }
        let state = if job.state == JobState::Succeeded { "is defined" } else { "is being restored" };
        Ok(Outcome::at("/jobs", format!("{} {state} on {}", job.subject, request.node.unwrap_or_default())))
    })
}
