//! The systemd units of an installation, and their verification.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::shell;

const UNITS: [&str; 6] = [
    "mooseng-master.service",
    "mooseng-chunkserver.service",
    "mooseng-web.service",
    "mooseng-s3.service",
    "mooseng-renew.service",
    "mooseng-renew.timer",
];
const VERIFY_LIMIT: Duration = Duration::from_secs(120);

/// Writes the units for programs in `prefix`, and verifies them against the programs in `stage`.
pub(super) fn stage(root: &Path, stage: &Path, prefix: &str) -> Result<()> {
    write(root, &stage.join("lib/systemd/system"), prefix)?;
    if !shell::has_program("systemd-analyze") {
        eprintln!("xtask: the units were not verified, because systemd-analyze is missing");
        return Ok(());
    }
    // A link in the temporary directory avoids characters that a unit would have to quote.
    let copies = tempfile::tempdir()?;
    let linked = copies.path().join("prefix");
    std::os::unix::fs::symlink(stage, &linked)?;
    write(root, copies.path(), &linked.to_string_lossy())?;
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no"]).args(UNITS.map(|unit| copies.path().join(unit)));
    let done = shell::finish(&mut verify, VERIFY_LIMIT)?;
    // An unknown key is only a warning.
    ensure!(
        done.status.success() && !done.stderr.contains("mooseng-"),
        "systemd-analyze verify: {}",
        done.stderr
    );
    Ok(())
}

fn write(root: &Path, directory: &Path, prefix: &str) -> Result<()> {
    fs::create_dir_all(directory)?;
    for unit in UNITS {
        let text = fs::read_to_string(root.join("packaging/systemd").join(unit))?;
        fs::write(directory.join(unit), text.replace("=/usr/bin/", &format!("={prefix}/bin/")))?;
    }
    Ok(())
}
