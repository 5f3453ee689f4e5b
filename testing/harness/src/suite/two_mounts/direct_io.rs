//! Direct I/O on a file that another mount has extended.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::shell;
use crate::suite::surviving_mount::can_resend;

/// Asynchronous reads find the new data, and a write that a quota refuses leaves that data alone.
pub(super) fn after_growth(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    if !shell::has_program("python3") {
        crate::skip::note("asynchronous I/O needs python3");
        return Ok(());
    }
    run_script(cluster, points.map(|point| point.join("direct")), None)?;
    let Some(apart) = ExtraMount::start_in_pid_namespace(cluster, "direct-apart", "")? else { return Ok(()) };
    run_script(
        cluster,
        [points[0], apart.point()].map(|point| point.join("direct-apart")),
        Some(apart.pid()),
    )
    .context("on a mount that cannot inspect its callers")?;
    apart.stop()
}

fn run_script(cluster: &Cluster, directories: [PathBuf; 2], supervisor: Option<u32>) -> Result<()> {
    fs::create_dir(&directories[0])?;
    shell::stdout(cluster.mooseng(&["quota", "set", "--bytes", "1MiB"]).arg(&directories[0]))?;
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("direct_io.py")]).args(directories);
    if let Some(pid) = supervisor {
        python.arg(pid.to_string()).args(can_resend().then_some("--upgrades"));
    }
    shell::stdout_within(&mut python, Duration::from_secs(240)).map(drop)
}
