//! Direct I/O on a file that another mount has extended.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::shell;

/// Asynchronous reads find the new data, and a write that a quota refuses leaves that data alone.
pub(super) fn after_growth(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    if !shell::has_program("python3") {
        crate::skip::note("asynchronous I/O needs python3");
        return Ok(());
    }
    let directories = points.map(|point| point.join("direct"));
    fs::create_dir(&directories[0])?;
    shell::stdout(cluster.mooseng(&["quota", "set", "--bytes", "1MiB"]).arg(&directories[0]))?;
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("direct_io.py")]).args(directories);
    shell::stdout_within(&mut python, Duration::from_secs(240)).map(drop)
}
