//! `xsan virt ha`: restarts of guests after the failure of their host (docs/use/restarts.md).

use super::guests::REFRESH;
use super::output::{self, Column, number, or_dash, text};
use super::{Failure, Output};
use clap::{Args, Subcommand};
use serde_json::json;
use xsan_api::client::Client;
use xsan_api::{GuestInfo, RestartInfo, RestartRule, RestartState};

#[derive(Debug, Subcommand)]
pub enum HaCommand {
    /// Restart guests on another host if theirs fails.
    ///
    /// Lists the guests, and says which of them cannot move. For a guest whose attempts have all failed, it begins again.
    #[command(after_help = "Examples:
  xsan virt ha enable --all-guests
  xsan virt ha enable --label tier=db --order 10     # before the others")]
    Enable(Rule),
    /// Do not restart guests.
    ///
    /// The rule for a guest overrides those for labels, which override that for all guests.
    Disable(Rule),
    /// Remove a rule, so that the more general ones apply.
    Reset(Selection),
    /// Show the rules, and whether each guest could be restarted.
    ///
    /// Exits with 3 if a guest is blocked, waiting or failed.
    Status,
}

#[derive(Debug, Args)]
pub struct Rule {
    #[command(flatten)]
    selection: Selection,
    /// Guests with a lower number are started first, also by a failover. Default: their present order, or 100.
    #[arg(long, value_name = "NUMBER")]
    order: Option<u16>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Selection {
    /// The guest's name or ID.
    guest: Option<String>,
    /// The guests that have a volume with this label.
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Option<String>,
    /// Every guest, including future ones.
    #[arg(long)]
    all_guests: bool,
}

fn of(guest: &GuestInfo, field: impl FnOnce(&RestartInfo) -> Option<String>) -> String {
    or_dash(guest.restart.as_ref().and_then(field))
}

const COLUMNS: &[Column<GuestInfo>] = &[
    text("guest", |it| it.name.clone()),
    text("node", |it| or_dash(it.node.as_deref())),
    text("state", GuestInfo::state_in_text),
    number("order", |it| of(it, |it| Some(it.order.to_string()))),
    text("restart", |it| it.restart.as_ref().map_or_else(|| "disabled".to_owned(), |it| it.state.to_string())),
    text("on", |it| of(it, |it| it.successor.clone())),
    text("reason", |it| of(it, |it| it.reason.clone())),
];

const RULE_COLUMNS: &[Column<RestartRule>] = &[
    text("rule", RestartRule::selection),
    text("restarts", |it| if it.enabled == Some(true) { "enabled" } else { "disabled" }.to_owned()),
    number("order", |it| or_dash(it.order.map(|order| order.to_string()))),
];

pub(super) async fn run(client: &Client, command: HaCommand, output: Output) -> Result<(), Failure> {
    let (Selection { guest, label, all_guests }, enabled, order) = match command {
        HaCommand::Enable(Rule { selection, order }) => (selection, Some(true), order),
        HaCommand::Disable(Rule { selection, order }) => (selection, Some(false), order),
        HaCommand::Reset(selection) => (selection, None, None),
        HaCommand::Status => return status(client, output).await,
    };
    let guests =
        client.set_restart_rule(&RestartRule { guest, volume_label: label, all_guests, enabled, order }).await?;
    let if_none = if enabled.is_some() { "the rule is set, and selects no guest yet" } else { "the rule is removed" };
    output::list(output, &guests, if_none, COLUMNS);
    Ok(())
}

async fn status(client: &Client, output: Output) -> Result<(), Failure> {
    let (rules, guests) = (client.list_restart_rules().await?, client.list_guests().query(&REFRESH).await?);
    output::show(output, &json!({ "rules": rules, "guests": guests }), || {
        match rules.is_empty() {
            true => output::put("no guest is restarted; `xsan virt ha enable --all-guests` changes that"),
            false => output::rows(&rules, RULE_COLUMNS),
        }
        if !guests.is_empty() {
            output::put("");
            output::rows(&guests, COLUMNS);
        }
    });
    let is_bad =
        |it: &RestartInfo| matches!(it.state, RestartState::Blocked | RestartState::Waiting | RestartState::Failed);
    (!guests.iter().filter_map(|guest| guest.restart.as_ref()).any(is_bad)).ok_or(Failure::Unhealthy)
}
