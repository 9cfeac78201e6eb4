//! `xsan backup repository`: the repositories that jobs and the console use.

use crate::arguments::name;
use crate::{Failure, Output, output};
use clap::Subcommand;
use std::path::Path;
use xsan_api::client::{Client, ClientError};
use xsan_api::text::time_of;
use xsan_api::{CreateRepository, Name, RepositoryInfo, command};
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

pub(super) async fn run(client: &Client, command: RepositoryCommand, output: Output) -> Result<(), Failure> {
    let yes_or_no = |is: bool| if is { "yes" } else { "no" }.to_owned();
    match command {
        RepositoryCommand::Add { name, place, key_file } => {
            let text =
                format!("repository {name} added; use it with `{}`", command!("job backup VOLUME --to {}", name));
            let added = client.add_repository(&CreateRepository { name, place, key_file }).await?;
            output::done(output, &added, &text);
        }
        RepositoryCommand::List => {
            let all = client.list_repositories().await?;
            output::list(output, &all, "no repositories", &["repository", "location", "encrypted"], &[], |it| {
                vec![it.name.clone(), it.place.clone().unwrap_or_else(|| "-".to_owned()), yes_or_no(it.encrypted)]
            });
        }
        RepositoryCommand::Show { name } => {
            let mut all = client.list_backups(&name).await?;
            all.sort_by_key(|backup| backup.made_at_millis);
            output::list(
                output,
                &all,
                "no backups",
                &["backup", "volume", "content of", "size", "sent", "damaged"],
                &[3, 4],
                |it| {
                    let (size, sent) = (format_bytes(it.size), format_bytes(it.sent_bytes));
                    vec![
                        it.id.clone(),
                        it.volume.clone(),
                        time_of(it.made_at_millis),
                        size,
                        sent,
                        yes_or_no(it.damaged),
                    ]
                },
            );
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
        return Err(Failure::Usage(message, Some("use `xsan job backup` and `xsan job restore`".to_owned())));
    };
    let has_files = std::fs::read_dir(text).is_ok_and(|mut entries| entries.next().is_some());
    if has_files && std::fs::canonicalize(text).ok() != std::fs::canonicalize(&place).ok() {
        let message = format!("{text} is both a directory here and the name of the repository at {place}");
        return Err(Failure::Usage(message, Some(format!("specify ./{text} or {place}"))));
    }
    Ok(Some((place, found.key_file)))
}
