//! The layout of `--help`: commands grouped by task, the global options in one place, and examples.

pub(crate) mod examples;

use clap::builder::styling::Style;
use clap::{Arg, Command};

/// The commands by task, in the order of `--help`.
const GROUPS: &[(&str, &[&str])] = &[
    ("Set up a cluster", &["up", "cluster", "join", "config", "import"]),
    ("Mount it", &["mount", "sync", "umount", "upgrade-mount"]),
    (
        "Watch it, and find out who does what",
        &["status", "health", "top", "session", "changes", "trace", "events", "du", "web"],
    ),
    ("Manage files and space", &["file", "class", "quota", "lock", "clone", "remove"]),
    ("Protect and recover data", &["trash", "snapshot", "backup", "scrub", "fsck"]),
    ("Maintain servers", &["server", "disk", "host", "network", "chunk", "balance", "bench", "debug"]),
    ("Control access", &["export", "limit", "s3", "csi", "tls", "cert", "key", "grpc"]),
    ("Span regions", &["region", "cell", "mirror", "conflict", "link"]),
    ("Integrate with the system", &["daemon", "completions", "man"]),
];

const CONVENTIONS: &str = "\
A path in the cluster is on a mount, or starts at the file system root: /mnt/mooseng/projects or /projects.
Counts, sizes and periods take units and words: 5M, 10GiB, 90s, '2 days', daily.
`mooseng COMMAND --help` describes a command.";

/// Lays out the help of `mooseng` and all its commands. The manual pages and the completions use the plain definition,
/// in which every command has the global options.
pub(crate) fn lay_out(mooseng: Command) -> Command {
    let header = *mooseng.get_styles().get_header();
    let names: Vec<String> =
        globals(&mooseng).filter_map(Arg::get_long).map(|long| format!("--{long}")).collect();
    let pointer = format!("{header}Global options:{header:#}\n  {}; see `mooseng --help`", names.join(", "));
    let overview = overview(&mooseng, header);
    mooseng
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .override_usage("mooseng [GLOBAL OPTIONS] <COMMAND>")
        .after_help(overview)
        .mut_args(|arg| if arg.is_global_set() { arg.hide(true) } else { arg })
        .mut_subcommands(|command| add_footer(command, "", &pointer, header))
}

fn globals(mooseng: &Command) -> impl Iterator<Item = &Arg> {
    mooseng.get_arguments().filter(|arg| arg.is_global_set())
}

/// Ends the help of a command, and of those below it, with its examples and the pointer to the global options.
fn add_footer(command: Command, parent: &str, pointer: &str, header: Style) -> Command {
    let path = format!("{parent} {}", command.get_name()).trim_start().to_owned();
    let examples = section("Examples", header, examples::of(&path).map(examples::show));
    let own = command.get_after_help().map(ToString::to_string);
    let footer: Vec<String> = [own, Some(pointer.to_owned()), examples].into_iter().flatten().collect();
    command.after_help(footer.join("\n\n")).mut_subcommands(|below| add_footer(below, &path, pointer, header))
}

fn section(title: &str, header: Style, lines: impl Iterator<Item = String>) -> Option<String> {
    let lines: Vec<String> = lines.collect();
    (!lines.is_empty()).then(|| format!("{header}{title}:{header:#}\n{}", lines.join("\n")))
}

/// Returns all of `mooseng --help` below the usage line.
fn overview(mooseng: &Command, header: Style) -> String {
    let literal = mooseng.get_styles().get_literal();
    let row = |name: &str, width: usize, text: &str| format!("  {literal}{name:width$}{literal:#}  {text}");
    let width = mooseng.get_subcommands().map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);
    let command =
        |name: &&str| Some(row(name, width, &mooseng.find_subcommand(name)?.get_about()?.to_string()));
    let groups = GROUPS.iter().map(|(title, names)| section(title, header, names.iter().filter_map(command)));

    let own = [("-h, --help", "Print help"), ("-V, --version", "Print version")];
    let options: Vec<_> =
        globals(mooseng).map(describe).chain(own.map(|(name, text)| (name.into(), text.into()))).collect();
    let width = options.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let rest = [
        section("Global options", header, options.iter().map(|(name, text)| row(name, width, text))),
        section("Common questions", header, examples::QUESTIONS.iter().map(examples::show)),
        Some(CONVENTIONS.to_owned()),
    ];
    groups.chain(rest).flatten().collect::<Vec<_>>().join("\n\n")
}

/// Returns an option with its value, and its description.
fn describe(option: &Arg) -> (String, String) {
    let choices: Vec<String> =
        option.get_possible_values().iter().map(|value| value.get_name().into()).collect();
    let value = match option.get_value_names() {
        Some([name, ..]) if choices.is_empty() => name.to_string(),
        _ => choices.join("|"),
    };
    let variable = option.get_env().map(|name| format!(" [env: {}]", name.display())).unwrap_or_default();
    let text = option.get_help().map(ToString::to_string).unwrap_or_default();
    (format!("--{} <{value}>", option.get_long().unwrap_or_default()), text + &variable)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    fn help(words: &str) -> String {
        lay_out(Cli::command()).try_get_matches_from(words.split(' ')).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_in_one_group() {
        let mooseng = Cli::command();
        let mut commands: Vec<&str> = mooseng
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands, "GROUPS must name each command once");
        let help = help("mooseng --help");
        assert!(commands.iter().all(|name| help.contains(&format!("\n  {name} "))), "{help}");
    }

    #[test]
    fn global_options_are_described_once_and_work_everywhere() {
        lay_out(Cli::command()).debug_assert();
        assert!(help("mooseng -h").contains("[env: MOOSENG_KEY_FILE]"));
        let own = help("mooseng quota set --help");
        let (options, footer) = own.split_once("Global options:").unwrap();
        assert!(!options.contains("--key-file") && footer.contains("--key-file"), "{own}");
        assert!(footer.contains("mooseng quota set /"), "{own}");
        let words = "mooseng quota list --master a".split(' ');
        assert!(lay_out(Cli::command()).try_get_matches_from(words).is_ok());
    }

    #[test]
    fn every_example_parses() {
        for (_, lines) in examples::QUESTIONS.iter().chain(examples::ALL) {
            for line in *lines {
                let parsed = Cli::command().try_get_matches_from(format!("mooseng {line}").split(' '));
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            }
        }
    }
}
