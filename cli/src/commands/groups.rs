//! Arranges the commands of `xsan --help` by task. clap has headings only for arguments.

use clap::Command;
use std::fmt::Write;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up", &["dev", "cluster", "node", "device", "pool"]),
    ("Provide disks to guests", &["volume", "virt", "policy", "option", "tier"]),
    ("Protect data", &["snapshot", "backup", "replication", "drill", "scrub", "key"]),
    ("Monitor", &["status", "health", "notify", "events", "job", "compliance", "what-if"]),
    ("Analyze performance", &["top", "explain", "bench"]),
    ("Control access", &["grant", "client", "api-token", "tenant", "certificate", "audit"]),
    ("Get help", &["support-bundle", "debug", "completions"]),
];
const NAME_WIDTH: usize = 16;

pub(super) fn apply(xsan: Command) -> Command {
    let (header, literal) = (xsan.get_styles().get_header(), xsan.get_styles().get_literal());
    let mut commands = String::new();
    for (title, names) in GROUPS {
        _ = writeln!(commands, "{header}{title}:{header:#}");
        for command in names.iter().filter_map(|name| xsan.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            _ = writeln!(commands, "  {literal}{:NAME_WIDTH$}{literal:#}{about}", command.get_name());
        }
        commands.push('\n');
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{commands}{header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    xsan.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let xsan = super::super::Cli::command();
        let mut visible = Vec::from_iter(xsan.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        [&mut visible, &mut grouped].into_iter().for_each(|names| names.sort_unstable());
        assert_eq!(grouped, visible);
    }
}
