//! Repositories, backups, restores and backup schedules.

use super::form::{Form, NAME, input};
use super::plan::{Outcome, Planned, actions};
use super::retention;
use super::selection::Selection;
use super::volumes::page_of;
use crate::context::Context;
use crate::fields::{self, invalid, labelled};
use crate::view::widgets::Tone;
use crate::view::words;
use xsan_api::client::ClientError;
use xsan_api::text::exact_duration;
use xsan_api::values::{seconds_or_never, time_of_day};
use xsan_api::{
    ApiError, BackupScheduleInfo, ChangeSchedule, CreateBackup, CreateRepository, RestoreBackup, SetBackupSchedule,
    VerifyDepth,
};

actions! {
    Backups {
        ADD_REPOSITORY = "add-repository", "Add repository", add_repository => add_repository();
        REMOVE_REPOSITORY = "remove-repository", "Remove repository", remove_repository => remove_repository();
        BACK_UP = "back-up", "Back up", back_up_volume => back_up();
        RESTORE = "restore-backup", "Restore", restore_backup => restore();
        CREATE_SCHEDULE = "create-schedule", "Create schedule", set_backup_schedule => set_schedule();
        CHANGE_SCHEDULE = "change-schedule", "Change schedule", set_backup_schedule => set_schedule();
        RUN_SCHEDULE = "run-schedule", "Run now", run_backup_schedule => run_schedule();
        VERIFY_SCHEDULE = "verify-schedule", "Verify now", verify_backup_schedule => verify_schedule();
        DELETE_SCHEDULE = "delete-schedule", "Delete schedule", delete_backup_schedule => delete_schedule();
    }
}

pub(super) const INSTANT: &str = "Make it usable at once. It needs the repository until a job has copied all data.";

async fn add_repository(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Add a backup repository", "backup repository add");
    let name = form.required(NAME);
    let hint = "A directory that every host has mounted, or s3://BUCKET/PREFIX. It may already have backups.";
    let place = form.required(input("place", "Location", hint).argument());
    let hint = "A file with a passphrase or random text, at this path on every host. Encrypted volumes need one. Keep a copy elsewhere.";
    let key_file = form.optional(input("key-file", "Key file", hint));
    form.runs(async move {
        cx.client.add_repository(&CreateRepository { name: fields::name(&name)?, place, key_file }).await?;
        Ok(format!("repository {name} added"))
    })
}

async fn remove_repository(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("of-repository");
    let mut form = Form::new(cx, format!("Remove repository {name}"), "backup repository remove").of(name);
    form.text("Only the name is removed. The backups stay, and schedules continue.");
    form.sends(cx.client.remove_repository(name), format!("repository {name} removed"))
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
    let volumes = Selection::without_replicas(cx)?;
    volumes.0.iter().try_for_each(|name| cx.status.volume(name)?.check_complete())?;
    let needs_key = volumes.0.iter().any(|name| cx.status.volume(name).is_ok_and(|it| it.encryption.is_on()));
    let usable = cx.client.list_repositories().await?.into_iter().filter(|it| it.encrypted || !needs_key);
    let usable = Vec::from_iter(usable.map(|it| it.name));
    let mut form = Form::new(cx, format!("Back up {volumes}"), "job backup").of_each(&volumes.0);
    let repository = form.one_name("repository", "Repository", &usable).ok_or_else(|| no_repository(needs_key))?;
    form.option("to", [&repository]);
    form.note("The guest keeps running. The job keeps one snapshot, so that the next backup sends only the changes.");
    if volumes.0.len() > 1 {
        form.note("Each volume has its own job. For backups of one instant, create a schedule.");
        form.back = Some("/jobs".to_owned());
    }
    form.runs(async move {
        let request = &CreateBackup { repository, snapshot: None };
        volumes.each(|name| cx.client.back_up_volume(&name, request)).await?;
        Ok(format!("the backup of {volumes} has started"))
    })
}

async fn restore(cx: &Context) -> Planned<'_> {
    let (repository, id) = (cx.fields.text("of-repository"), cx.fields.text("id"));
    let backup = cx.client.show_backup(repository, id).await?;
    let mut form = Form::new(cx, format!("Restore a backup of {}", backup.volume), "job restore").of(&backup.id);
    form.back = Some(route!("/backups/{}", repository));
    let (date, size) = (words::date(backup.made_at_millis), words::bytes(backup.size));
    form.text(&format!("The content of {date} becomes a new volume of {size}. No existing volume is changed."));
    if backup.damaged {
        form.callout(Tone::Bad, "A verification has found this backup damaged, so the restore will probably fail.");
    }
    let name = form.required(NAME.labelled("Name of the new volume"));
    form.option("from", [repository]);
    let (pool, policy) = super::volumes::placement(cx, &mut form, "(The default pool)");
    if backup.was_encrypted {
        form.note("It is encrypted, because the original is or may have been.");
    }
    let encrypt = !backup.was_encrypted && form.checkbox("encrypt", "Encrypt it. This cannot be turned off.");
    let instant = form.checkbox("instant", INSTANT);
    form.runs(async move {
        let request =
            RestoreBackup { name: fields::name(&name)?, pool, policy, encrypt, instant, ..RestoreBackup::default() };
        cx.client.restore_backup(repository, id, &request).await?;
        if instant {
            return Ok(Outcome::at(page_of(&name), format!("volume {name} is ready, and is being restored")));
        }
        // The page of the volume would vanish if the job fails.
        Ok(Outcome::at("/jobs", format!("the restore to volume {name} has started")))
    })
}

async fn run_schedule(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Run schedule {name}"), "backup schedule run").of(name);
    form.text("Like every run, it also deletes the backups that the schedule no longer keeps.");
    form.sends(cx.client.run_backup_schedule(name), format!("a run of schedule {name} is requested"))
}

async fn verify_schedule(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Verify the backups of {name}"), "backup schedule verify").of(name);
    form.text("A full verification reads all data of the schedule's backups from the repository.");
    form.sends(cx.client.verify_backup_schedule(name), format!("a verification of schedule {name} is requested"))
}

async fn delete_schedule(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = Form::new(cx, format!("Delete schedule {name}"), "backup schedule remove").of(name);
    form.loses(name, "Its volumes are no longer backed up. Existing backups stay.");
    form.sends(cx.client.delete_backup_schedule(name), format!("schedule {name} deleted"))
}

async fn set_schedule(cx: &Context) -> Planned<'_> {
    let find = |name: &str| cx.status.backup_schedules.iter().find(|it| it.name == name);
    let old = cx.fields.optional("id").map(|id| find(&id).ok_or_else(|| ApiError::not_found("backup schedule", &id)));
    let old = old.transpose()?;
    let mut form = match old {
        Some(old) => Form::new(cx, format!("Change schedule {}", old.name), "backup schedule set").of(&old.name),
        None => Form::new(cx, "Create a backup schedule", "backup schedule set"),
    };
    let name = old.map_or_else(|| form.required(NAME), |old| old.name.clone());
    let mut request = SetBackupSchedule::default();
    ask_contents(&mut form, old, &mut request);
    ask_repository(cx, &mut form, old, &mut request).await?;
    let was_every = old.map_or("1d".to_owned(), |old| exact_duration(old.every_seconds.into()));
    let at_hint = match old.and_then(|old| old.at_seconds) {
        Some(at) => format!("Leave it empty to keep {}.", words::time_of_day(at)),
        None => "For example 02:30.".to_owned(),
    };
    let (every, at) = form.columns(|form| {
        let every = form.required(input("every", "Interval", "For example 1h, 1d or 1w.").or(&was_every));
        (every, form.parsed_if_set(input("at", "Time of day", &at_hint), time_of_day))
    });
    let counts = old.map_or([3, 7, 4, 0, 0], |it| it.rule().counts());
    let rule = retention::ask(&mut form, Some(&every), counts, old.and_then(|it| it.time_zone.as_deref()));
    form.note("Each run deletes the schedule's older backups beyond these numbers. If all are 0, it deletes none.");
    let verify_every = form.columns(|form| ask_verification(form, old, &mut request));
    form.runs(async move {
        if old.is_none() && find(&name).is_some() {
            return Err(invalid(format!("schedule {name} already exists"), "choose another name"));
        }
        let at_seconds = at?;
        let verify_every = verify_every.as_deref().map(seconds_or_never).transpose();
        let verify_every_seconds = labelled("Time between verifications", verify_every)?;
        let ChangeSchedule { every_seconds, keep, daily, weekly, monthly, yearly, time_zone } = rule?;
        let request = SetBackupSchedule {
            every_seconds,
            at_seconds,
            keep,
            daily,
            weekly,
            monthly,
            yearly,
            time_zone,
            verify_every_seconds,
            ..request
        };
        cx.client.set_backup_schedule(&name, &request).await?;
        Ok(format!("backup schedule {name} is set"))
    })
}

/// What a schedule backs up.
fn ask_contents(form: &mut Form<'_>, old: Option<&BackupScheduleInfo>, request: &mut SetBackupSchedule) {
    let had_all_guests = old.is_some_and(|old| old.all_guests);
    let scopes = [("volumes", "These volumes"), ("guests", "All guests, including future ones")];
    let all_guests =
        form.select("scope", "Back up", if had_all_guests { "guests" } else { "volumes" }, &scopes) == "guests";
    let listed = old.filter(|_| !had_all_guests).map_or_default(|old| old.volumes.join(", "));
    let hint = "Their names, separated by commas. They are backed up from one instant. Not used for all guests.";
    let volumes = form.optional(input("volumes", "Volumes", hint).or(&listed).omitted()).unwrap_or_default();
    let were_excluded = old.map_or_default(|old| old.excluded_guests.join(", "));
    let hint = "Their names or numbers, separated by commas. Used only for all guests.";
    let excluded =
        form.optional(input("exclude", "Guests to omit", hint).or(&were_excluded).omitted()).unwrap_or_default();
    if all_guests {
        request.all_guests = Some(true);
        request.excluded_guests = (excluded != were_excluded).then(|| fields::items(&excluded));
        form.option("exclude", request.excluded_guests.iter().flatten());
        form.flag("all-guests", true);
        form.flag("exclude-none", request.excluded_guests.as_ref().is_some_and(Vec::is_empty));
    } else {
        // An unchanged list keeps the volumes that are in the trash.
        request.volumes = (had_all_guests || volumes != listed).then(|| fields::items(&volumes));
        fields::items(&volumes).iter().for_each(|volume| form.argument(volume));
    }
}

async fn ask_repository(
    cx: &Context,
    form: &mut Form<'_>,
    old: Option<&BackupScheduleInfo>,
    request: &mut SetBackupSchedule,
) -> Result<(), ClientError> {
    let all = cx.client.list_repositories().await?;
    let unchanged = old.map(|old| format!("Unchanged: {}", old.place));
    let names = all.iter().map(|it| (&*it.name, &*it.name));
    let options = Vec::from_iter(unchanged.iter().map(|text| ("", &**text)).chain(names));
    let chosen =
        form.select("repository", "Repository", options.first().ok_or_else(|| no_repository(false))?.0, &options);
    if let Some(repository) = all.iter().find(|it| it.name == chosen) {
        form.option("to", &repository.place);
        form.option("key-file", &repository.key_file);
        form.flag("no-key-file", old.is_some() && repository.key_file.is_none());
        request.place = Some(repository.place.clone().unwrap_or_default());
        request.key_file = Some(repository.key_file.clone().unwrap_or_default());
    }
    if all.iter().any(|it| !it.encrypted) || old.is_some_and(|old| old.key_file.is_none() && !old.allow_plain) {
        let label = "Without a key file, store encrypted volumes and TPMs in plain text";
        request.allow_plain = form.checkbox("allow-plain", label).then_some(true);
    }
    Ok(())
}

/// Returns the text of the interval. What is unchanged is not sent.
fn ask_verification(
    form: &mut Form<'_>,
    old: Option<&BackupScheduleInfo>,
    request: &mut SetBackupSchedule,
) -> Option<String> {
    let (was_every, was_depth) = match old.map(|old| old.verification.as_ref()) {
        None => ("1w".to_owned(), VerifyDepth::Quick),
        Some(None) => ("never".to_owned(), VerifyDepth::Quick),
        Some(Some(it)) => (exact_duration(it.every_seconds.into()), it.depth),
    };
    let field = input("verify-every", "Time between verifications", "For example 1w, or never.");
    let every = form.required(field.or(&was_every).omitted());
    let depths = [("quick", "Quick: all data is present"), ("full", "Full: read every byte")];
    let is_full = form.select("verify-depth", "Verification", &was_depth.to_string(), &depths) == "full";
    let depth = if is_full { VerifyDepth::Full } else { VerifyDepth::Quick };
    request.verify_depth = Some(depth).filter(|depth| *depth != was_depth && every != "never");
    let every = Some(every).filter(|every| *every != was_every);
    form.option("verify-every", &every);
    form.option("verify-depth", request.verify_depth.map(|depth| depth.to_string()));
    every
}
