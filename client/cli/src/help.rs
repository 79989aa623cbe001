//! `ebb --help`: the commands under headings. Clap itself has only one heading for all commands.

use crate::args::Cli;
use clap::CommandFactory;

/// The headings of `ebb --help`, each with the commands listed under it. A test fails if a command
/// is missing here.
const COMMANDS_BY_HEADING: [(&str, &[&str]); 7] = [
    ("Start here", &["up", "mount", "status"]),
    ("Cluster", &["down", "scale", "node", "meta", "zone", "bucket", "upgrade", "serve"]),
    ("Files", &["ls", "cp", "cat", "stat", "mkdir", "mv", "rm", "umount", "job"]),
    ("Cache and S3", &["du", "flush", "warm", "evict", "restore", "revert", "env"]),
    ("Users", &["user", "volume", "token", "login", "usage", "cache"]),
    ("Diagnosis", &["top", "page", "doctor", "stats", "fsck", "bench"]),
    ("Shell", &["completions"]),
];

/// The definition of the command line, with the headings in its help.
pub(crate) fn clap_command_with_headings() -> clap::Command {
    let command = Cli::command();
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let names = COMMANDS_BY_HEADING.iter().flat_map(|(_, names)| *names);
    let width = names.map(|name| name.len()).max().unwrap_or(0);
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (heading, names) in COMMANDS_BY_HEADING {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}\n");
    template += "\n`ebb COMMAND --help` explains a command.";
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of the help between the usage and the options.
    fn listing() -> Vec<String> {
        let help = clap_command_with_headings().render_help().to_string();
        let lines = help.lines().skip_while(|line| !line.starts_with("Usage:")).skip(2);
        lines.take_while(|line| *line != "Options:").map(str::to_owned).collect()
    }

    #[test]
    fn each_command_is_under_exactly_one_heading() {
        let listing = listing();
        let rows = listing.iter().filter_map(|line| line.strip_prefix("  "));
        let mut listed = Vec::from_iter(rows.filter_map(|row| row.split(' ').next()));
        assert_eq!((&*listing[0], &listed[..3]), ("Start here:", &["up", "mount", "status"][..]));
        let command = Cli::command();
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        let mut defined = Vec::from_iter(visible.map(clap::Command::get_name));
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined);
    }

    /// Clap doesn't wrap the text of a template.
    #[test]
    fn the_list_of_commands_fits_into_80_columns() {
        for line in listing() {
            assert!(line.chars().count() <= 80, "shorten this: {line}");
        }
    }
}
