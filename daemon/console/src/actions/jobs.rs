//! Starting, pausing and canceling background work.

use super::plan::{Action, Command, Plan, Planned, plain_action};
use crate::context::Context;
use crate::fields::invalid;
use crate::view::layout::Section;
use maud::html;
use xsan_api::{JobKind, PauseJob, Role};

pub(crate) const SCRUB: Action =
    Action::new("start-scrub", "Start scrub", Role::Operator, Section::Jobs, |cx| Box::pin(scrub(cx)));
pub(crate) const PAUSE: Action =
    Action::new("pause-job", "Pause", Role::Operator, Section::Jobs, |cx| Box::pin(pause(cx, true)));
pub(crate) const RESUME: Action =
    Action::new("resume-job", "Resume", Role::Operator, Section::Jobs, |cx| Box::pin(pause(cx, false)));
pub(crate) const CANCEL: Action =
    Action::new("cancel-job", "Cancel job", Role::Operator, Section::Jobs, |cx| Box::pin(cancel(cx)));
pub(crate) const DISMISS: Action = plain_action!(
    "dismiss-job",
    "Dismiss job",
    dismiss_job,
    Jobs,
    Plain {
        field: "id",
        title: "Dismiss a failed job",
        command: "job dismiss",
        effect: Effect::Harmless(
            "Health no longer reports the failure. The job is not repeated, and stays in the history."
        ),
        done: "the job is no longer reported as a problem",
    }
);

const JOBS: &str = "/jobs";

async fn scrub(cx: &Context) -> Planned<'_> {
    let form = html! { p { "All nodes verify and repair their disks, more slowly while guests need them. An admin's scrub also reads the cold tiers, for which an S3 provider may charge." } };
    Ok(Plan::new("Start a scrub", form, Command::new("scrub start"), JOBS, async move {
        let silent = cx.client.start_scrub().await?.silent;
        Ok(if silent.is_empty() {
            "scrub started".to_owned()
        } else {
            format!("scrub started except on {}", silent.join(", "))
        })
    }))
}

async fn pause(cx: &Context, paused: bool) -> Planned<'_> {
    let job = cx.fields.text("id");
    let (noun, effect) = match job {
        "moves" => (
            "rebalancing",
            "No data is rebalanced and no new rebuild starts until you resume it. Running rebuilds and repairs continue.",
        ),
        "fetch" => ("instant copies", "Their volumes keep depending on their sources until you resume them."),
        _ => ("scrubbing", "Damage on the disks is found only by reads until you resume it."),
    };
    let (title, verb) = if paused { ("Pause", "pause") } else { ("Resume", "resume") };
    Ok(Plan::new(
        format!("{title} {noun}"),
        html! { @if paused { p { (effect) } } },
        Command::new("job").argument(verb).argument(job),
        JOBS,
        async move {
            cx.client.pause_job(job, &PauseJob { paused }).await?;
            Ok(format!("{noun} {verb}d"))
        },
    ))
}

async fn cancel(cx: &Context) -> Planned<'_> {
    let job = cx.client.show_job(cx.fields.text("id")).await?;
    let effect = match job.kind {
        _ if !job.cancelable => {
            return Err(invalid(format!("the job cannot be canceled; its state is {}", job.state.in_text()), ""));
        }
        JobKind::Restore => "The incomplete volume is deleted. The backup stays.",
        JobKind::Backup => "Earlier backups stay.",
        JobKind::Flatten => "The volume stays a clone, and keeps what it has copied.",
        JobKind::Move => "The volume moves back to its former pool.",
        JobKind::Drain | JobKind::RemoveDevice | JobKind::Scrub => {
            cx.require(Role::Admin)?;
            "The cluster rebalances data back onto the disks."
        }
    };
    let title = format!("Cancel the {} of {}", job.kind.in_text(), job.subject);
    Ok(Plan::new(title, html! { p { (effect) } }, Command::new("job cancel").argument(&job.id), JOBS, async move {
        cx.client.cancel_job(&job.id).await?;
        Ok("the job is stopping".to_owned())
    }))
}
