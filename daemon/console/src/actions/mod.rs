//! Everything that changes the cluster.
//!
//! One function describes an action for the current input: its form, its consequences, its command and its requests. The form
//! and its submission both call it, so what runs is what was shown.

pub(crate) mod backups;
pub(crate) mod failover;
mod form;
pub(crate) mod grants;
pub(crate) mod groups;
pub(crate) mod guests;
pub(crate) mod hosts;
pub(crate) mod identities;
pub(crate) mod jobs;
pub(crate) mod membership;
pub(crate) mod notifications;
mod plan;
pub(crate) mod pools;
pub(crate) mod recoveries;
mod retention;
mod selection;
pub(crate) mod settings;
pub(crate) mod sites;
pub(crate) mod snapshots;
pub(crate) mod volume_settings;
pub(crate) mod volumes;

use crate::context::Context;
use crate::fields::invalid;
use crate::view::layout::Page;
use crate::view::widgets::{Tone, callout, command};
use form::Form;
use maud::html;
pub(crate) use plan::{Action, Outcome};
use xsan_api::client::ClientError;

const ALL: [&[Action]; 17] = [
    backups::ALL,
    failover::ALL,
    grants::ALL,
    groups::ALL,
    guests::ALL,
    hosts::ALL,
    identities::ALL,
    jobs::ALL,
    membership::ALL,
    notifications::ALL,
    pools::ALL,
    recoveries::ALL,
    settings::ALL,
    sites::ALL,
    snapshots::ALL,
    volume_settings::ALL,
    volumes::ALL,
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

/// The action whose form is at `path`.
pub(crate) fn at(path: &str) -> Option<&'static Action> {
    ALL.into_iter().flatten().find(|action| path.strip_prefix("/actions/") == Some(action.name))
}

pub(crate) async fn serve(cx: &Context, action: &Action) -> Result<Step, ClientError> {
    cx.require(action.role)?;
    let plan::Plan { form, run } = (action.plan)(cx).await?;
    let back = form.back.clone().unwrap_or_else(|| origin(cx, action));
    let page = render(cx, action, &form, &back);
    if !cx.is_submitted {
        return Ok(Step::Form(page, None));
    }
    if let Some(loss) = form.loss.as_ref().filter(|loss| cx.fields.text("confirm") != loss.name) {
        let error = invalid("not confirmed; nothing was changed", &format!("type `{}` to confirm", loss.name));
        return Ok(Step::Form(page, Some(error)));
    }
    Ok(match run.await {
        Ok(outcome) => Step::Done { outcome, command: form.command(), back },
        Err(error) => Step::Form(page, Some(error)),
    })
}

/// The page of the volume or the node that an action concerns, or else that of its section.
fn origin(cx: &Context, action: &Action) -> String {
    match (&Vec::from_iter(cx.fields.all("volume"))[..], cx.fields.optional("node")) {
        ([volume], _) => volumes::page_of(volume),
        ([_, ..], _) => "/volumes".to_owned(),
        ([], Some(node)) => route!("/hosts/{}", node),
        ([], None) => action.section.path().to_owned(),
    }
}

fn render(cx: &Context, action: &Action, form: &Form<'_>, back: &str) -> Page {
    // Every page says so above the form.
    let is_blocked = !cx.has_quorum;
    let body = html! {
        form.card.action method="post" action={ "/actions/" (action.name) } data-live {
            input type="hidden" name="csrf" value=(cx.csrf);
            input type="hidden" name=(crate::submissions::FIELD) value=(cx.env.random());
            @for name in SUBJECTS {
                @for value in cx.fields.all(name) { input type="hidden" name=(name) value=(value) data-key=(value); }
            }
            div #inputs { (form.body) }
            @if let Some(loss) = &form.loss {
                div #loss {
                    (callout(Tone::Bad, html! { p { strong { "What is lost" } } p { (loss.text) } }))
                    div.field {
                        label for="confirm" { "Type " code { (loss.name) } " to confirm" }
                        input #confirm type="text" name="confirm" required autocomplete="off" autocapitalize="off" spellcheck="false";
                    }
                }
            }
            div #command { h2 { "Equivalent command" } (command(&form.command())) }
            div #buttons .tools {
                button #submit class=(if form.loss.is_some() { "danger" } else { "primary" }) disabled[is_blocked] { (action.label) }
                a.button href=(back) { "Cancel" }
            }
        }
    };
    Page { title: form.title.clone(), tools: html! {}, body }
}
