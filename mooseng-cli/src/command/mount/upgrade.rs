//! `mooseng upgrade-mount`: moves live mounts to the installed program.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::ensure;
use clap::Args;
use mooseng_client::ControlError;
use serde::Serialize;

use crate::output;

/// Arguments of `upgrade-mount`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// Mount point, or any path below it
    #[arg(required_unless_present = "all")]
    path: Option<PathBuf>,
    /// Upgrade every mount of this machine, one at a time
    #[arg(long, conflicts_with = "path")]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    schema: u32,
    mounts: Vec<Outcome>,
}

#[derive(Debug, Serialize)]
struct Outcome {
    path: String,
    ok: bool,
    version: Option<String>,
    error: Option<String>,
}

pub(crate) fn run(args: &UpgradeArgs) -> anyhow::Result<ExitCode> {
    let paths = args.path.clone().map_or_else(mooseng_client::mount_points, |path| Ok(vec![path]))?;
    if paths.is_empty() {
        output::note("this machine has no MooseNG mount");
    }
    let mut mounts = Vec::new();
    let mut failures = Vec::new();
    for path in paths {
        let shown = output::path(&path);
        let upgraded = mooseng_client::upgrade_mount(&path);
        match &upgraded {
            Ok(_) if args.json => {}
            Ok(version) => output::line(&format!("{shown} now runs {}", version.escape_debug())),
            Err(ControlError::Io(error)) if args.all && error.kind() == ErrorKind::PermissionDenied => {
                output::note(&format!("skipped {shown}: only the user who mounted it has access"));
            }
            Err(error) => failures.push(format!("{shown} was not upgraded: {error}")),
        }
        let path = output::json_path(&path);
        let error = upgraded.as_ref().err().map(ToString::to_string);
        mounts.push(Outcome { path, ok: error.is_none(), version: upgraded.ok(), error });
    }
    if args.json {
        output::json(&Report { schema: 1, mounts })?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(ExitCode::SUCCESS)
}
