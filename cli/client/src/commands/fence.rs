//! `xsan volume fence` and `xsan volume unfence`.

use super::arguments::name;
use super::{Failure, Output, consent, output, refused};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{FenceClients, UnfenceClients, command};

#[derive(Debug, Args)]
pub struct Fence {
    /// Volume name.
    #[arg(value_parser = name)]
    name: String,
    /// Fence the clients that run on this node's host or are connected through it, even if they respond.
    #[arg(long, value_parser = name, conflicts_with = "client")]
    node: Option<String>,
    /// Fence the client with this certificate name, IP address or ID, even if it responds.
    #[arg(long)]
    client: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

#[derive(Debug, Args)]
pub struct Unfence {
    /// Volume name.
    #[arg(value_parser = name)]
    name: String,
    /// Only the client with this certificate name, IP address or process identity. `xsan volume stat` and `xsan health` show them.
    #[arg(long)]
    client: Option<String>,
    /// Let old guests continue: those that keep reconnecting, and the fenced processes of the hosts. Their waiting writes are applied.
    #[arg(long)]
    force: bool,
    /// Confirm that the old guests have stopped. XSAN cannot check that.
    #[arg(long, short)]
    yes: bool,
}

pub(super) async fn fence(client: &Client, arguments: Fence, output: Output) -> Result<(), Failure> {
    let Fence { name, node, client: which, yes } = arguments;
    let who = match (&node, &which) {
        (Some(node), _) => format!("The clients of node {node}"),
        (_, Some(which)) => format!("Client {which}"),
        (None, None) => "The clients that do not respond".to_owned(),
    };
    consent::confirm(yes, &format!("{who} will lose volume {name}."))?;
    let done = client.fence_clients(&name).query(&FenceClients { node, client: which }).await?;
    let fenced = Vec::from_iter(done.released.iter().map(|client| client.description.as_str()));
    let text = match fenced.is_empty() {
        true => format!("volume {name} has no client to fence"),
        false => format!("volume {name} can no longer be written by {}", fenced.join("; ")),
    };
    output::done(output, &done, &text);
    Ok(())
}

pub(super) async fn unfence(client: &Client, arguments: Unfence, output: Output) -> Result<(), Failure> {
    let Unfence { name, client: which, force, yes } = arguments;
    let harm = match which.as_ref().and_then(|client| client.split_once('@')) {
        Some((_, snapshot)) => format!("mix the earlier and the present snapshot {name}@{snapshot}"),
        None => format!("overwrite volume {name}"),
    };
    let risk = format!(
        "XSAN cannot check that the old guests have stopped, because an idle one sends nothing. One that still runs or is \
         paused will {harm}. Continue only if you have seen them end on their hypervisors."
    );
    consent::confirm(yes, &risk)?;
    if !force {
        let seconds = xsan_api::UNFENCE_WATCHES_FOR.as_secs();
        output::remark(&format!("checking for up to {seconds} s that no old guest reconnects"));
    }
    let request = UnfenceClients { client: which, force };
    let client = client.clone().on_slow_response(|| {});
    let done = client.unfence_clients(&name, &request).await?;
    let text = match (done.processes.len(), request.client) {
        (0, Some(which)) => {
            let text = format!("client {which:?} is not fenced from volume {name}");
            return Err(refused("not_found", text, &format!("see `{}`", command!("volume stat {}", name))));
        }
        (0, None) if force => format!("volume {name} has no fenced clients"),
        (0, None) => format!("volume {name} has no fenced certificates or addresses; a new process needs no unfence"),
        (count, _) => {
            format!("volume {name}: unfenced {}; restart any that has already got I/O errors", counted(count, "client"))
        }
    };
    output::done(output, &done, &text);
    Ok(())
}
