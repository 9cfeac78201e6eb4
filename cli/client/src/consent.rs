//! Asks for confirmation of destructive commands before anything is changed.

use crate::failure::Failure;
use crate::output;
use std::io::IsTerminal;
use std::time::Duration;
use xsan_api::client::Call;
use xsan_api::text::counted;
use xsan_api::{AtRisk, LossQuery};
use xsan_env::os;

/// How often, and how many times, the daemon is asked while volumes are being checked.
const ASK_EVERY: Duration = Duration::from_secs(1);
const ASKS_MAX: u32 = 120;

/// Asks for confirmation, unless `--yes` was given.
pub fn confirm(yes: bool, question: &str) -> Result<(), Failure> {
    if yes { Ok(()) } else { ask(&format!("{question} Type yes: "), "yes", "confirmation is required", "changed") }
}

/// Requires `expected` as the answer to `prompt`. `requirement` and `action` are for the error messages.
pub fn ask(prompt: &str, expected: &str, requirement: &str, action: &str) -> Result<(), Failure> {
    let refuse = |message| Err(Failure::usage(message, "pass --yes to skip the confirmation"));
    if !std::io::stdin().is_terminal() {
        return refuse(format!("{requirement}, but standard input is not a terminal"));
    }
    eprint!("{prompt}");
    match xsan_env::input::answer() {
        Some(answer) if answer == expected => Ok(()),
        _ => refuse(format!("not confirmed; nothing was {action}")),
    }
}

/// Asks the user at the terminal to accept the loss that `message` describes.
/// `alternatives` is the advice for a user who does not.
pub fn accept_data_loss(message: &str, alternatives: &str) -> Result<(), Failure> {
    if std::io::stdin().is_terminal() {
        output::remark(&format!(
            "{message}\nThis cannot be undone; see docs/recover/give-up.md for alternatives. To continue, type: lose data"
        ));
        if xsan_env::input::answer().as_deref() == Some("lose data") {
            return Ok(());
        }
    }
    Err(Failure::would_lose_data(message, alternatives))
}

/// Gets consent to the loss that `call` lists, and returns whether it was needed. If `--accept-data-loss` has
/// `accepted` it beforehand, the loss is only named.
pub async fn to_loss(call: Call<'_, LossQuery, Vec<AtRisk>>, accepted: bool) -> Result<bool, Failure> {
    if accepted {
        let loss = AtRisk::describe(&call.await?);
        loss.inspect(|loss| output::warning!("{loss}"));
        return Ok(true);
    }
    loss_of(call).await?.map_or(Ok(false), |loss| accept_data_loss(&loss, xsan_api::AVOID_DATA_LOSS).map(|()| true))
}

/// Describes the loss that `call` lists, if any. Waits for volumes that are being checked.
pub(crate) async fn loss_of(call: Call<'_, LossQuery, Vec<AtRisk>>) -> Result<Option<String>, Failure> {
    let mut asked = 0;
    loop {
        let at_risk = call.clone().await?;
        asked += 1;
        if at_risk.is_empty() || asked == ASKS_MAX || !at_risk.iter().all(|volume| volume.is_pending) {
            return Ok(AtRisk::describe(&at_risk));
        }
        if asked == 1 {
            output::remark(&format!("waiting for the check of {}", counted(at_risk.len(), "volume")));
        }
        os::OsRuntime::current().sleep(ASK_EVERY).await;
    }
}
