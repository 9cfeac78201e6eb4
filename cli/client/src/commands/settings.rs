//! The flags of `pool set`, `volume set` and `policy` that follow from the option table (docs/design/metadata.md#options).

use super::Failure;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use serde_json::Value;
use xsan_api::client::Client;
use xsan_api::option_table::{self, Definition, ENCRYPT, Kind, SHARED, Scope, TABLE};
use xsan_api::{NO_TERM, OptionInfo, SetOptions, parse_option};

/// The group of a command's flags of which at least one is required.
pub(super) const CHANGE: &str = "change";

pub type VolumeSettings = Settings<{ Scope::Volume as u8 }>;
pub type PoolSettings = Settings<{ Scope::Pool as u8 }>;
pub type PolicySettings = Settings<{ Scope::Policy as u8 }>;

/// The options of one scope that the command line sets.
#[derive(Debug)]
pub struct Settings<const SCOPE: u8>(pub(super) SetOptions);

/// `volume set-shared` is a command of its own, and no flag could undo the encryption of a volume.
fn with_flags(scope: u8) -> impl Iterator<Item = &'static Definition> {
    TABLE.iter().filter(move |option| option.scope as u8 == scope && ![SHARED, ENCRYPT].contains(&option.tag))
}

/// The name of the flag that turns an option off, and the value that it sets.
fn negation(option: &Definition) -> Option<(String, Value)> {
    let off = if option.kind == Kind::Flag { false.into() } else { Value::Null };
    matches!(option.kind, Kind::Flag | Kind::Bytes).then(|| (format!("no-{}", option.name), off))
}

fn negation_help(option: &Definition) -> String {
    match option.tag {
        option_table::QUOTA => "Remove the quota".into(),
        option_table::COMPRESS => {
            "Stop compressing new data. Existing data stays compressed until it is rewritten".into()
        }
        option_table::POOL_ENCRYPT => "Stop encrypting new volumes. Encrypted volumes stay encrypted".into(),
        option_table::POLICY_ENCRYPT => "Stop encrypting further volumes. Encrypted volumes stay encrypted".into(),
        option_table::REBUILD_RESERVE => "Let guests use all space, even if a rebuild would then not fit".into(),
        _ => format!("Turn off --{}", option.name),
    }
}

fn flag(option: &'static Definition) -> Arg {
    let arg = Arg::new(option.name).long(option.name).group(CHANGE).help(option.description);
    let value_name = match option.kind {
        Kind::Flag => return arg.action(ArgAction::SetTrue),
        Kind::Choice(words) => {
            let words = words.iter().copied().chain(option.default.is_none().then_some(NO_TERM));
            return arg.value_name("MODE").value_parser(PossibleValuesParser::new(words).map(Value::from));
        }
        Kind::Bytes => "SIZE",
        Kind::Rate { .. } => "RATE",
        Kind::Count { .. } => "NUMBER",
        Kind::Seconds { .. } => "TIME",
        Kind::Pool => "NAME",
        Kind::Percent { .. } => "PERCENT",
    };
    // `none` resets any percentage, but `syntax` names it only if there is no default.
    let none = if matches!(option.kind, Kind::Percent { .. }) && option.default.is_some() { ", or none" } else { "" };
    let help = format!("{} Values: {}{none}", option.description, option.syntax());
    arg.value_name(value_name).help(help).value_parser(move |text: &str| parse_option(option, text))
}

impl<const SCOPE: u8> Args for Settings<SCOPE> {
    fn augment_args(command: Command) -> Command {
        with_flags(SCOPE).fold(command, |command, option| {
            let negation = negation(option).map(|(name, _)| {
                let (name, help) = (&*name.leak(), negation_help(option));
                Arg::new(name)
                    .long(name)
                    .help(help)
                    .action(ArgAction::SetTrue)
                    .group(CHANGE)
                    .conflicts_with(option.name)
            });
            command.arg(flag(option)).args(negation)
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const SCOPE: u8> FromArgMatches for Settings<SCOPE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value = |option: &Definition| match (negation(option), option.kind) {
            (Some((name, off)), _) if matches.get_flag(&name) => Some(off),
            (_, Kind::Flag) => matches.get_flag(option.name).then_some(true.into()),
            _ => matches.get_one::<Value>(option.name).cloned(),
        };
        Ok(Self(with_flags(SCOPE).filter_map(|option| Some((option.name.to_owned(), value(option)?))).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}

/// Sets options, if there are any, and returns their new state.
pub(super) async fn apply(
    client: &Client,
    scope: &str,
    name: &str,
    changes: &SetOptions,
) -> Result<Vec<OptionInfo>, Failure> {
    let mut options = if changes.is_empty() { Vec::new() } else { client.set_options(scope, name, changes).await? };
    options.retain(|option| changes.contains_key(&option.name));
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse<const SCOPE: u8>(line: &str) -> Option<Value> {
        let command =
            Settings::<SCOPE>::augment_args(Command::new("set").group(clap::ArgGroup::new(CHANGE).multiple(true)));
        let matches = command.no_binary_name(true).try_get_matches_from(line.split(' ')).ok()?;
        Some(json!(Settings::<SCOPE>::from_arg_matches(&matches).ok()?.0))
    }

    #[test]
    fn flags_become_options() {
        let pool =
            parse::<{ Scope::Pool as u8 }>("--on-full wait --rebuild-after never --no-encrypt --rebuild-reserve");
        assert_eq!(
            pool,
            Some(json!({ "on-full": "wait", "rebuild-after": 0, "encrypt": false, "rebuild-reserve": true }))
        );
        assert_eq!(parse::<{ Scope::Volume as u8 }>("--no-quota"), Some(json!({ "quota": null })));
        let policy = parse::<{ Scope::Policy as u8 }>;
        let limits = json!({ "max-bandwidth": 500 << 20, "max-iops": null, "burst": 60, "ack": "none" });
        assert_eq!(policy("--max-bandwidth 500MB/s --max-iops none --burst 1m --ack none"), Some(limits));
        for wrong in
            ["--max-iops 0", "--min-iops many", "--max-bandwidth 500", "--compress --no-compress", "--ack soon"]
        {
            assert_eq!(policy(wrong), None, "{wrong}");
        }
    }
}
