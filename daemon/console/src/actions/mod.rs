//! Everything that changes the cluster.
//!
//! One function describes an action for the current input: its form, its consequences, its command and its requests. The form
//! and its submission both call it, so what runs is what was shown.

pub(crate) mod hosts;
mod plan;
pub(crate) mod pools;
pub(crate) mod snapshots;
pub(crate) mod volumes;

use crate::context::Context;
use crate::fields::invalid;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, callout, command};
use maud::html;
pub(crate) use plan::Action;
use plan::{Outcome, Plan};
use xsan_api::ApiError;
use xsan_api::client::ClientError;
use xsan_types::ErrorKind;

const ALL: &[Action] = &[
    volumes::CREATE,
    volumes::RESIZE,
    volumes::SET_POLICY,
    volumes::DELETE,
    volumes::RESTORE,
    volumes::PURGE,
    snapshots::CREATE,
    snapshots::CLONE,
    snapshots::ROLL_BACK,
    snapshots::DELETE,
    hosts::BEGIN_MAINTENANCE,
    hosts::END_MAINTENANCE,
    hosts::DRAIN,
    hosts::CANCEL_DRAIN,
    hosts::ADD_DISK,
    hosts::REPLACE_DISK,
    hosts::REMOVE_DISK,
    pools::CREATE,
    pools::SET_POLICY,
    pools::DELETE,
    pools::CREATE_POLICY,
    pools::CHANGE_POLICY,
    pools::DELETE_POLICY,
];

/// The fields that name the object of an action. A form passes them on.
const SUBJECTS: [&str; 7] = ["id", "volume", "snapshot", "node", "device", "of-pool", "of-policy"];

/// What a request for an action leads to.
pub(crate) enum Step {
    /// The form, and why its submission failed.
    Form(Page, Option<ClientError>),
    Done {
        message: String,
        command: String,
        next: String,
    },
}

pub(crate) async fn serve(cx: &Context, name: &str, is_submitted: bool) -> Result<Step, ClientError> {
    let action = ALL.iter().find(|action| action.name == name);
    let action = action.ok_or_else(|| ApiError::new(ErrorKind::NotFound, "there is no such action", ""))?;
    cx.require(action.role)?;
    let plan = (action.plan)(cx).await?;
    let page = form(cx, action, &plan);
    if !is_submitted {
        return Ok(Step::Form(page, None));
    }
    if let Some(loss) = plan.loss.as_ref().filter(|loss| cx.fields.text("confirm") != loss.name) {
        let error = invalid("not confirmed; nothing was changed", &format!("type `{}` to confirm", loss.name));
        return Ok(Step::Form(page, Some(error)));
    }
    Ok(match plan.run.await {
        Ok(Outcome { message, next }) => Step::Done { message, command: plan.command.text(), next },
        Err(error) => Step::Form(page, Some(error)),
    })
}

fn form(cx: &Context, action: &Action, plan: &Plan<'_>) -> Page {
    let body = html! {
        form.card.action method="post" action={ "/actions/" (action.name) } data-live {
            input type="hidden" name="csrf" value=(cx.csrf);
            @for name in SUBJECTS {
                @if cx.fields.is_set(name) { input type="hidden" name=(name) value=(cx.fields.text(name)); }
            }
            div #inputs { (plan.form) }
            @if let Some(loss) = &plan.loss {
                div #loss {
                    (callout(Tone::Bad, html! { p { strong { "What is lost" } } p { (loss.text) } }))
                    div.field {
                        label for="confirm" { "Type " code { (loss.name) } " to confirm" }
                        input #confirm type="text" name="confirm" required autocomplete="off" autocapitalize="off" spellcheck="false";
                    }
                }
            }
            div #command { h2 { "Equivalent command" } (command(&plan.command.text())) }
            div #buttons .tools {
                button #submit class=(if plan.loss.is_some() { "danger" } else { "primary" }) { (action.label) }
                a.button href=(plan.back) { "Cancel" }
            }
        }
    };
    Page { section: action.section, title: plan.title.clone(), tools: html! {}, body }
}
