//! Failovers, handovers and drills of many guests.

use super::form::{Form, input};
use super::plan::{Outcome, Planned, actions};
use crate::context::Context;
use crate::view::recovery;
use crate::view::widgets::{Tone, failure};
use xsan_api::client::ClientError;
use xsan_api::text::in_words;
use xsan_api::values::{seconds, time_before};
use xsan_api::{DrillSchedule, RecoveryKind, StartRecovery};

actions! {
    Sites {
        FAIL_OVER = "fail-over", "Fail over", start_recovery => fail_over();
        HAND_OVER = "hand-over", "Hand over", start_recovery => hand_over();
        DRILL = "drill", "Run drill", start_recovery => drill();
        SCHEDULE = "schedule-drill", "Schedule drill", set_drill_schedule => schedule();
        UNSCHEDULE = "remove-drill-schedule", "Remove schedule", set_drill_schedule => unschedule();
    }
}

fn ask_names(form: &mut Form<'_>, label: &str) -> Vec<String> {
    let names = form.optional(input("names", label, "Separated by commas. The default is all of them.").omitted());
    let names = crate::fields::items(&names.unwrap_or_default());
    names.iter().for_each(|name| form.argument(name));
    names
}

fn ask_time(cx: &Context, form: &mut Form<'_>) -> Result<Option<u64>, ClientError> {
    let hint = "To avoid the data of an attack: a time in UTC, such as 2027-01-08 14:00, or how long ago, such as 6h.";
    form.parsed_if_set(input("before", "Use recovery points before", hint), |text| time_before(text, cx.now_millis))
}

/// Shows the plan for the present input, and starts the job.
async fn planned<'a>(cx: &'a Context, mut form: Form<'a>, request: Result<StartRecovery, ClientError>) -> Planned<'a> {
    if let Ok(request) = &request {
        match cx.client.start_recovery(&StartRecovery { dry_run: true, ..request.clone() }).await {
            Ok(plan) => {
                plan.job
                    .iter()
                    .for_each(|_| form.callout(Tone::Busy, &format!("This {} is already running.", plan.kind)));
                plan.warnings.iter().for_each(|warning| form.callout(Tone::Warning, warning));
                form.show(recovery::items(cx, &plan));
                if request.force {
                    let oldest = plan.items.iter().filter_map(|item| item.data_millis).min().unwrap_or(cx.now_millis);
                    let age = in_words(cx.now_millis.saturating_sub(oldest) / 1000);
                    form.loses(
                        "failover",
                        format!("The data is up to {age} old. Later writes stay at the other site."),
                    );
                }
            }
            Err(error) => {
                form.show(failure(&error));
                // What has no plan was not confirmed.
                return form.runs(async { Err::<String, _>(error) });
            }
        }
    }
    form.runs(async move {
        let started = cx.client.start_recovery(&request?).await?;
        let page = started.job.map_or_else(|| "/sites".to_owned(), |job| recovery::page_of(&job));
        Ok(Outcome::at(page, format!("the {} has begun", started.kind)))
    })
}

async fn fail_over(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Fail over to this site", "replication failover");
    form.text("This site becomes the primary of the groups, and starts their guests in their order.");
    let names = ask_names(&mut form, "Groups");
    let force = form.checkbox("force", "The other site is lost: do not wait for its last changes");
    let before = if force { ask_time(cx, &mut form) } else { Ok(None) };
    let request = |before_millis| StartRecovery {
        kind: RecoveryKind::Failover,
        names,
        force,
        before_millis,
        ..Default::default()
    };
    planned(cx, form, before.map(request)).await
}

async fn hand_over(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Hand over to the other site", "replication handover");
    form.text("The guests of the groups are shut down, and the other site takes over with their last changes.");
    let names = ask_names(&mut form, "Groups");
    let hint = "A guest that takes longer stays at this site. The default is 5m.";
    let wait = form.parsed_if_set(input("wait", "Time to shut down", hint), seconds);
    let request =
        |wait_seconds| StartRecovery { kind: RecoveryKind::Handover, names, wait_seconds, ..Default::default() };
    planned(cx, form, wait.map(request)).await
}

fn ask_drill(cx: &Context, form: &mut Form<'_>) -> Result<StartRecovery, ClientError> {
    form.text("Copies of the guests start on an isolated network, and are deleted when their guest agents have responded. Replication continues.");
    let schedules = Vec::from_iter(cx.status.backup_schedules.iter().map(|it| it.name.clone()));
    let backup_schedule = form.any_name("backups", "Backup schedule", None, "None: use the replicas", &schedules);
    let names = ask_names(form, if backup_schedule.is_some() { "Guests" } else { "Groups" });
    let hint = "An isolated network of libvirt that all hosts have. By default, copies reach only those of their host.";
    let network = form.optional(input("network", "Network", hint));
    let wait_seconds = form.parsed_if_set(input("wait", "Time to boot", "The default is 5m."), seconds)?;
    Ok(StartRecovery { kind: RecoveryKind::Drill, names, backup_schedule, network, wait_seconds, ..Default::default() })
}

async fn drill(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Run a drill", "drill run");
    let request = ask_drill(cx, &mut form);
    let before = if cx.fields.is_set("backups") { Ok(None) } else { ask_time(cx, &mut form) };
    planned(cx, form, request.and_then(|request| Ok(StartRecovery { before_millis: before?, ..request }))).await
}

async fn schedule(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Schedule a drill", "drill schedule");
    let drill = ask_drill(cx, &mut form);
    let every = form.parsed(input("every", "Interval", "Health reports a drill that has failed.").or("1w"), seconds);
    form.runs(async move {
        let schedule = DrillSchedule { drill: drill?, every_seconds: every?, last_millis: 0 };
        cx.client.set_drill_schedule(&schedule).await?;
        Ok(format!("the drill of the {} is scheduled", schedule.subject()))
    })
}

async fn unschedule(cx: &Context) -> Planned<'_> {
    let drill = StartRecovery { backup_schedule: cx.fields.optional("id"), ..Default::default() };
    let schedule = DrillSchedule { drill, ..Default::default() };
    let mut form =
        Form::new(cx, format!("Remove the schedule of the drill of the {}", schedule.subject()), "drill schedule");
    form.option("backups", &schedule.drill.backup_schedule);
    form.flag("remove", true);
    form.sends(cx.client.set_drill_schedule(&schedule), "the schedule is removed".to_owned())
}
