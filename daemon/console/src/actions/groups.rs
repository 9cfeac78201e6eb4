//! Creates, changes and deletes replication groups.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::fields::{self, invalid};
use xsan_api::client::ClientError;
use xsan_api::text::exact_duration;
use xsan_api::values::{count, seconds};
use xsan_api::{ChangeReplication, CreateReplication, ReplicationInfo, ReplicationRole};

actions! {
    Sites {
        CREATE = "create-group", "Create group", create_group => create();
        CHANGE = "change-group", "Change", change_group => change();
        DELETE = "delete-group", "Delete", delete_group => delete();
    }
}

const MEMBERS: [(&str, &str); 4] = [
    ("volumes", "These volumes"),
    ("label", "The volumes with a label, including future ones"),
    ("guest", "A guest, with its definition"),
    ("guests", "All guests, each in a group of its own"),
];

/// The group that the field `id` names, and a form for it that returns to its page.
pub(super) async fn selected<'a>(
    cx: &'a Context,
    title: &str,
    subcommand: &str,
) -> Result<(ReplicationInfo, Form<'a>), ClientError> {
    let group = cx.client.show_group(&fields::name(cx.fields.text("id"))?).await?;
    let mut form =
        Form::new(cx, format!("{title} group {}", group.name), &format!("replication {subcommand}")).of(&group.name);
    form.back = Some(route!("/sites/{}", group.name));
    Ok((group, form))
}

fn ask_members(cx: &Context, form: &mut Form<'_>, old: Option<&ReplicationInfo>) -> ChangeReplication {
    let mut request = ChangeReplication::default();
    let kind = match old {
        None => form.select("members", "Replicate", "volumes", &MEMBERS),
        Some(old) if old.all_guests => "guests".to_owned(),
        Some(old) => {
            let kind = old.label.as_ref().map(|_| "label").or(old.guest.as_ref().map(|_| "guest"));
            form.select("members", "Replicate", kind.unwrap_or("volumes"), &MEMBERS[..3])
        }
    };
    let blank = ReplicationInfo::default();
    let was = old.unwrap_or(&blank);
    match kind.as_str() {
        "label" => {
            let field = input("label", "Label", "For example app=shop.").or(was.label.as_deref().unwrap_or_default());
            request.label = Some(form.required(field));
        }
        "guest" => {
            let others =
                cx.status.guests.iter().map(|guest| &guest.name).filter(|name| was.guest.as_ref() != Some(*name));
            let guest = form.one_name("guest", "Guest", &Vec::from_iter(was.guest.iter().chain(others).cloned()));
            if guest.is_none() {
                form.note("No host has reported a guest.");
            }
            // A guest that is named again counts as defined here, which it may not be after a failover.
            request.guest = guest.filter(|guest| was.guest.as_ref() != Some(guest));
            form.option("guest", &request.guest);
        }
        "guests" => {
            let (excluded, hint) = (was.excluded_guests.join(", "), "Their names or numbers, separated by commas.");
            let text =
                form.optional(input("exclude", "Guests to omit", hint).or(&excluded).omitted()).unwrap_or_default();
            request.all_guests = old.is_none();
            request.excluded_guests = Some(fields::items(&text)).filter(|guests| *guests != was.excluded_guests);
            form.flag("all-guests", request.all_guests);
            form.option("exclude", request.excluded_guests.iter().flatten());
            form.flag("exclude-none", request.excluded_guests.as_ref().is_some_and(Vec::is_empty));
        }
        _ => {
            let (listed, hint) =
                (was.volumes.join(", "), "Their names, separated by commas. They are copied as of one instant.");
            request.volumes = Some(form.list(input("volumes", "Volumes", hint).or(&listed), "volume"));
        }
    }
    request
}

/// What the primary decides: the members and the times.
fn ask_settings(
    cx: &Context,
    form: &mut Form<'_>,
    old: Option<&ReplicationInfo>,
) -> Result<ChangeReplication, ClientError> {
    let members = ask_members(cx, form, old);
    let every = old.map_or_else(|| "60s".to_owned(), |old| exact_duration(old.every_seconds.into()));
    let warning = match old {
        Some(old) => format!("The age from which health warns is now {}.", exact_duration(old.warn_seconds.into())),
        None => "The age from which health warns. The default is twice the interval, plus 5m.".to_owned(),
    };
    let (every, warn) = form.columns(|form| {
        let every =
            form.parsed(input("every", "Interval", "The time between two recovery points.").or(&every), seconds);
        (every, form.parsed_if_set(input("warn-after", "Warn after", &warning), seconds))
    });
    Ok(ChangeReplication { every_seconds: Some(every?), warn_seconds: warn?, ..members })
}

async fn create(cx: &Context) -> Planned<'_> {
    let peers =
        Vec::from_iter(cx.client.list_sites().await?.into_iter().filter(|site| site.is_paired).map(|site| site.name));
    let mut form = Form::new(cx, "Create a replication group", "replication create");
    let name = form.required(NAME);
    let peer = form
        .one_name("to", "Site of the replica", &peers)
        .ok_or_else(|| invalid("no site is paired with this one", "invite one on the page Sites"))?;
    form.option("to", [&peer]);
    let settings = ask_settings(cx, &mut form, None);
    form.runs(async move {
        let group = cx
            .client
            .create_group(&CreateReplication { name: fields::name(&name)?, peer, settings: settings? })
            .await?;
        let skipped = String::from_iter(
            group
                .skipped_disks
                .iter()
                .map(|disk| format!("; disk {disk} is no volume of this cluster, and is omitted")),
        );
        Ok(Outcome::at(
            route!("/sites/{}", name),
            format!("group {name} created; its copy to {} has started{skipped}", group.peer),
        ))
    })
}

async fn change(cx: &Context) -> Planned<'_> {
    let (group, mut form) = selected(cx, "Change", "set").await?;
    let mut request = Ok(ChangeReplication::default());
    if group.role == ReplicationRole::Primary {
        request = ask_settings(cx, &mut form, Some(&group));
    } else {
        form.note("Only the primary can change the members and the interval.");
    }
    if !group.all_guests {
        form.text("While this site is the replica, it keeps recovery points for these periods.");
        let fields = [
            ("keep-days", "Days", group.keep_days),
            ("keep-months", "Months", group.keep_months),
            ("keep-years", "Years", group.keep_years),
        ];
        let [days, months, years] = form.columns(|form| {
            fields.map(|(name, label, old)| {
                form.parsed(input(name, label, "One point of each is kept.").or(&old.to_string()), count::<u32>)
                    .map(Some)
            })
        });
        request = request
            .and_then(|it| Ok(ChangeReplication { keep_days: days?, keep_months: months?, keep_years: years?, ..it }));
    }
    form.runs(async move {
        cx.client.change_group(&group.name, &request?).await?;
        Ok(format!("group {} changed", group.name))
    })
}

async fn delete(cx: &Context) -> Planned<'_> {
    let (ReplicationInfo { name, peer, all_guests, .. }, mut form) = selected(cx, "Delete", "delete").await?;
    let text = match all_guests {
        true => "New guests are no longer replicated. The groups of the present ones continue.".to_owned(),
        false => format!(
            "Its replication ends, and a new group would have to copy everything again. The volumes stay here and at site {peer}."
        ),
    };
    form.loses(&name, text);
    form.sends(cx.client.delete_group(&name), Outcome::at("/sites", format!("group {name} deleted at this site")))
}
