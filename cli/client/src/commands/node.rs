//! `xsan node …`

use super::arguments::{name, seconds};
use super::consent::{self, confirm};
use super::{Failure, Output, moves, output, warnings};
use clap::Subcommand;
use serde::Serialize;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_api::text::counted;
use xsan_api::{
    ClusterStatus, DrainNode, EncryptionState, HealthCode, LossQuery, Maintenance, MovingJournals, Outlook,
    RemoveNodeQuery, RenameNode, StopNode, VolumeInfo, WhatIf, command,
};
use xsan_env::os;

/// How long `node maintenance` waits for the next journal to leave the node.
const STALLED_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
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
    /// Journals, and volumes with a service address, move to other nodes. The command waits for the journals, so that the stop
    /// does not pause guests. The node's data is not rebuilt during the given time.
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
        /// Begin although guests are expected to fill a pool meanwhile. They then wait until the node is back.
        #[arg(long, conflicts_with = "end")]
        allow_waiting: bool,
    },
    /// Remove a node from the cluster permanently.
    ///
    /// The node must be down, and cannot rejoin. Asks for confirmation. Either drain it first (see `xsan node drain`), or
    /// give up its disks with --accept-data-loss. That takes effect at once and needs no spare machine: volumes stop
    /// waiting for the node, reads of lost blocks fail, and the other data is rebuilt. During an upgrade, the command waits
    /// for that rebuild.
    Remove {
        /// Node name.
        #[arg(value_parser = name)]
        name: String,
        /// Do not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
        /// Give up the node's disks, even if that loses data. `--yes` alone does not allow this.
        #[arg(long)]
        accept_data_loss: bool,
        /// Has no effect: the command never waits for the rebuild.
        #[arg(long, requires = "accept_data_loss")]
        no_wait: bool,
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

pub async fn run(client: &Client, command: NodeCommand, output: Output) -> Result<(), Failure> {
    match command {
        NodeCommand::List => {
            let nodes = client.status().await?.nodes;
            output::show(output, &nodes, || output::rows(&nodes, output::NODES));
        }
        NodeCommand::Show { name } => {
            let status = client.status().await?;
            let node = status.node(&name)?;
            output::show(output, node, || output::node(node));
        }
        NodeCommand::Rename { name, new_name } => {
            let request = RenameNode { name: new_name.clone() };
            let done = client.rename_node(&name, &request).await?;
            output::done(output, &done, &format!("node {name} renamed to {new_name}"));
        }
        NodeCommand::Remove { name, yes, accept_data_loss, no_wait: _ } => {
            remove(client, &name, yes, accept_data_loss, output).await?
        }
        NodeCommand::Maintenance { name, time, allow_waiting, end: _ } => {
            let request = Maintenance { seconds: time.unwrap_or(0), allow_waiting };
            let done = client.set_maintenance(&name, &request).await?;
            match time {
                Some(_) => {
                    // The node starts without it, but may then refuse HTTPS.
                    warnings::warn_of(client, HealthCode::CERTIFICATE_INVALID, &name).await;
                    may_stop(client, &name, output).await?;
                }
                None => output::done(output, &done, &format!("node {name} is no longer in maintenance mode")),
            }
        }
        NodeCommand::Drain { name, cancel, no_wait } => {
            client.drain_node(&name, &DrainNode { cancel }).await?;
            warnings::warn_of(client, HealthCode::JOB_PAUSED, "moves").await;
            if !cancel {
                warnings::warn_of(client, HealthCode::NODE_DOWN, &name).await;
            }
            let text = if cancel {
                format!("drain of node {name} cancelled; the cluster rebalances data back while the node is up")
            } else if no_wait {
                format!("node {name} is draining; `xsan status` shows the progress")
            } else {
                moves::wait_for_evacuation(client, |node, _| node.name == name).await?;
                let outlook = client.what_if(&WhatIf { lose: vec![name.clone()] }).await?;
                format!("node {name} {}", drained(&client.status().await?, &outlook, &name))
            };
            output::done(output, &xsan_api::Done {}, &text);
        }
        NodeCommand::Stop { name, crash } => {
            let done = client.stop_node(&name, &StopNode { crash }).await?;
            output::done(
                output,
                &done,
                &format!("node {name} stopped; start it again with `{}`", command!("node start {}", name)),
            );
        }
        NodeCommand::Start { name } => {
            let done = client.start_node(&name).await?;
            output::done(output, &done, &format!("node {name} started"));
        }
    }
    Ok(())
}

async fn remove(client: &Client, name: &str, yes: bool, accepted: bool, output: Output) -> Result<(), Failure> {
    let status = client.status().await?;
    let holds_data =
        |node: &xsan_api::NodeStatus| node.state == "down" && node.devices.iter().any(|it| it.state != "empty");
    let holds_data = status.node(name).is_ok_and(holds_data);
    let accepted = match holds_data {
        true => consent::to_loss(client.node_data_loss(name).query(&LossQuery { for_removal: true }), accepted).await?,
        false => accepted,
    };
    confirm(yes || accepted, &format!("Remove node {name} permanently? It cannot rejoin the cluster."))?;
    let done = client.remove_node(name).query(&RemoveNodeQuery { accept_data_loss: accepted }).await?;
    let rest = if holds_data && !status.node(name).is_ok_and(|node| node.witness) {
        moves::redundancy_caveat(&client.status().await?)
    } else {
        String::new()
    };
    output::done(output, &done, &format!("node {name} removed{rest}"));
    Ok(())
}

/// Shows the progress until no journal is leaving the node, or none has left for a while.
async fn wait_for_journals(client: &Client, name: &str) -> Result<MovingJournals, Failure> {
    let env = os::OsRuntime::current();
    let (mut least, mut since) = (usize::MAX, env.now());
    loop {
        let moving = client.moving_journals(name).await?;
        if moving.volumes == 0 || moving.volumes >= least && env.now().since(since) >= STALLED_AFTER {
            return Ok(moving);
        }
        if moving.volumes < least {
            output::remark(&format!("moving {} off {name}", counted(moving.volumes, "journal")));
            (least, since) = (moving.volumes, env.now());
        }
        env.sleep(moves::POLL_EVERY).await;
    }
}

/// Says whether a node in maintenance may be stopped. Scripts stop it after exit code 0, so this fails if guests would then wait.
async fn may_stop(client: &Client, name: &str, output: Output) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Answer {
        may_stop: bool,
        #[serde(flatten)]
        outlook: Outlook,
    }
    let journals = wait_for_journals(client, name).await?;
    let mut outlook = client.what_if(&WhatIf { lose: vec![name.to_owned()] }).await?;
    let status = client.status().await?;
    let guests = guests_left(&status, name);
    outlook.reasons.extend(guests.iter().map(|guests| format!("node {name} {guests}")));
    let mut may_stop = outlook.survives == Some(true) && guests.is_none() && journals.volumes == 0;
    if journals.volumes > 0 {
        let journals = counted(journals.volumes, "journal");
        outlook.reasons.push(format!("it still has {journals} that guests would wait for (see `xsan health`)"));
    }
    let unknown = |node: &String| format!("node {node} did not report whether its journals have left");
    outlook.reasons.extend(journals.silent.iter().map(unknown));
    let on_witness =
        status.problems.iter().filter(|problem| problem.code == HealthCode::WITNESS_IN_USE && problem.subject != name);
    outlook.reasons.extend(on_witness.map(|problem| problem.message.clone()));
    let lacks_witness =
        |problem: &xsan_api::Problem| problem.code == HealthCode::WITNESS_INSUFFICIENT && problem.subject != name;
    for problem in status.problems.iter().filter(|problem| problem.blocks_restart_of(name) || lacks_witness(problem)) {
        may_stop = false;
        outlook.reasons.push(format!("{} ({})", problem.message, problem.advice));
    }
    if status.volumes.iter().any(|volume| volume.encryption.state != EncryptionState::Off) {
        // A daemon keeps its key when the key's source is gone, but only until it restarts.
        match client.key_status().await {
            Ok(keys) => {
                let problem = keys.hosts.into_iter().find(|host| host.node == name).and_then(|host| host.problem);
                may_stop &= problem.is_none();
                outlook.reasons.extend(problem.map(|why| format!("it would restart without the cluster key: {why}")));
            }
            Err(error) => outlook.reasons.push(format!("its cluster key was not checked: {error}")),
        }
    }
    let text = if may_stop {
        let notes: String = outlook.reasons.iter().map(|reason| format!("\n  - {reason}")).collect();
        format!(
            "node {name} is in maintenance mode and can be stopped; its data is not rebuilt during the maintenance{notes}"
        )
    } else {
        format!("node {name} is in maintenance mode, but do not stop it yet: {}", outlook.reasons.join("; "))
    };
    output::done(output, &Answer { may_stop, outlook }, &text);
    if may_stop { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Says whether a node that holds no more data can be shut down.
fn drained(status: &ClusterStatus, outlook: &Outlook, name: &str) -> String {
    match guests_left(status, name) {
        None if outlook.quorum == Some(false) => {
            "is drained, but do not stop it yet: the metadata would lose quorum".to_owned()
        }
        None => "is drained and can be shut down".to_owned(),
        Some(guests) => format!("is drained, but {guests}"),
    }
}

/// Advice about the guests that would lose their disks with a node. Only volumes with a service address fail over.
fn guests_left(status: &ClusterStatus, name: &str) -> Option<String> {
    let is_used =
        |volume: &&VolumeInfo| volume.clients > 0 && volume.address.is_none() && volume.node.as_deref() == Some(name);
    let used: Vec<&str> = status.volumes.iter().filter(is_used).map(|volume| volume.name.as_str()).collect();
    let (first, all) = (used.first()?, used.join(", "));
    Some(format!(
        "still serves {all} to guests; migrate them to another host first (on that host: `{}`)",
        command!("volume attach {}", first)
    ))
}
