//! Everything that changes the cluster.
//!
//! One function describes an action for the current input: its form, its consequences, its command and its requests. The form
//! and its submission both call it, so what runs is what was shown.

pub(crate) mod backups;
pub(crate) mod grants;
pub(crate) mod hosts;
pub(crate) mod identities;
pub(crate) mod jobs;
pub(crate) mod membership;
pub(crate) mod notifications;
mod plan;
pub(crate) mod pools;
mod retention;
pub(crate) mod selection;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod volume_settings;
pub(crate) mod volumes;

use crate::context::Context;
use crate::fields::invalid;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, callout, command};
use maud::html;
use plan::Plan;
pub(crate) use plan::{Action, Outcome};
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
    selection::SNAPSHOT,
    selection::SET_POLICY,
    selection::DELETE,
    volume_settings::RENAME,
    volume_settings::LABEL,
    volume_settings::MOVE,
    volume_settings::SET_ADDRESS,
    volume_settings::FLATTEN,
    volume_settings::LOCK,
    volume_settings::SCHEDULE,
    volume_settings::RELEASE,
    volume_settings::FENCE,
    volume_settings::UNFENCE,
    grants::ADD,
    grants::REMOVE,
    grants::ADD_DEFAULT,
    grants::REMOVE_DEFAULT,
    grants::SET_DEFAULT,
    identities::CREATE_CLIENT,
    identities::ROTATE_CLIENT,
    identities::RETIRE_CLIENT,
    identities::REVOKE_CLIENT,
    identities::DELETE_CLIENT,
    identities::CREATE_TOKEN,
    identities::REVOKE_TOKEN,
    identities::CREATE_TENANT,
    identities::CHANGE_TENANT,
    identities::DELETE_TENANT,
    backups::ADD_REPOSITORY,
    backups::REMOVE_REPOSITORY,
    backups::BACK_UP,
    backups::RESTORE,
    backups::CREATE_SCHEDULE,
    backups::CHANGE_SCHEDULE,
    backups::RUN_SCHEDULE,
    backups::VERIFY_SCHEDULE,
    backups::DELETE_SCHEDULE,
    jobs::SCRUB,
    jobs::PAUSE,
    jobs::RESUME,
    jobs::CANCEL,
    jobs::DISMISS,
    settings::OF_VOLUME,
    settings::OF_POOL,
    settings::RESERVABLE,
    settings::ROTATE_KEY,
    settings::HOLD,
    settings::FINALIZE,
    settings::SUPPORT_BUNDLE,
    membership::ADD,
    membership::REMOVE,
    membership::SET_CLASS,
    membership::SHUT_DOWN,
    membership::CONFIRM_HISTORY,
    notifications::ADD,
    notifications::TEST,
    notifications::REMOVE,
    notifications::MUTE,
    notifications::UNMUTE,
];

/// The fields that name the object of an action. A form passes them on.
const SUBJECTS: [&str; 10] =
    ["grantee", "of-repository", "id", "subject", "volume", "snapshot", "node", "device", "of-pool", "of-policy"];

/// What a request for an action leads to.
pub(crate) enum Step {
    /// The form, and why its submission failed.
    Form(Page, Option<ClientError>),
    Done {
        outcome: Outcome,
        command: String,
        back: String,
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
        Ok(outcome) => Step::Done { outcome, command: plan.command.text(), back: plan.back },
        Err(error) => Step::Form(page, Some(error)),
    })
}

/// The consent to a move to a weaker pool, and whether it was given.
fn less_redundancy(cx: &Context) -> (maud::Markup, bool) {
    let (name, label) = ("allow-less-redundancy", "Move data even to a pool that tolerates fewer failures");
    (crate::view::form::checkbox(&cx.fields, name, label), cx.fields.is_set(name))
}

fn form(cx: &Context, action: &Action, plan: &Plan<'_>) -> Page {
    // Every page says so above the form.
    let is_blocked = !cx.has_quorum;
    let body = html! {
        form.card.action method="post" action={ "/actions/" (action.name) } data-live {
            input type="hidden" name="csrf" value=(cx.csrf);
            input type="hidden" name=(crate::submissions::FIELD) value=(cx.env.random());
            @for name in SUBJECTS {
                @for value in cx.fields.all(name) { input type="hidden" name=(name) value=(value) data-key=(value); }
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
                button #submit class=(if plan.loss.is_some() { "danger" } else { "primary" }) disabled[is_blocked] { (action.label) }
                a.button href=(plan.back) { "Cancel" }
            }
        }
    };
    Page { section: action.section, title: plan.title.clone(), tools: html! {}, body }
}
