//! `xsan cluster upgrade`: the progress of an upgrade, and its point of no return.

use crate::{Failure, Output, consent, output};
use xsan_api::client::Client;
use xsan_api::text::names;
use xsan_api::{FinalizeUpgrade, NodeRelease, UpgradeStatus};

#[derive(Debug, clap::Subcommand)]
pub enum UpgradeCommand {
    /// Show the feature version, the release of each node, and the next step. This is the default.
    Status,
    /// Keep the present feature version, so that hosts can be downgraded.
    ///
    /// Run it on an upgraded host, at the latest right after you upgrade the last one. Features that need a higher version are refused until you
    /// finalize.
    Hold,
    /// End a hold, and raise the feature version now. Afterwards, no host can be downgraded.
    ///
    /// All hosts must be upgraded, and online unless you leave them out.
    Finalize {
        /// Do not wait for these nodes, which must be down. If one returns with an older release, it stays down until you upgrade it.
        #[arg(long, value_name = "NODE", value_delimiter = ',')]
        without: Vec<String>,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
}

pub async fn run(client: &Client, command: Option<UpgradeCommand>, format: Output) -> Result<(), Failure> {
    let status: UpgradeStatus = match command.unwrap_or(UpgradeCommand::Status) {
        UpgradeCommand::Status => client.upgrade_status().await?,
        UpgradeCommand::Hold => client.hold_upgrade().await?,
        UpgradeCommand::Finalize { without, yes } => {
            consent::confirm(yes, "Finalize the upgrade? No host can be downgraded afterwards.")?;
            client.finalize_upgrade(&FinalizeUpgrade { without }).await?
        }
    };
    output::show(format, &status, || {
        let held = if status.held { ", held" } else { "" };
        let (version, oldest) = (status.feature_version, &status.oldest_release);
        output::put(&format!("feature version {version}{held}; the oldest release that supports it is {oldest}"));
        output::table(&["NODE", "RELEASE", "SUPPORTS"], &[2], status.nodes.iter().map(row).collect());
        output::put(&next_step(&status));
    });
    Ok(())
}

fn row(node: &NodeRelease) -> Vec<String> {
    let (release, supported) = match node.supported_feature_version {
        Some(supported) => (node.version.as_deref().unwrap_or("unknown"), supported.to_string()),
        None => ("not responding", "-".to_owned()),
    };
    vec![node.name.clone(), release.to_owned(), supported]
}

fn next_step(status: &UpgradeStatus) -> String {
    const HOLD: &str = "`xsan cluster upgrade hold`";
    const FINALIZE: &str = "`xsan cluster upgrade finalize`";
    let newest = status.nodes.iter().filter_map(|node| node.supported_feature_version).max();
    // Nothing remains to be finalized, although nodes may have been left out.
    let is_final = !status.held && newest == Some(status.feature_version);
    let others = status.nodes.iter().filter(|node| node.supported_feature_version.is_none_or(|it| Some(it) != newest));
    let others = names(&others.map(|node| node.name.as_str()).collect::<Vec<_>>());
    match (status.state.as_str(), status.held) {
        ("mixed" | "unknown", _) if is_final => format!(
            "the feature version is final; to take part in the cluster, {others} must run release {} or later",
            status.oldest_release
        ),
        ("mixed", true) => format!("to complete the upgrade, upgrade {others}, and then run {FINALIZE}"),
        ("mixed", false) => format!(
            "next, upgrade {others}; a downgrade is impossible from ten minutes later at the latest, unless you first run \
             {HOLD}"
        ),
        ("ready", true) => format!("all nodes are upgraded; run {FINALIZE} when you no longer need to downgrade"),
        ("ready", false) => format!(
            "all nodes are upgraded, and the feature version rises within about ten minutes; to keep a downgrade possible, \
             run {HOLD} now"
        ),
        ("raising", _) => {
            format!("a host has begun to raise the feature version; upgrade all nodes, then run {FINALIZE}")
        }
        ("complete", true) => {
            format!("the hold applies to the next upgrade, and permits no earlier release; to end it, run {FINALIZE}")
        }
        ("complete", false) => "the cluster has the highest feature version that its nodes support".to_owned(),
        _ => format!(
            "the feature version cannot rise while these nodes do not respond: {others}; bring them back, or pass \
             --without to {FINALIZE}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(version: u16, held: bool, of_n2: Option<u16>) -> String {
        let nodes = [("n1", Some(24)), ("n2", of_n2)].map(|(name, it)| NodeRelease {
            name: name.into(),
            version: None,
            supported_feature_version: it,
        });
        next_step(&UpgradeStatus::new(version, "0.2.0".into(), held, nodes.into()))
    }

    #[test]
    fn after_finalizing_without_a_node_neither_a_hold_nor_finalizing_is_advised() {
        for of_n2 in [None, Some(22)] {
            assert!(advice(22, true, of_n2).contains("finalize"));
            let afterwards = advice(24, false, of_n2);
            assert!(afterwards.ends_with("n2 must run release 0.2.0 or later"), "{afterwards}");
        }
    }
}
