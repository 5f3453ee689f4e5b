//! Readers open, map and read a log while it grows.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::shell;

/// No reader on either mount may see zeros behind an earlier end of the file. They are processes, because such a fault
/// can also be a `SIGBUS`.
pub(super) fn followed(points: [&Path; 2], rounds: u32) -> Result<()> {
    if !shell::has_program("python3") {
        crate::skip::note("following a log needs python3");
        return Ok(());
    }
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("followed.py"), &(400 * rounds).to_string()]).args(points);
    shell::stdout_within(&mut python, Duration::from_secs(120) * rounds).map(drop)
}
