//! `xsan certificate`: the certificates with which nodes authenticate each other.

use crate::output::{Column, number, text};
use crate::{Failure, Output, arguments, output, refused};
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::{counted, names, time_of};
use xsan_api::{NodeCertificateInfo, RotateCertificates};
use xsan_env::OsRuntime;

const POLL_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Subcommand)]
pub enum CertificateCommand {
    /// List the certificates of the nodes.
    List,
    /// Give nodes new keys and certificates, and refuse their old ones.
    ///
    /// Guests keep running. An offline node rotates when it returns, and its old certificate is accepted until then; the
    /// command fails in that case.
    Rotate {
        /// The names of the nodes.
        #[arg(value_name = "NODE", required_unless_present = "all", value_parser = arguments::name)]
        nodes: Vec<String>,
        /// Rotate the certificates of all nodes.
        #[arg(long, conflicts_with = "nodes")]
        all: bool,
        /// How long to wait for nodes that are online.
        #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = arguments::seconds)]
        timeout: u32,
    },
}

pub async fn run(client: &Client, command: CertificateCommand, format: Output) -> Result<(), Failure> {
    match command {
        CertificateCommand::List => {
            let all = client.list_certificates().await?;
            output::list(format, &all, "no nodes", COLUMNS);
            Ok(())
        }
        CertificateCommand::Rotate { nodes, all, timeout } => {
            let requested = client.rotate_certificates(&RotateCertificates { nodes, all }).await?;
            let states = wait(client, requested, Duration::from_secs(timeout.into()), format).await?;
            refuse_pending(&states)?;
            let sentence = format!("rotated {}; the old ones are refused", counted(states.len(), "certificate"));
            output::done(format, &states, &sentence);
            Ok(())
        }
    }
}

const COLUMNS: &[Column<NodeCertificateInfo>] = &[
    text("NODE", |it| it.node.clone()),
    number("GENERATION", |it| it.generation.to_string()),
    text("ROTATED", |it| it.rotated_millis.map_or("never".into(), time_of)),
    text("STATE", |it| match (it.pending, it.online) {
        (false, _) => "current".into(),
        (true, true) => "rotating".into(),
        (true, false) => "rotates when the node returns".into(),
    }),
];

/// Follows the rotations until those of all online nodes are complete.
async fn wait(
    client: &Client,
    mut states: Vec<NodeCertificateInfo>,
    timeout: Duration,
    format: Output,
) -> Result<Vec<NodeCertificateInfo>, Failure> {
    let env = OsRuntime::current();
    let (deadline, mut reported) = (env.now().after(timeout), None);
    loop {
        let done = states.iter().filter(|state| !state.pending).count();
        if format == Output::Text && reported.replace(done) != Some(done) {
            output::remark(&format!("{done} of {} rotated", counted(states.len(), "certificate")));
        }
        if !states.iter().any(|state| state.pending && state.online) || env.now() >= deadline {
            return Ok(states);
        }
        env.sleep(POLL_EVERY).await;
        let newest = client.list_certificates().await?;
        states =
            states.iter().map(|old| newest.iter().find(|new| new.node == old.node).unwrap_or(old).clone()).collect();
    }
}

fn refuse_pending(states: &[NodeCertificateInfo]) -> Result<(), Failure> {
    let pending: Vec<_> = states.iter().filter(|state| state.pending).collect();
    if pending.is_empty() {
        return Ok(());
    }
    let nodes = names(&pending.iter().map(|state| state.node.as_str()).collect::<Vec<_>>());
    let next_step = match pending.iter().any(|state| state.online) {
        true => "the nodes keep trying; see `xsan events --kind certificate_failed` and `xsan certificate list`",
        false => {
            "an offline node rotates when it returns; if it is lost or stolen, replace it with `xsan node join --replace` on a new host (docs/recover/host.md), which also invalidates its certificate"
        }
    };
    let message = format!("the rotation is pending on {nodes}; the old certificate is accepted until it is complete");
    Err(refused("unavailable", message, next_step))
}
