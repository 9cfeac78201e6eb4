//! `xsan notify`: where the cluster reports its problems.

use crate::arguments::{name, seconds, word};
use crate::output::{Column, or_dash, text};
use crate::{Failure, Output, line, output, refused};
use clap::{Args, Subcommand};
use serde_json::json;
use std::path::{Path, PathBuf};
use xsan_api::client::Client;
use xsan_api::text::time_of;
use xsan_api::{
    CreateNotificationTarget, MailSecurity, MailSettings, MuteInfo, MuteProblem, NotificationKind,
    NotificationTargetInfo, NotificationTest, TestNotification, command,
};
use xsan_env::input::read_text;

const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Send notifications by mail.
    #[command(after_help = "Example:
  xsan notify add-mail ops --server smtp.example.com --user xsan --password-file smtp.txt \\
      --from xsan@example.com --to ops@example.com")]
    AddMail(MailArgs),
    /// Send notifications to a webhook, Slack, Gotify or ntfy.
    #[command(after_help = "Examples:
  xsan notify add-webhook chat --format slack --url-file slack-url.txt
  xsan notify add-webhook phone --format ntfy --url https://ntfy.example.com/xsan --errors-only")]
    AddWebhook {
        #[command(flatten)]
        target: UrlArgs,
        /// The form of the messages.
        #[arg(long, default_value = "json", value_parser = word::<NotificationKind>(&["json", "slack", "gotify", "ntfy"]))]
        format: NotificationKind,
        /// File with the key that signs JSON, or with the token of Gotify or ntfy.
        #[arg(long, value_name = "FILE")]
        secret_file: Option<PathBuf>,
        #[command(flatten)]
        filter: Filter,
    },
    /// Request a URL regularly, so that a service elsewhere notices when the cluster is down.
    AddHeartbeat {
        #[command(flatten)]
        target: UrlArgs,
        /// Time between two requests.
        #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = seconds)]
        every: u32,
    },
    /// Send a test message. Fails unless the receiver accepts it.
    Test {
        /// Name of the target.
        #[arg(value_parser = name)]
        name: String,
        /// Send one from every host, because any host may have to report a failure.
        #[arg(long)]
        all_hosts: bool,
    },
    /// List the targets and the muted problems.
    List,
    /// Remove a target.
    Remove {
        /// Name of the target.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Send nothing about a problem for a time. `xsan health` still shows it.
    #[command(after_help = "Example:
  xsan notify mute NODE_DOWN h3 --for 3d")]
    Mute {
        #[command(flatten)]
        problem: ProblemArgs,
        /// How long.
        #[arg(long = "for", value_name = "DURATION", value_parser = seconds)]
        time: u32,
    },
    /// Report a muted problem again.
    Unmute(ProblemArgs),
}

#[derive(Debug, Args)]
pub struct MailArgs {
    /// Name of the new target.
    #[arg(value_parser = name)]
    name: String,
    /// The mail server. The default port is 587, or 465 for `tls` and 25 for `none`.
    #[arg(long, value_name = "HOST[:PORT]")]
    server: String,
    /// Protection of the connection. Default: `tls` for port 465, otherwise `starttls`.
    #[arg(long, value_parser = word::<MailSecurity>(&["starttls", "tls", "none"]))]
    security: Option<MailSecurity>,
    /// Name to log in with.
    #[arg(long, requires = "password_file")]
    user: Option<String>,
    /// File with the password; `/dev/stdin` works too.
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// Address of the sender.
    #[arg(long, value_name = "ADDRESS")]
    from: String,
    /// Address of a recipient. Can be repeated.
    #[arg(long, value_name = "ADDRESS", required = true, value_delimiter = ',')]
    to: Vec<String>,
    /// File with the certificate of the server's CA, in place of the system's.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    #[command(flatten)]
    filter: Filter,
}

#[derive(Debug, Args)]
pub struct UrlArgs {
    /// Name of the new target.
    #[arg(value_parser = name)]
    name: String,
    /// The URL. XSAN never shows it again.
    #[arg(long, required_unless_present = "url_file", conflicts_with = "url_file")]
    url: Option<String>,
    /// File with the URL, which keeps it out of the shell's history.
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// File with the certificate of the server's CA, in place of the system's.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Filter {
    /// Send only errors, which block guests or endanger data, and no warnings.
    #[arg(long)]
    errors_only: bool,
    /// Report only what lasts this long.
    #[arg(long, default_value = "20s", value_name = "DURATION", value_parser = seconds)]
    delay: u32,
    /// What titles call this cluster. Default: its first hosts.
    #[arg(long, value_name = "NAME", value_parser = name)]
    cluster_name: Option<String>,
}

#[derive(Debug, Args)]
pub struct ProblemArgs {
    /// Its code, as `xsan health` shows it.
    code: String,
    /// Only for this node, pool, volume or schedule. For a disk, specify its node.
    subject: Option<String>,
}

fn read(path: Option<PathBuf>) -> Result<Option<String>, Failure> {
    let text = |path: &Path| read_text(path, FILE_BYTES_MAX).map(|text| text.trim().to_owned());
    path.map(|path| text(&path).map_err(Failure::io(format!("cannot read {}", path.display())))).transpose()
}

impl Filter {
    fn request(
        self,
        name: String,
        kind: NotificationKind,
        ca_file: Option<PathBuf>,
    ) -> Result<CreateNotificationTarget, Failure> {
        let Self { errors_only, delay, cluster_name } = self;
        let (url, mail, secret, ca, seconds) = (None, None, None, read(ca_file)?, Some(delay));
        Ok(CreateNotificationTarget { name, kind, url, mail, secret, ca, cluster_name, errors_only, seconds })
    }
}

impl UrlArgs {
    fn request(self, kind: NotificationKind, filter: Filter) -> Result<CreateNotificationTarget, Failure> {
        let url = self.url.or(read(self.url_file)?);
        Ok(CreateNotificationTarget { url, ..filter.request(self.name, kind, self.ca_file)? })
    }
}

pub async fn run(client: &Client, command: NotifyCommand, output: Output) -> Result<(), Failure> {
    match command {
        NotifyCommand::AddMail(MailArgs { name, server, security, user, password_file, from, to, ca_file, filter }) => {
            let (mail, secret) = (Some(MailSettings { server, security, user, from, to }), read(password_file)?);
            let request = filter.request(name, NotificationKind::Mail, ca_file)?;
            add(client, CreateNotificationTarget { mail, secret, ..request }, output).await
        }
        NotifyCommand::AddWebhook { target, format, secret_file, filter } => {
            let (secret, request) = (read(secret_file)?, target.request(format, filter)?);
            add(client, CreateNotificationTarget { secret, ..request }, output).await
        }
        NotifyCommand::AddHeartbeat { target, every } => {
            let filter = Filter { errors_only: false, delay: every, cluster_name: None };
            add(client, target.request(NotificationKind::Heartbeat, filter)?, output).await
        }
        NotifyCommand::Test { name, all_hosts } => test(client, &name, all_hosts, output).await,
        NotifyCommand::List => list(client, output).await,
        NotifyCommand::Remove { name } => {
            let done = client.remove_notification_target(&name).await?;
            output::done(output, &done, &format!("target {name} removed"));
            Ok(())
        }
        NotifyCommand::Mute { problem, time } => mute(client, problem, time.max(1), output).await,
        NotifyCommand::Unmute(problem) => mute(client, problem, 0, output).await,
    }
}

async fn add(client: &Client, request: CreateNotificationTarget, output: Output) -> Result<(), Failure> {
    let added = client.add_notification_target(&request).await?;
    let test = command!("notify test {} --all-hosts", added.name);
    output::done(output, &added, &format!("target {} added; test it with `{test}`", added.name));
    Ok(())
}

async fn test(client: &Client, name: &str, all_hosts: bool, output: Output) -> Result<(), Failure> {
    let client = client.clone().on_slow_response(|| {});
    let results = client.test_notification_target(name, &TestNotification { all_hosts }).await?;
    output::show(output, &results, || {
        for NotificationTest { node, error } in &results {
            line!("{node}: {}", error.as_deref().unwrap_or("the receiver has accepted the message"));
        }
    });
    if results.iter().all(|result| result.error.is_none()) {
        return Ok(());
    }
    let next_step = match results.iter().any(|result| result.error.is_none()) {
        true => "the target works from other hosts, so check those that have failed, and their network",
        false => "correct that cause; to change a setting, remove the target and add it again",
    };
    Err(refused("unavailable", format!("the test of target {name} has failed"), next_step))
}

fn muted(mute: &MuteInfo) -> String {
    mute.subject.iter().fold(mute.code.clone(), |code, subject| format!("{code} of {subject}"))
}

const COLUMNS: &[Column<NotificationTargetInfo>] = &[
    text("target", |it| it.name.clone()),
    text("kind", |it| it.kind.in_text().into()),
    text("destination", |it| it.destination.clone()),
    text("sends", NotificationTargetInfo::sends_in_text),
    text("last incident message", |it| or_dash(it.last_sent_millis.map(time_of))),
];

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let targets = client.list_notification_targets().await?;
    let mutes = client.list_mutes().await?;
    output::show(output, &json!({ "targets": targets, "mutes": mutes }), || {
        output::list(Output::Text, &targets, "no targets: failures send no notifications", COLUMNS);
        for (name, failure) in targets.iter().filter_map(|it| Some((&it.name, it.failure.as_ref()?))) {
            line!("target {name} is failing: {failure}");
        }
        mutes.iter().for_each(|mute| line!("{} is muted until {}", muted(mute), time_of(mute.until_millis)));
    });
    Ok(())
}

async fn mute(client: &Client, problem: ProblemArgs, seconds: u32, output: Output) -> Result<(), Failure> {
    let request = MuteProblem { code: problem.code, subject: problem.subject, seconds };
    let mute = client.mute_problem(&request).await?;
    let state =
        if seconds == 0 { "no longer muted".to_owned() } else { format!("muted until {}", time_of(mute.until_millis)) };
    output::done(output, &mute, &format!("{} is {state}", muted(&mute)));
    if seconds > 0 && mute.subject.is_some() {
        let problems = client.status().await?.problems;
        let subjects =
            Vec::from_iter(problems.iter().filter(|it| it.code.as_str() == mute.code).map(|it| it.subject.as_str()));
        if subjects.is_empty() {
            output::remark("note: this problem does not exist at present, so its subject could not be checked");
        } else if !subjects.contains(&mute.subject.as_deref().unwrap_or_default()) {
            output::remark(&format!(
                "note: at present, this problem exists only for {}",
                xsan_api::text::names(&subjects)
            ));
        }
    }
    Ok(())
}
