//! `mooseng completions` and `mooseng man`: shell completions and manual pages, generated from the command line's
//! definition.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::help::examples;
use crate::output;

/// Arguments of `completions`.
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// The shell that will read the script
    shell: Shell,
}

/// Arguments of `man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Directory in which to create man1 and man8
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub(crate) fn completions(args: &CompletionsArgs, mut mooseng: Command) -> anyhow::Result<ExitCode> {
    // The generator panics if a write fails, as it does on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut mooseng, "mooseng", &mut script);
    output::line(String::from_utf8(script)?.trim_end());
    Ok(ExitCode::SUCCESS)
}

/// Writes a page in section 1 for each command of `mooseng`, and one in section 8 for each of the `others`.
pub(crate) fn man(
    args: &ManArgs,
    mooseng: Command,
    others: impl Iterator<Item = Command>,
) -> anyhow::Result<ExitCode> {
    for (section, command) in std::iter::once(("1", mooseng)).chain(others.map(|command| ("8", command))) {
        let directory = args.directory.join(format!("man{section}"));
        let mut command = command.disable_help_subcommand(true);
        command.build();
        std::fs::create_dir_all(&directory)
            .and_then(|()| write_pages(&command, section, &directory))
            .with_context(|| format!("write manual pages to {}", output::path(&directory)))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn write_pages(command: &Command, section: &str, directory: &Path) -> std::io::Result<()> {
    let source = concat!("MooseNG ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command.clone()).section(section).source(source).manual("MooseNG Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;
    page.extend(examples_section(command).bytes());
    std::fs::write(directory.join(man.get_filename()), page)?;
    let mut shown = command.get_subcommands().filter(|command| !command.is_hide_set());
    shown.try_for_each(|command| write_pages(command, section, directory))
}

/// Returns a command's examples in roff, or nothing if it has none.
fn examples_section(command: &Command) -> String {
    let name = command.get_bin_name().and_then(|name| name.strip_prefix("mooseng "));
    let shown: Vec<String> = name.into_iter().flat_map(examples::of).map(examples::show).collect();
    if shown.is_empty() {
        return String::new();
    }
    format!(".SH EXAMPLES\n.nf\n{}\n.fi\n", shown.join("\n").replace('-', r"\-"))
}
