//! The control groups of machines with systemd. Each needs its own, or they would manage each other's services.
//!
//! They are below the groups of this process, so its limits still apply.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use super::LIMIT;
use crate::shell;

/// The hierarchies in which systemd tracks processes: their entries in `/proc/self/cgroup`, and their mount points.
const HIERARCHIES: [(&str, &str); 3] = [
    ("::/", "/sys/fs/cgroup"),
    ("::/", "/sys/fs/cgroup/unified"),
    (":name=systemd:/", "/sys/fs/cgroup/systemd"),
];

/// Returns the groups that contain all those of the suite with this scratch directory.
fn parents(scratch: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let parent = |(entry, point): (&str, &str)| {
        let own = Path::new(point).join(table.lines().find_map(|line| line.split_once(entry))?.1);
        own.join("cgroup.procs").exists().then_some(own.join(scratch.file_name()?))
    };
    HIERARCHIES.into_iter().filter_map(parent).collect()
}

/// Makes the groups for one boot, and returns the lines that move a shell into them.
pub(super) fn create(scratch: &Path) -> Result<String> {
    let mut script = String::new();
    for parent in parents(scratch) {
        fs::create_dir_all(&parent).with_context(|| format!("create {}", parent.display()))?;
        let earlier = fs::read_dir(&parent)?.flatten().filter(|entry| entry.path().is_dir()).count();
        let group = parent.join(format!("boot-{earlier}"));
        fs::create_dir(&group)?;
        writeln!(script, "echo 0 >'{}/cgroup.procs'", group.display())?;
    }
    Ok(script)
}

/// Removes the groups of a suite that has ended.
pub(crate) fn sweep(scratch: &Path) {
    for parent in parents(scratch).iter().filter(|parent| parent.exists()) {
        shell::clean_up(Command::new("find").arg(parent).args(["-type", "d", "-delete"]), LIMIT);
    }
}
