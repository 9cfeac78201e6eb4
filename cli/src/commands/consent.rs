//! Consent to commands that would lose data. The daemon refuses them without it; this asks before anything is changed.

use super::{Failure, output};
use hyper::Method;
use std::io::IsTerminal;
use std::time::Duration;
use xsan_env::os;
use xsan_host::ClusterError;
use xsan_host::admin::api::Done;
use xsan_host::admin::client::Client;
use xsan_host::survival::AtRisk;

/// How often, and how many times, the daemon is asked while volumes are being checked.
const ASK_EVERY: Duration = Duration::from_secs(1);
const ASKS_MAX: u32 = 120;

/// Has a person at the terminal accept the loss that `message` describes.
pub(super) fn accept_data_loss(message: &str) -> Result<(), Failure> {
    if std::io::stdin().is_terminal() {
        output::remark(&format!("{message}\nThis cannot be undone. To continue, type: lose data"));
        if xsan_env::input::answer().as_deref() == Some("lose data") {
            return Ok(());
        }
    }
    Err(ClusterError::WouldLoseData(message.to_owned()).into())
}

/// What giving up a device would lose; `None`: nothing. Waits for volumes that are being checked.
pub(super) async fn loss_without(client: &Client, device: &str) -> Result<Option<String>, Failure> {
    let path = format!("/v1/devices/{device}/data-loss");
    let mut asked = 0;
    loop {
        let at_risk: Vec<AtRisk> = client.call(Method::GET, &path, &Done {}).await?;
        asked += 1;
        if at_risk.is_empty() || asked == ASKS_MAX || !at_risk.iter().all(|volume| volume.is_pending) {
            return Ok(AtRisk::describe(&at_risk));
        }
        if asked == 1 {
            output::remark(&format!("waiting for the check of {}", output::counted(at_risk.len(), "volume")));
        }
        os::OsRuntime::current().sleep(ASK_EVERY).await;
    }
}
