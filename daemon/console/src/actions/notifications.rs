//! Targets of notifications, and muted problems.

use super::plan::{Action, Command, Plan, Planned, plain_action};
use crate::context::Context;
use crate::fields::{self, Fields, invalid};
use crate::view::form::{Input, checkbox, select, text_area};
use crate::view::layout::Section;
use maud::{Markup, html};
use xsan_api::{
    ApiError, CreateNotificationTarget, MailSecurity, MailSettings, MuteProblem, NotificationKind, Role,
    TestNotification,
};

pub(crate) const ADD: Action =
    Action::new("add-target", "Add target", Role::Admin, Section::Settings, |cx| Box::pin(add(cx)));
pub(crate) const TEST: Action =
    Action::new("test-target", "Send test", Role::Admin, Section::Settings, |cx| Box::pin(test(cx)));
pub(crate) const REMOVE: Action = plain_action!(
    "remove-target",
    "Remove target",
    remove_notification_target,
    Settings,
    Plain {
        field: "id",
        title: "Remove target {}",
        command: "notify remove",
        effect: Effect::Harmless("It is no longer told of failures."),
        done: "target {} removed",
    }
);
pub(crate) const MUTE: Action =
    Action::new("mute-problem", "Mute", Role::Admin, Section::Settings, |cx| Box::pin(mute(cx, true)));
pub(crate) const UNMUTE: Action =
    Action::new("unmute-problem", "Unmute", Role::Admin, Section::Settings, |cx| Box::pin(mute(cx, false)));

const SETTINGS: &str = "/settings#notifications";

const KINDS: [(&str, &str); 6] = [
    ("mail", "Mail"),
    ("slack", "Slack, or a compatible chat"),
    ("gotify", "Gotify"),
    ("ntfy", "ntfy"),
    ("json", "Webhook with JSON"),
    ("heartbeat", "Heartbeat, whose silence reveals a cluster that is down"),
];

fn named<T: Copy>(all: &[(&str, T)], name: &str) -> Option<T> {
    all.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
}

fn mail_form(input: &Fields) -> Markup {
    let securities = [("starttls", "STARTTLS"), ("tls", "TLS"), ("none", "None")];
    html! {
        (Input::required("server", "Mail server", "HOST or HOST:PORT.").render(input))
        (select("security", "Encryption", input.or("security", "starttls"), &securities))
        (Input::optional("user", "User", "If the server requires a login.").render(input))
        (Input::optional("secret", "Password", "It is never shown again.").secret().render(input))
        (Input::required("from", "Sender", "A mail address.").render(input))
        (Input::required("to", "Recipients", "Mail addresses, separated by commas.").render(input))
    }
}

fn url_form(input: &Fields, kind: NotificationKind) -> Markup {
    let secret = match kind {
        NotificationKind::Json => Some("Signing key"),
        NotificationKind::Gotify | NotificationKind::Ntfy => Some("Token"),
        _ => None,
    };
    html! {
        (Input::required("url", "URL", "It is never shown again.").secret().render(input))
        @if let Some(label) = secret { (Input::optional("secret", label, "It is never shown again.").secret().render(input)) }
    }
}

/// It has placeholders for the secrets.
fn add_command(input: &Fields, kind: NotificationKind, time: &str) -> Command {
    let file = |field| if input.is_set(field) { "FILE" } else { "" };
    let start = |subcommand| Command::new(subcommand).input(input.text("name"), "NAME").option("ca-file", file("ca"));
    let command = match kind {
        NotificationKind::Heartbeat => {
            return start("notify add-heartbeat").option("url-file", "FILE").option("every", time);
        }
        NotificationKind::Mail => start("notify add-mail")
            .required_option("server", input.text("server"), "HOST")
            .option("security", input.or("security", "starttls"))
            .option("user", input.text("user"))
            .option("password-file", file("user"))
            .required_option("from", input.text("from"), "ADDRESS")
            .required_option("to", &Vec::from_iter(fields::items(input.text("to"))).join(","), "ADDRESS"),
        _ => start("notify add-webhook")
            .option("format", kind.in_text())
            .option("url-file", "FILE")
            .option("secret-file", file("secret")),
    };
    command
        .option("cluster-name", input.text("cluster-name"))
        .option("delay", time)
        .flag("errors-only", input.is_set("errors-only"))
}

async fn add(cx: &Context) -> Planned<'_> {
    let input = &cx.fields;
    let kind = named(&NotificationKind::NAMED, input.or("kind", "mail")).ok_or_else(|| invalid("unknown kind", ""))?;
    let (field, label, hint, default) = match kind {
        NotificationKind::Heartbeat => ("every", "Interval", "The time between two requests.", "60s"),
        _ => ("delay", "Delay", "Only problems that last this long are reported.", "20s"),
    };
    let (time, is_mail) = (input.or(field, default), kind == NotificationKind::Mail);
    let form = html! {
        (Input::required("name", "Name", "For example ops.").render(input))
        (select("kind", "Kind", kind.in_text(), &KINDS))
        @if is_mail { (mail_form(input)) } @else { (url_form(input, kind)) }
        (Input::required(field, label, hint).or(default).render(input))
        @if kind != NotificationKind::Heartbeat {
            (Input::optional("cluster-name", "Name of this cluster", "For the titles. By default, they name its first hosts.").render(input))
            (checkbox(input, "errors-only", "Send only errors, and no warnings"))
        }
        (text_area(input, "ca", "CA certificate", "In PEM format, if the hosts do not trust the server's CA."))
    };
    Ok(Plan::new("Add a target of notifications", form, add_command(input, kind, time), SETTINGS, async move {
        let mail = MailSettings {
            server: input.text("server").to_owned(),
            security: named(&MailSecurity::NAMED, input.text("security")),
            user: input.optional("user"),
            from: input.text("from").to_owned(),
            to: fields::items(input.text("to")).map(str::to_owned).collect(),
        };
        let request = CreateNotificationTarget {
            name: input.name("name")?,
            kind,
            url: input.optional("url"),
            mail: is_mail.then_some(mail),
            secret: input.optional("secret"),
            ca: input.optional("ca"),
            cluster_name: input.optional("cluster-name"),
            errors_only: input.is_set("errors-only"),
            seconds: Some(fields::seconds("time", time)?),
        };
        let added = cx.client.add_notification_target(&request).await?;
        Ok(format!("target {} added; now send a test", added.name))
    }))
}

async fn test(cx: &Context) -> Planned<'_> {
    let (name, all_hosts) = (cx.fields.text("id"), cx.fields.is_set("all-hosts"));
    let form =
        checkbox(&cx.fields, "all-hosts", "Send one from every host, because any host may have to report a failure");
    let command = Command::new("notify test").argument(name).flag("all-hosts", all_hosts);
    Ok(Plan::new(format!("Test target {name}"), form, command, SETTINGS, async move {
        let results = cx.client.test_notification_target(name, &TestNotification { all_hosts }).await?;
        match results
            .into_iter()
            .find_map(|result| Some(format!("sending from {} failed: {}", result.node, result.error?)))
        {
            Some(failure) => {
                Err(ApiError::of_kind("unavailable", failure, "check the receiver and the network").into())
            }
            None => Ok("the receiver has accepted the test".to_owned()),
        }
    }))
}

async fn mute(cx: &Context, is_muted: bool) -> Planned<'_> {
    let (code, subject, time) = (cx.fields.text("id"), cx.fields.optional("subject"), cx.fields.or("time", "1d"));
    let (title, verb) = if is_muted { ("Mute", "mute") } else { ("Unmute", "unmute") };
    let problem = subject.iter().fold(code.to_owned(), |code, subject| format!("{code} of {subject}"));
    let command =
        subject.iter().fold(Command::new("notify").argument(verb).argument(code), |it, name| it.argument(name));
    let form = html! { @if is_muted {
        p { "No notification is sent about it. The console still shows it." }
        (Input::required("time", "For", "For example 4h or 3d.").or(time).render(&cx.fields))
    } };
    let command = command.option("for", if is_muted { time } else { "" });
    Ok(Plan::new(format!("{title} {problem}"), form, command, SETTINGS, async move {
        let seconds = if is_muted { fields::seconds("time", time)? } else { 0 };
        cx.client.mute_problem(&MuteProblem { code: code.to_owned(), subject, seconds }).await?;
        Ok(format!("{problem} {verb}d"))
    }))
}
