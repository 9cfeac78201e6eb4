//! `xsan node …`

use super::arguments::{name, seconds};
use super::{Failure, Output, fetch, host, moves, outlook, output, volume};
use clap::Subcommand;
use hyper::Method;
use xsan_host::admin::api::{Done, Maintenance, RenameNode, StopNode};
use xsan_host::admin::client::Client;

#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// Join this host to a cluster and start its daemon.
    Join(Box<host::JoinArgs>),
    /// Run this host's daemon in the foreground.
    ///
    /// The systemd service runs this command. The daemon stops on SIGTERM or SIGINT.
    Run(host::RunArgs),
    /// List nodes with their state and space usage.
    List,
    /// Show the state and devices of a node.
    Show {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Rename a node.
    Rename {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// New name.
        #[arg(value_parser = name)]
        new_name: String,
    },
    /// Move all data off a node, so that it can be removed without losing redundancy.
    ///
    /// Shows progress. If the command is interrupted, the data keeps moving. Volumes with a service address move to
    /// other nodes. Other volumes stay on the node until you migrate their guests.
    #[command(after_help = "Example:
  xsan node drain n3        # lists the volumes still in use on n3: migrate their guests first
  ssh n3 systemctl disable --now xsan && xsan node remove n3")]
    Drain {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// Cancel the drain and rebalance data back onto the node.
        #[arg(long)]
        cancel: bool,
        /// Return without waiting for the data to move.
        #[arg(long)]
        no_wait: bool,
    },
    /// Put a node in maintenance mode before a planned outage.
    ///
    /// Volumes with a service address move to other nodes, and the node's data is not rebuilt during the given time.
    /// Maintenance mode ends when the node has been down and is up again. Exits with 0 if the node can be stopped
    /// safely, otherwise with 3.
    #[command(after_help = "Example:
  xsan node maintenance h2 --for 30m && ssh h2 reboot")]
    Maintenance {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// How long the node may be offline before its data is rebuilt, for example 30m or 1h30m.
        #[arg(long = "for", value_name = "TIME", value_parser = seconds, required_unless_present = "end")]
        time: Option<u32>,
        /// End maintenance mode.
        #[arg(long, conflicts_with = "time")]
        end: bool,
    },
    /// Remove a node from the cluster permanently.
    ///
    /// The node must be down and hold no data (see `xsan node drain`). It cannot rejoin. Asks for confirmation.
    Remove {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Stop a node of a test cluster (`xsan dev` only).
    ///
    /// Real hosts and `xsan dev --processes` refuse this command. To stop a real host's node, run `xsan node
    /// maintenance NODE --for 30m`, then `systemctl stop xsan` on that host.
    Stop {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// Simulate a crash: flush nothing and fail the requests in flight.
        #[arg(long)]
        crash: bool,
    },
    /// Start a stopped node of a test cluster (`xsan dev` only).
    ///
    /// Real hosts and `xsan dev --processes` refuse this command. To start a real host's node, run `systemctl start
    /// xsan` on that host.
    Start {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
    },
}

pub(super) async fn run(client: &Client, command: NodeCommand, output: Output) -> Result<(), Failure> {
    match command {
        NodeCommand::List => {
            let nodes = fetch(client).await?.nodes;
            match output {
                Output::Json => output::json(&nodes),
                Output::Text => output::nodes(&nodes),
            }
        }
        NodeCommand::Join(_) | NodeCommand::Run(_) => unreachable!("done without a client"),
        NodeCommand::Show { name } => {
            let nodes = fetch(client).await?.nodes;
            let node = nodes.iter().find(|node| node.name == name);
            let node = node.ok_or_else(|| xsan_host::ClusterError::NoNode(name.clone()))?;
            match output {
                Output::Json => output::json(node),
                Output::Text => output::node(node),
            }
        }
        NodeCommand::Rename { name, new_name } => {
            let request = RenameNode { name: new_name.clone() };
            let done: Done = client.call(Method::PATCH, &format!("/v1/nodes/{name}"), &request).await?;
            output::done(output, &done, &format!("node {name} renamed to {new_name}"));
        }
        NodeCommand::Remove { name, yes } => {
            volume::confirm(yes, &format!("Remove node {name} permanently? It cannot rejoin the cluster."))?;
            let done: Done = client.call(Method::DELETE, &format!("/v1/nodes/{name}"), &Done {}).await?;
            output::done(output, &done, &format!("node {name} removed"));
        }
        NodeCommand::Maintenance { name, time, end: _ } => maintenance(client, name, time, output).await?,
        NodeCommand::Drain { name, cancel, no_wait } => moves::drain(client, &name, cancel, no_wait, output).await?,
        NodeCommand::Stop { name, crash } => {
            let path = format!("/v1/nodes/{name}/stop");
            let done: Done = client.call(Method::POST, &path, &StopNode { crash }).await?;
            output::done(output, &done, &format!("node {name} stopped; start it again with `xsan node start {name}`"));
        }
        NodeCommand::Start { name } => {
            let done: Done = client.call(Method::POST, &format!("/v1/nodes/{name}/start"), &Done {}).await?;
            output::done(output, &done, &format!("node {name} started"));
        }
    }
    Ok(())
}

/// Begins a node's maintenance, or ends it. Scripts stop the node after exit code 0. So it fails if guests would then wait.
async fn maintenance(client: &Client, name: String, time: Option<u32>, output: Output) -> Result<(), Failure> {
    let request = Maintenance { seconds: time.unwrap_or(0) };
    let done: Done = client.call(Method::POST, &format!("/v1/nodes/{name}/maintenance"), &request).await?;
    if time.is_none() {
        output::done(output, &done, &format!("node {name} is no longer in maintenance mode"));
        return Ok(());
    }
    outlook::may_stop(client, &name, output).await
}
