//! The reference of commands: what `--help` prints for each.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::shell;
use crate::suite::cli::subcommands;

pub(super) const PAGE: &str = "docs/commands.md";

const INTRODUCTION: &str = "\
# Command reference

<!-- `cargo xtask references` writes this page from the help texts in mooseng-cli. -->

This page has the `--help` of every command. [The `mooseng` command](cli.md) describes what all commands share: how they
find the cluster, and their paths, units, exit codes and JSON. The global options work with every command.
";

pub(super) fn page(mooseng: &Path) -> Result<String> {
    let overview = help(mooseng, &["--help"])?;
    let mut page = format!("{INTRODUCTION}\n```text\n{overview}\n```\n");
    let mut names: Vec<&str> = subcommands(&overview).collect();
    names.sort_unstable();
    for name in names {
        add_command(&mut page, mooseng, &[name])?;
    }
    Ok(page)
}

/// Adds a command and those below it.
fn add_command(page: &mut String, mooseng: &Path, words: &[&str]) -> Result<()> {
    let text = help(mooseng, &[words, &["--help"]].concat())?;
    // The overview has the global options.
    let own: Vec<&str> = text.split("\n\n").filter(|part| !part.starts_with("Global options:")).collect();
    let level = if words.len() == 1 { "##" } else { "###" };
    page.push_str(&format!(
        "\n{level} `mooseng {}`\n\n```text\n{}\n```\n",
        words.join(" "),
        own.join("\n\n")
    ));

    for name in subcommands(&text) {
        add_command(page, mooseng, &[words, &[name]].concat())?;
    }
    Ok(())
}

fn help(mooseng: &Path, arguments: &[&str]) -> Result<String> {
    // The help shows the values of the variables that are set.
    let text = shell::stdout(Command::new(mooseng).args(arguments).env_clear())?;
    Ok(text.trim_end().lines().map(str::trim_end).collect::<Vec<_>>().join("\n"))
}
