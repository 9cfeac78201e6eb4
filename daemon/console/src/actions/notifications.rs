//! Targets of notifications, and muted problems.

use super::form::{Form, input};
use super::plan::{Planned, actions};
use crate::context::Context;
use crate::fields::{self, invalid};
use maud::html;
use xsan_api::values::seconds;
use xsan_api::{
    ApiError, CreateNotificationTarget, MailSecurity, MailSettings, MuteProblem, NotificationKind, TestNotification,
};

actions! {
    Settings {
        ADD = "add-target", "Add target", add_notification_target => add();
        TEST = "test-target", "Send test", test_notification_target => test();
        REMOVE = "remove-target", "Remove target", remove_notification_target => remove();
        MUTE = "mute-problem", "Mute", mute_problem => mute(true);
        UNMUTE = "unmute-problem", "Unmute", mute_problem => mute(false);
    }
}

const NEVER_SHOWN: &str = "It is never shown again.";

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

fn new_form<'a>(cx: &'a Context, title: impl Into<String>, subcommand: &str) -> Form<'a> {
    let mut form = Form::new(cx, title, &format!("notify {subcommand}"));
    form.back = Some("/settings#notifications".to_owned());
    form
}

/// Returns the settings and the password.
fn ask_mail(form: &mut Form<'_>) -> (MailSettings, Option<String>) {
    let server = form.required(input("server", "Mail server", "HOST or HOST:PORT."));
    let securities = [("starttls", "STARTTLS"), ("tls", "TLS"), ("none", "None")];
    let security = form.select("security", "Encryption", "starttls", &securities);
    form.option("security", [&security]);
    let user = form.optional(input("user", "User", "If the server requires a login."));
    let password = form.optional(input("secret", "Password", NEVER_SHOWN).secret());
    form.option("password-file", user.is_some().then_some("FILE"));
    let from = form.required(input("from", "Sender", "A mail address."));
    let to = fields::items(&form.required(input("to", "Recipients", "Mail addresses, separated by commas.").omitted()));
    form.option("to", [if to.is_empty() { "ADDRESS".to_owned() } else { to.join(",") }]);
    (MailSettings { server, security: named(&MailSecurity::NAMED, &security), user, from, to }, password)
}

/// Returns the URL and the secret.
fn ask_url(form: &mut Form<'_>, kind: NotificationKind) -> (String, Option<String>) {
    form.option("format", (kind != NotificationKind::Heartbeat).then(|| kind.in_text()));
    let url = form.required(input("url", "URL", NEVER_SHOWN).secret());
    form.option("url-file", ["FILE"]);
    let label = match kind {
        NotificationKind::Json => "Signing key",
        NotificationKind::Gotify | NotificationKind::Ntfy => "Token",
        _ => return (url, None),
    };
    let secret = form.optional(input("secret", label, NEVER_SHOWN).secret());
    form.option("secret-file", secret.is_some().then_some("FILE"));
    (url, secret)
}

async fn add(cx: &Context) -> Planned<'_> {
    let kind =
        named(&NotificationKind::NAMED, cx.fields.or("kind", "mail")).ok_or_else(|| invalid("unknown kind", ""))?;
    let delay = input("delay", "Delay", "Only problems that last this long are reported.").or("20s");
    let (subcommand, time) = match kind {
        NotificationKind::Heartbeat => {
            ("add-heartbeat", input("every", "Interval", "The time between two requests.").or("60s"))
        }
        NotificationKind::Mail => ("add-mail", delay),
        _ => ("add-webhook", delay),
    };
    let mut form = new_form(cx, "Add a target of notifications", subcommand);
    let name = form.required(input("name", "Name", "For example ops.").argument());
    form.select("kind", "Kind", "mail", &KINDS);
    let (mail, url, secret) = if kind == NotificationKind::Mail {
        let (mail, password) = ask_mail(&mut form);
        (Some(mail), None, password)
    } else {
        let (url, secret) = ask_url(&mut form, kind);
        (None, Some(url), secret)
    };
    let (time, mut cluster_name, mut errors_only) = (form.parsed(time, seconds), None, false);
    if kind != NotificationKind::Heartbeat {
        let hint = "For the titles. By default, they name its first hosts.";
        cluster_name = form.optional(input("cluster-name", "Name of this cluster", hint));
        errors_only = form.checkbox("errors-only", "Send only errors, and no warnings");
    }
    form.show(html! {
        div.field data-key="ca" {
            label for="ca" { "CA certificate " span.muted { "(optional)" } }
            textarea #ca name="ca" rows="3" spellcheck="false" data-keep aria-describedby="ca-hint" { (cx.fields.text("ca")) }
            p.hint #ca-hint { "In PEM format, if the hosts do not trust the server's CA." }
        }
    });
    let ca = cx.fields.optional("ca");
    form.option("ca-file", ca.is_some().then_some("FILE"));
    form.runs(async move {
        let (name, seconds) = (fields::name(&name)?, Some(time?));
        let request =
            CreateNotificationTarget { name, kind, url, mail, secret, ca, cluster_name, errors_only, seconds };
        Ok(format!("target {} added; now send a test", cx.client.add_notification_target(&request).await?.name))
    })
}

async fn test(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = new_form(cx, format!("Test target {name}"), "test").of(name);
    let all_hosts =
        form.checkbox("all-hosts", "Send one from every host, because any host may have to report a failure");
    form.runs(async move {
        for result in cx.client.test_notification_target(name, &TestNotification { all_hosts }).await? {
            if let Some(error) = result.error {
                let message = format!("sending from {} failed: {error}", result.node);
                return Err(ApiError::of_kind("unavailable", message, "check the receiver and the network").into());
            }
        }
        Ok("the receiver has accepted the test".to_owned())
    })
}

async fn remove(cx: &Context) -> Planned<'_> {
    let name = cx.fields.text("id");
    let mut form = new_form(cx, format!("Remove target {name}"), "remove").of(name);
    form.text("It is no longer told of failures.");
    form.sends(cx.client.remove_notification_target(name), format!("target {name} removed"))
}

async fn mute(cx: &Context, is_muted: bool) -> Planned<'_> {
    let (code, subject) = (cx.fields.text("id"), cx.fields.optional("subject"));
    let (title, verb) = if is_muted { ("Mute", "mute") } else { ("Unmute", "unmute") };
    let problem = subject.iter().fold(code.to_owned(), |code, subject| format!("{code} of {subject}"));
    let mut form = new_form(cx, format!("{title} {problem}"), verb).of(code);
    subject.iter().for_each(|subject| form.argument(subject));
    let time = is_muted.then(|| {
        form.text("No notification is sent about it. The console still shows it.");
        form.parsed(input("time", "Duration", "For example 4h or 3d.").or("1d").option("for"), seconds)
    });
    form.runs(async move {
        let seconds = time.unwrap_or(Ok(0))?;
        cx.client.mute_problem(&MuteProblem { code: code.to_owned(), subject, seconds }).await?;
        Ok(format!("{problem} {verb}d"))
    })
}
