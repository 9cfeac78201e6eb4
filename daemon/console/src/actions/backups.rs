//! Repositories, backups, restores and backup schedules.

use super::plan::{Action, Command, Plan, Planned, done, plain_action};
use super::retention::Retention;
use super::selection::Selection;
use super::volumes::NAME_HINT;
use crate::context::Context;
use crate::fields::{self, invalid};
use crate::view::form::{Input, checkbox, choice, select, select_name};
use crate::view::layout::Section;
use crate::view::widgets::{Tone, callout};
use crate::view::words;
use maud::html;
use xsan_api::client::ClientError;
use xsan_api::text::exact_duration;
use xsan_api::{
    ApiError, BackupScheduleInfo, CreateBackup, CreateRepository, RestoreBackup, Role, SetBackupSchedule, VerifyDepth,
};

pub(crate) const ADD_REPOSITORY: Action =
    Action::new("add-repository", "Add repository", Role::Admin, Section::Backups, |cx| Box::pin(add_repository(cx)));
pub(crate) const REMOVE_REPOSITORY: Action = plain_action!(
    "remove-repository",
    "Remove repository",
    remove_repository,
    Backups,
    Plain {
        field: "of-repository",
        title: "Remove repository {}",
        command: "backup repository remove",
        effect: Effect::Harmless("Only the name is removed. The backups stay, and schedules continue."),
        done: "repository {} removed",
    }
);
pub(crate) const BACK_UP: Action =
    Action::new("back-up", "Back up", Role::Operator, Section::Backups, |cx| Box::pin(back_up(cx)));
pub(crate) const RESTORE: Action =
    Action::new("restore-backup", "Restore", Role::Operator, Section::Backups, |cx| Box::pin(restore(cx)));
pub(crate) const CREATE_SCHEDULE: Action =
    Action::new("create-schedule", "Create schedule", Role::Admin, Section::Backups, |cx| Box::pin(set_schedule(cx)));
pub(crate) const CHANGE_SCHEDULE: Action =
    Action::new("change-schedule", "Change schedule", Role::Admin, Section::Backups, |cx| Box::pin(set_schedule(cx)));
pub(crate) const RUN_SCHEDULE: Action = plain_action!(
    "run-schedule",
    "Run now",
    run_backup_schedule,
    Backups,
    Plain {
        field: "id",
        title: "Run schedule {}",
        command: "backup schedule run",
        effect: Effect::Harmless("Like every run, it also deletes the backups that the schedule no longer keeps."),
        done: "a run of schedule {} is requested",
    }
);
pub(crate) const VERIFY_SCHEDULE: Action = plain_action!(
    "verify-schedule",
    "Verify now",
    verify_backup_schedule,
    Backups,
    Plain {
        field: "id",
        title: "Verify the backups of {}",
        command: "backup schedule verify",
        effect: Effect::Harmless("A full verification reads all data of the schedule's backups from the repository."),
        done: "a verification of schedule {} is requested",
    }
);
pub(crate) const DELETE_SCHEDULE: Action = plain_action!(
    "delete-schedule",
    "Delete schedule",
    delete_backup_schedule,
    Backups,
    Plain {
        field: "id",
        title: "Delete schedule {}",
        command: "backup schedule remove",
        effect: Effect::Loss("Its volumes are no longer backed up. Existing backups stay."),
        done: "schedule {} deleted",
    }
);

const BACKUPS: &str = "/backups";

async fn add_repository(cx: &Context) -> Planned<'_> {
    let input = &cx.fields;
    let key_hint = "A file with a passphrase or random text, at this path on every host. Encrypted volumes need one. Keep a copy elsewhere.";
    let form = html! {
        (Input::required("name", "Name", NAME_HINT).render(input))
        (Input::required("place", "Location", "A directory that every host has mounted, or s3://BUCKET/PREFIX. It may already have backups.").render(input))
        (Input::optional("key-file", "Key file", key_hint).render(input))
    };
    let command =
        Command::new("backup repository add").input(input.text("name"), "NAME").input(input.text("place"), "PLACE");
    Ok(Plan::new(
        "Add a backup repository",
        form,
        command.option("key-file", input.text("key-file")),
        BACKUPS,
        async move {
            let request = CreateRepository {
                name: input.name("name")?,
                place: input.text("place").to_owned(),
                key_file: input.optional("key-file"),
            };
            cx.client.add_repository(&request).await?;
            Ok(format!("repository {} added", request.name))
        },
    ))
}

fn no_repository(needs_key: bool) -> ClientError {
    let message = if needs_key {
        "an encrypted volume needs a repository with a key file, and there is none"
    } else {
        "there is no backup repository"
    };
    invalid(message, "an admin can add one on the page Backups")
}

async fn back_up(cx: &Context) -> Planned<'_> {
    let volumes = Selection::of(cx)?;
    volumes.0.iter().try_for_each(|name| cx.status.volume(name)?.check_complete())?;
    let needs_key = volumes.0.iter().any(|name| cx.status.volume(name).is_ok_and(|it| it.encryption.is_on()));
    let usable: Vec<String> =
        cx.repositories().await?.into_iter().filter(|it| it.encrypted || !needs_key).map(|it| it.name).collect();
    let (control, repository) =
        choice(&cx.fields, "repository", "Repository", &usable).ok_or_else(|| no_repository(needs_key))?;
    let form = html! {
        (control)
        p.muted { "The guest keeps running. The job keeps one snapshot, so that the next backup sends only the changes." }
        @if volumes.0.len() > 1 { p.muted { "Each volume has its own job. For backups of one instant, create a schedule." } }
    };
    let command = volumes.command(|name| Command::new("job backup").argument(name).option("to", &repository));
    let back = if volumes.0.len() > 1 { "/jobs".to_owned() } else { volumes.back() };
    Ok(Plan::new(format!("Back up {volumes}"), form, command, back, async move {
        let request = &CreateBackup { repository, snapshot: None };
        volumes.each(|name| cx.client.back_up_volume(&name, request)).await?;
        Ok(format!("the backup of {volumes} has started"))
    }))
}

async fn restore(cx: &Context) -> Planned<'_> {
    let (input, repository) = (&cx.fields, cx.fields.text("of-repository"));
    let backup = cx.client.show_backup(repository, input.text("id")).await?;
    let command =
        Command::new("job restore").argument(&backup.id).input(input.text("name"), "NAME").option("from", repository);
    Ok(Plan {
        title: format!("Restore a backup of {}", backup.volume),
        form: html! {
            p { "The content of " (words::date(backup.made_at_millis)) " becomes a new volume of " (words::bytes(Some(backup.size))) ". No existing volume is changed." }
            @if backup.damaged { (callout(Tone::Bad, html! { p { "A verification has found this backup damaged, so the restore will probably fail." } })) }
            (Input::required("name", "Name of the new volume", NAME_HINT).render(input))
            (select_name("pool", "Pool", input.text("pool"), "(The default pool)", &cx.pool_names()))
            (select_name("policy", "Policy", input.text("policy"), "The pool's policy", &cx.policy_names()))
            @if backup.was_encrypted { p.muted { "It is encrypted, because the original is or may have been." } } @else { (checkbox(input, "encrypt", "Encrypt it. This cannot be turned off.")) }
        },
        loss: None,
        command: command
            .option("pool", input.text("pool"))
            .option("policy", input.text("policy"))
            .flag("encrypt", input.is_set("encrypt")),
        back: route!("/backups/{}", repository),
        run: Box::pin(async move {
            let (name, pool, policy) = (input.name("name")?, input.optional("pool"), input.optional("policy"));
            let request =
                RestoreBackup { name, pool, policy, encrypt: input.is_set("encrypt"), ..RestoreBackup::default() };
            cx.client.restore_backup(repository, input.text("id"), &request).await?;
            // The page of the volume would vanish if the job fails.
            done(format!("the restore to volume {} has started", request.name), "/jobs")
        }),
    })
}

fn selected(cx: &Context) -> Result<&BackupScheduleInfo, ApiError> {
    let name = cx.fields.text("id");
    cx.status
        .backup_schedules
        .iter()
        .find(|it| it.name == name)
        .ok_or_else(|| ApiError::not_found("backup schedule", name))
}

fn time_of_day(text: &str) -> Result<u32, ClientError> {
    let numbers =
        text.split_once(':').and_then(|(hour, minute)| hour.parse::<u32>().ok().zip(minute.parse::<u32>().ok()));
    let valid = numbers.filter(|(hour, minute)| *hour < 24 && *minute < 60);
    valid
        .map(|(hour, minute)| hour * 3600 + minute * 60)
        .ok_or_else(|| invalid("invalid time of day", "use a time such as 02:30"))
}

async fn set_schedule(cx: &Context) -> Planned<'_> {
    let (input, repositories) = (&cx.fields, cx.repositories().await?);
    let old = input.is_set("id").then(|| selected(cx)).transpose()?;
    let names: Vec<String> = repositories.iter().map(|it| it.name.clone()).collect();
    let (control, chosen) = match old {
        Some(old) => (
            select_name(
                "repository",
                "Repository",
                input.text("repository"),
                &format!("Unchanged: {}", old.place),
                &names,
            ),
            input.text("repository").to_owned(),
        ),
        None => choice(input, "repository", "Repository", &names).ok_or_else(|| no_repository(false))?,
    };
    let repositories_lack_key = repositories.iter().any(|it| !it.encrypted);
    let repository = repositories.into_iter().find(|it| it.name == chosen);
    let (place, key_file) =
        repository.map(|it| (it.place.unwrap_or_default(), it.key_file.unwrap_or_default())).unzip();
    let may_be_plain = repositories_lack_key || old.is_some_and(|old| old.key_file.is_none() && !old.allow_plain);
    let name = old.map_or(input.text("name"), |old| &old.name);
    let had_all_guests = old.is_some_and(|old| old.all_guests);
    let all_guests = input.or("scope", if had_all_guests { "guests" } else { "volumes" }) == "guests";
    let listed = old.filter(|_| !had_all_guests).map(|old| old.volumes.join(", ")).unwrap_or_default();
    let volumes = if all_guests { String::new() } else { input.or("volumes", &listed).to_owned() };
    let were_excluded = old.map(|old| old.excluded_guests.join(", ")).unwrap_or_default();
    let excluded = input.or("exclude", &were_excluded).to_owned();
    let excluded_guests: Option<Vec<String>> = (all_guests && excluded != were_excluded)
        .then(|| excluded.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect());
    // What is unchanged is not sent, so the form also works in a cluster that cannot verify yet.
    let (was_every, was_depth) = match old.map(|old| old.verification.as_ref()) {
        None => ("1w".to_owned(), VerifyDepth::Quick),
        Some(None) => ("never".to_owned(), VerifyDepth::Quick),
        Some(Some(it)) => (exact_duration(it.every_seconds.into()), it.depth),
    };
    let verify_every = input.or("verify-every", &was_every).to_owned();
    let is_full = input.or("verify-depth", &was_depth.to_string()) == "full";
    let depth = if is_full { VerifyDepth::Full } else { VerifyDepth::Quick };
    let verify_depth = Some(depth).filter(|depth| *depth != was_depth && verify_every != "never");
    let new_verify_every = Some(verify_every.clone()).filter(|every| *every != was_every);
    let every =
        input.or("every", &old.map_or("1d".to_owned(), |old| exact_duration(old.every_seconds.into()))).to_owned();
    let at_hint = match old.and_then(|old| old.at_seconds) {
        Some(at) => format!("Leave it empty to keep {}.", words::time_of_day(at)),
        None => "For example 02:30.".to_owned(),
    };
    let retention = Retention::new(
        input,
        old.map_or([3, 7, 4], |it| [it.keep, it.daily, it.weekly]),
        old.and_then(|it| it.time_zone.as_deref()),
    );
    let form = html! {
        @if old.is_none() { (Input::required("name", "Name", NAME_HINT).render(input)) }
        (select("scope", "Back up", if all_guests { "guests" } else { "volumes" }, &[("volumes", "These volumes"), ("guests", "All guests, including future ones")]))
        (Input::optional("volumes", "Volumes", "Their names, separated by commas. They are backed up from one instant. Not used for all guests.").or(&volumes).render(input))
        (Input::optional("exclude", "Guests to omit", "Their names or numbers, separated by commas. Used only for all guests.").or(&excluded).render(input))
        (control)
        @if may_be_plain { (checkbox(input, "allow-plain", "Without a key file, store encrypted volumes and TPMs in plain text")) }
        div.columns {
            (Input::required("every", "Interval", "For example 1h, 1d or 1w.").or(&every).render(input))
            (Input::optional("at", "Time of day", &at_hint).render(input))
        }
        (retention.form())
        p.muted { "Each run deletes the schedule's older backups beyond these numbers. If all three are 0, it deletes none." }
        div.columns {
            (Input::required("verify-every", "Time between verifications", "For example 1w, or never.").or(&verify_every).render(input))
            (select("verify-depth", "Verification", &depth.to_string(), &[("quick", "Quick: all data is present"), ("full", "Full: read every byte")]))
        }
    };
    let command =
        fields::items(&volumes).fold(Command::new("backup schedule set").input(name, "NAME"), Command::argument);
    let command = excluded_guests.iter().flatten().fold(command, |command, guest| command.option("exclude", guest));
    let command = command
        .flag("all-guests", all_guests)
        .flag("exclude-none", excluded_guests.as_ref().is_some_and(Vec::is_empty))
        .option("verify-every", new_verify_every.as_deref().unwrap_or_default())
        .option("verify-depth", &verify_depth.map(|depth| depth.to_string()).unwrap_or_default())
        .option("to", place.as_deref().unwrap_or_default())
        .option("key-file", key_file.as_deref().unwrap_or_default())
        .flag("no-key-file", old.is_some() && key_file.as_deref() == Some(""))
        .flag("allow-plain", input.is_set("allow-plain"))
        .option("every", &every)
        .option("at", input.text("at"));
    let title = if old.is_some() { format!("Change schedule {name}") } else { "Create a backup schedule".to_owned() };
    Ok(Plan::new(title, form, retention.options(command), BACKUPS, async move {
        if old.is_none() && cx.status.backup_schedules.iter().any(|it| it.name == name) {
            return Err(invalid(format!("schedule {name} already exists"), "choose another name"));
        }
        let [keep, daily, weekly] = retention.counts()?;
        let request = SetBackupSchedule {
            // An unchanged list keeps the volumes that are in the trash.
            volumes: (!all_guests && (had_all_guests || volumes != listed))
                .then(|| fields::items(&volumes).map(str::to_owned).collect()),
            all_guests: all_guests.then_some(true),
            excluded_guests,
            verify_every_seconds: match new_verify_every.as_deref() {
                Some("never") => Some(0),
                every => every.map(|every| fields::seconds("time between verifications", every)).transpose()?,
            },
            verify_depth,
            every_seconds: Some(fields::seconds("interval", &every)?),
            at_seconds: input.optional("at").as_deref().map(time_of_day).transpose()?,
            time_zone: retention.time_zone(),
            place,
            key_file,
            allow_plain: input.is_set("allow-plain").then_some(true),
            keep,
            daily,
            weekly,
            ..SetBackupSchedule::default()
        };
        cx.client.set_backup_schedule(name, &request).await?;
        Ok(format!("backup schedule {name} is set"))
    }))
}
