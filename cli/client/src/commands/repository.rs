//! `xsan backup repository`: the repositories that jobs and the console use.

use crate::arguments::name;
use crate::output::{Column, number, or_dash, text, yes_or_no};
use crate::{Failure, Output, output};
use clap::Subcommand;
use std::path::Path;
use xsan_api::client::{Client, ClientError};
use xsan_api::text::time_of;
use xsan_api::{BackupInfo, CreateRepository, Name, RepositoryInfo, command};
use xsan_types::format_bytes;

#[derive(Debug, Subcommand)]
pub enum RepositoryCommand {
    /// Give a name to a repository, and initialize it if its location is empty. Every host must be able to use it.
    #[command(after_help = "Example:
  xsan backup repository add nas /mnt/nas/xsan --key-file /etc/xsan/backup.key")]
    Add {
        /// Its name.
        #[arg(value_parser = name)]
        name: String,
        /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all hosts have mounted.
        place: String,
        /// Absolute path of the file with its encryption key, on every host.
        #[arg(long, value_name = "FILE")]
        key_file: Option<String>,
    },
    /// List repositories.
    List,
    /// List the backups in a repository.
    Show {
        /// Name of the repository.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Remove the name of a repository. Its backups stay.
    Remove {
        /// Name of the repository.
        #[arg(value_parser = name)]
        name: String,
    },
}

const COLUMNS: &[Column<RepositoryInfo>] = &[
    text("repository", |it| it.name.clone()),
    text("location", |it| or_dash(it.place.as_ref())),
    text("encrypted", |it| yes_or_no(it.encrypted)),
];

const BACKUP_COLUMNS: &[Column<BackupInfo>] = &[
    text("backup", |it| it.id.clone()),
    text("volume", |it| it.volume.clone()),
    text("content of", |it| time_of(it.made_at_millis)),
    number("size", |it| format_bytes(it.size)),
    number("sent", |it| format_bytes(it.sent_bytes)),
    text("damaged", |it| yes_or_no(it.damaged)),
];

pub(super) async fn run(client: &Client, command: RepositoryCommand, output: Output) -> Result<(), Failure> {
    match command {
        RepositoryCommand::Add { name, place, key_file } => {
            let text =
                format!("repository {name} added; use it with `{}`", command!("job backup VOLUME --to {}", name));
            let added = client.add_repository(&CreateRepository { name, place, key_file }).await?;
            output::done(output, &added, &text);
        }
        RepositoryCommand::List => output::list(output, &client.list_repositories().await?, "no repositories", COLUMNS),
        RepositoryCommand::Show { name } => {
            let mut all = client.list_backups(&name).await?;
            all.sort_by_key(|backup| backup.made_at_millis);
            output::list(output, &all, "no backups", BACKUP_COLUMNS);
        }
        RepositoryCommand::Remove { name } => {
            let done = client.remove_repository(&name).await?;
            output::done(output, &done, &format!("repository {name} removed; its backups stay"));
        }
    }
    Ok(())
}

/// The location and the key file of the repository with the name `text`, if the cluster has one.
pub(super) async fn named(client: &Client, text: &str) -> Result<Option<(String, Option<String>)>, Failure> {
    if text.parse::<Name>().is_err() {
        return Ok(None);
    }
    let found: RepositoryInfo = match client.show_repository(text).await {
        Ok(found) => found,
        Err(ClientError::Refused(error)) if error.kind == "not_found" => {
            if !Path::new(text).is_dir() {
                output::remark(&format!(
                    "note: no repository is named {text} (see `xsan backup repository list`), so it is taken as a directory"
                ));
            }
            return Ok(None);
        }
        // Backups must be usable without their cluster.
        Err(_) if Path::new(text).is_dir() => return Ok(None),
        Err(error) => {
            return Err(Failure::from(error).and("to use a repository without its cluster, specify its location"));
        }
    };
    let Some(place) = found.place else {
        let message = format!("a tenant cannot open repository {text} directly");
        return Err(Failure::usage(message, "use `xsan job backup` and `xsan job restore`"));
    };
    let has_files = std::fs::read_dir(text).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && std::fs::canonicalize(text).ok() != std::fs::canonicalize(&place).ok() {
        let message = format!("{text} is both a directory here and the name of the repository at {place}");
        return Err(Failure::usage(message, &format!("specify ./{text} or {place}")));
    }
    Ok(Some((place, found.key_file)))
}
