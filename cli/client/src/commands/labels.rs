//! Labels and descriptions of volumes and snapshots.

use super::output::{self, Column, line, number, text};
use crate::{Failure, Output};
use clap::Args;
use xsan_api::client::Client;
use xsan_api::{ChangeLabels, Labels, VolumeQuery, VolumeSummary};
use xsan_types::format_bytes;

fn pair(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("a label has the form KEY=VALUE")
}

#[derive(Debug, Default, Args)]
pub struct NewLabels {
    /// Attach a label. Can be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
    /// Attach a description.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

impl NewLabels {
    pub(super) fn labels(self) -> Labels {
        Labels { description: self.description.unwrap_or_default(), labels: self.labels.into_iter().collect() }
    }
}

#[derive(Debug, Default, Args)]
pub struct LabelFilter {
    /// List only those with this label. Can be repeated.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    terms: Vec<String>,
}

impl LabelFilter {
    pub(super) fn matches(&self, labels: &Labels) -> bool {
        self.terms.iter().all(|term| labels.matches(term))
    }
}

#[derive(Debug, Args)]
pub struct LabelArgs {
    /// The volume, or VOLUME@SNAPSHOT.
    #[arg(value_parser = crate::arguments::name_or_snapshot)]
    name: String,
    /// Labels to set.
    #[arg(value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
    /// Remove a label. Can be repeated.
    #[arg(long, value_name = "KEY")]
    remove: Vec<String>,
    /// Set the description. An empty text removes it.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
}

pub(super) fn print(labels: &Labels) {
    if !labels.description.is_empty() {
        line!("description {}", labels.description);
    }
    labels.pairs().for_each(|pair| line!("label       {pair}"));
}

pub(super) async fn change(client: &Client, args: LabelArgs, output: Output) -> Result<(), Failure> {
    let (removed, set) = (args.remove.into_iter().map(|key| (key, None)), args.labels.into_iter());
    let labels = removed.chain(set.map(|(key, value)| (key, Some(value)))).collect();
    let request = ChangeLabels { description: args.description, labels };
    let labels = match (args.name.split_once('@'), request == ChangeLabels::default()) {
        (Some((volume, snapshot)), true) => client.show_snapshot(volume, snapshot).await?.labels,
        (Some((volume, snapshot)), false) => client.label_snapshot(volume, snapshot, &request).await?,
        (None, true) => client.show_volume(&args.name).await?.labels,
        (None, false) => client.label_volume(&args.name, &request).await?,
    };
    output::show(output, &labels, || if labels.is_empty() { line!("no labels") } else { print(&labels) });
    Ok(())
}

/// Lists the volumes that match, without their status.
pub(super) async fn find(client: &Client, selector: &[String], output: Output) -> Result<(), Failure> {
    let query = VolumeQuery { label: Some(selector.join(",")), ..VolumeQuery::default() };
    const COLUMNS: &[Column<VolumeSummary>] = &[
        text("volume", |it| it.name.clone()),
        number("id", |it| it.id.to_string()),
        number("size", |it| format_bytes(it.size)),
        text("pool", |it| it.pool.clone()),
        text("labels", |it| output::label_list(&it.labels)),
        text("description", |it| it.labels.description.clone()),
    ];
    output::list(output, &client.list_volumes().query(&query).await?, "no volumes", COLUMNS);
    Ok(())
}
