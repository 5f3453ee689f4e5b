//! `bench --suite scale`: builds and runs `mooseng-scale`, which measures real masters under synthetic chunkservers and
//! clients.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::BenchArgs;
use crate::{cargo, shell};

/// A last resort; the program limits each of its phases.
const LIMIT: Duration = Duration::from_secs(24 * 3600);

pub(super) fn run(root: &Path, args: &BenchArgs, scratch: &Path) -> Result<()> {
    let binary = args.binary(root)?;
    cargo::run(root, &["build", "--package", "mooseng-scale", "--release"])?;
    let mut command = Command::new(cargo::target_directory(root).join("release/mooseng-scale"));
    command.env("TMPDIR", scratch).arg("--binary").arg(binary);
    command.args(["--port", &args.port_base.to_string(), "--chunks", &args.files().to_string()]);
    if let Some(path) = &args.json {
        command.arg("--json").arg(path);
    }
    shell::visible(command.args(&args.scale_options), LIMIT)
}
