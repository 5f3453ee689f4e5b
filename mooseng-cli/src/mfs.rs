//! The commands of MooseFS 3, as adapters over the native ones (docs/migrating.md).

mod call;
mod info;
mod mount;
mod numbers;
mod policy;
mod quota;
mod snapshot;

use std::ffi::OsString;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args as _, FromArgMatches as _};

use self::call::Call;
pub(crate) use self::mount::{mount_once, translate as translate_mount};
use self::policy::Property::{Class, Goal, TrashTime};
use crate::{Target, output};

pub(crate) struct Tool {
    name: &'static str,
    /// As for `getopt(3)`.
    options: &'static str,
    usage: &'static str,
    /// Runs the tool. It returns only an error of the whole call, and prints those of single paths to standard output.
    act: fn(&Call<'_>) -> Result<ExitCode>,
}

const fn tool(
    name: &'static str,
    options: &'static str,
    usage: &'static str,
    act: fn(&Call<'_>) -> Result<ExitCode>,
) -> Tool {
    Tool { name, options, usage, act }
}

static ALL: [Tool; 15] = [
    tool("mfsgetgoal", "nhHkmgr", "[-nhHkmgr] PATH...", |call| policy::get(call, Goal)),
    tool("mfssetgoal", "nhHkmgr", "[-nhHkmgr] GOAL[+|-] PATH...", |call| policy::set(call, Goal)),
    tool("mfsgetsclass", "nhHkmgr", "[-nhHkmgr] PATH...", |call| policy::get(call, Class)),
    tool("mfssetsclass", "nhHkmgr", "[-nhHkmgr] CLASS PATH...", |call| policy::set(call, Class)),
    tool("mfsgettrashtime", "nhHkmgr", "[-nhHkmgr] PATH...", |call| policy::get(call, TrashTime)),
    tool("mfssettrashtime", "nhHkmgr", "[-nhHkmgr] SECONDS[+|-] PATH...", |call| {
        policy::set(call, TrashTime)
    }),
    tool("mfsgetquota", "nhHkmg", "[-nhHkmg] DIR...", quota::get),
    tool(
        "mfssetquota",
        "nhHkmgp:i:I:l:L:s:S:r:R:",
        "[-nhHkmg] [-i|-I INODES] [-l|-L LENGTH] [-p SECONDS] DIR...",
        quota::set,
    ),
    tool("mfsdelquota", "nhHkmgaAiIlLsSrR", "[-nhHkmgaAiIlL] DIR...", quota::delete),
    tool("mfsdirinfo", "nhHkmgidfclsrp", "[-nhHkmgidfclsr] PATH...", info::directory),
    tool("mfsfileinfo", "qcs", "[-q] FILE...", info::file),
    tool("mfscheckfile", "nhHkmg", "[-nhHkmg] FILE...", info::check),
    tool("mfsmakesnapshot", "ocp", "[-ocp] SOURCE... DESTINATION", snapshot::make),
    tool("mfsrmsnapshot", "f", "[-f] PATH...", snapshot::remove),
    tool("mfsmount", "hVfsdmnpo:c:H:P:S:B:L:", mount::USAGE, mount::run),
];

/// Returns the tool that the first argument names.
pub(crate) fn named(args: &[OsString]) -> Option<&'static Tool> {
    let name = Path::new(args.first()?).file_name()?;
    ALL.iter().find(|tool| name == tool.name)
}

/// Returns the global options. These tools have no flags for a cluster or a key, so an empty command line is parsed,
/// which leaves the values from the environment.
pub(crate) fn target() -> Result<Target> {
    let matches = Target::augment_args(clap::Command::new("mfs")).try_get_matches_from(["mfs"])?;
    Ok(Target::from_arg_matches(&matches)?)
}

impl Tool {
    pub(crate) fn run(&self, args: Vec<OsString>) -> ExitCode {
        let act = || (self.act)(&Call::parse(&target()?, self.options, args)?);
        act().unwrap_or_else(|error| {
            let name = self.name;
            let error = output::printable(&mooseng_env::excerpt::message(&format!("{error:#}")));
            writeln!(std::io::stderr(), "{name}: {error}\nusage: {name} {}", self.usage).ok();
            ExitCode::FAILURE
        })
    }
}
