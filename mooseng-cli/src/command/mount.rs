//! `mooseng sync` and `mooseng umount`. They talk to the mount on this machine, and need no master and no key.

pub(crate) mod start;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use mooseng_client::ControlError;
use serde::Serialize;

use crate::output;

/// Arguments of `sync` and `umount`.
#[derive(Debug, Args)]
pub(crate) struct MountArgs {
    /// Mount point; for `sync`, also any path below it
    path: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    schema: u32,
    path: String,
    /// `None` after an error.
    mount_point: Option<String>,
    ok: bool,
    error: Option<String>,
}

pub(crate) fn sync(args: &MountArgs) -> anyhow::Result<ExitCode> {
    report(args, "sync", mooseng_client::sync_mount(&args.path))
}

pub(crate) fn umount(args: &MountArgs) -> anyhow::Result<ExitCode> {
    report(args, "umount", mooseng_client::unmount(&args.path))
}

/// Like `sync(1)` and `umount(8)`, the commands print nothing on success.
fn report(
    args: &MountArgs,
    command: &str,
    outcome: Result<PathBuf, ControlError>,
) -> anyhow::Result<ExitCode> {
    if args.json {
        output::json(&Report {
            schema: 1,
            path: output::json_path(&args.path),
            mount_point: outcome.as_deref().ok().map(output::json_path),
            ok: outcome.is_ok(),
            error: outcome.as_ref().err().map(ToString::to_string),
        })?;
    }
    outcome.with_context(|| format!("{command} {}", output::path(&args.path)))?;
    Ok(ExitCode::SUCCESS)
}
