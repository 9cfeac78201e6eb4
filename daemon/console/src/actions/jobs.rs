//! Starting, pausing and canceling background work.

use super::form::Form;
use super::plan::{Planned, actions};
use crate::context::Context;
use crate::fields::invalid;
use xsan_api::{JobKind, PauseJob, Role};

actions! {
    Jobs {
        SCRUB = "start-scrub", "Start scrub", start_scrub => scrub();
        PAUSE = "pause-job", "Pause", pause_job => pause(true);
        RESUME = "resume-job", "Resume", pause_job => pause(false);
        CANCEL = "cancel-job", "Cancel job", cancel_job => cancel();
        DISMISS = "dismiss-job", "Dismiss job", dismiss_job => dismiss();
    }
}

async fn scrub(cx: &Context) -> Planned<'_> {
    let mut form = Form::new(cx, "Start a scrub", "scrub start");
    form.text(
        "All nodes verify and repair their disks, more slowly while guests need them. An admin's scrub also reads the cold \
         tiers, for which an S3 provider may charge.",
    );
    form.runs(async {
        let silent = cx.client.start_scrub().await?.silent.join(", ");
        Ok(if silent.is_empty() { "scrub started".to_owned() } else { format!("scrub started except on {silent}") })
    })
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
    let mut form = Form::new(cx, format!("{title} {noun}"), "job").of(verb).of(job);
    if paused {
        form.text(effect);
    }
    form.sends(cx.client.pause_job(job, &PauseJob { paused }), format!("{noun} {verb}d"))
}

async fn cancel(cx: &Context) -> Planned<'_> {
    let job = cx.client.show_job(cx.fields.text("id")).await?;
    let effect = match job.kind {
        _ if !job.cancelable => {
            return Err(invalid(format!("the job cannot be canceled; its state is {}", job.state.in_text()), ""));
        }
        JobKind::Restore => "The volumes that still lack data are deleted. The backup stays.",
        JobKind::Failover | JobKind::Handover => {
            "What is done stays, and promotions and starts that have begun continue."
        }
        JobKind::Drill => "The copies are deleted.",
        JobKind::Backup | JobKind::Snapshot => "Earlier recovery points stay.",
        JobKind::Flatten => "The volume stays a clone, and keeps what it has copied.",
        JobKind::Move => "The volume moves back to its former pool.",
        JobKind::Drain | JobKind::RemoveDevice | JobKind::Scrub => {
            cx.require(Role::Admin)?;
            "The cluster rebalances data back onto the disks."
        }
    };
    let mut form =
        Form::new(cx, format!("Cancel the {} of {}", job.kind.in_text(), job.subject), "job cancel").of(&job.id);
    form.text(effect);
    form.sends(cx.client.cancel_job(&job.id), "the job is stopping".to_owned())
}

async fn dismiss(cx: &Context) -> Planned<'_> {
    let id = cx.fields.text("id");
    let mut form = Form::new(cx, "Dismiss a failed job", "job dismiss").of(id);
    form.text("Health no longer reports the failure. The job is not repeated, and stays in the history.");
    form.sends(cx.client.dismiss_job(id), "the job is no longer reported as a problem".to_owned())
}
