//! The logs and pid files of a cluster. They need only its directories, and so also serve after its guard is gone.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use super::STOP_LIMIT;
use crate::shell::procfs;
use crate::{mounts, shell, wait};

/// Covers the coarse clocks of `/proc` and of file times.
const CLOCK_SLACK: Duration = Duration::from_secs(1);

/// Returns the tails of the logs of the cluster in `data`.
pub(crate) fn log_tails(data: &Path) -> String {
    let mut words = String::new();
    for path in logs(data) {
        let text = fs::read_to_string(&path).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let last = lines.get(lines.len().saturating_sub(12)..).unwrap_or_default();
        words.push_str(&format!("--- {}\n{}\n", path.display(), last.join("\n")));
    }
    words
}

/// Lists the logs that the cluster in `data` may have.
pub(crate) fn logs(data: &Path) -> impl Iterator<Item = PathBuf> {
    let logs = fs::read_dir(data.join("log")).into_iter().flatten().flatten().map(|entry| entry.path());
    [harness_file(data, "up.log"), harness_file(data, "remount.log")].into_iter().chain(logs)
}

/// A file of the harness beside the data directory, which belongs to the cluster alone.
pub(super) fn harness_file(data: &Path, what: &str) -> PathBuf {
    data.with_extension(what)
}

/// Kills a cluster's leftover processes and unmounts it, given only its directories; for guards, and for the parent of a suite
/// that was itself killed.
pub(crate) fn sweep(data: &Path, mount: &Path) {
    let pid_files = ["up.pid", "remount.pid"].map(|name| harness_file(data, name));
    let mut pids: Vec<u32> = pid_files.iter().filter_map(|path| read_pid(path)).collect();
    pids.extend(recorded_pids(data).into_values());
    pids.retain(|pid| is_ours(*pid));
    for pid in &pids {
        shell::signal(*pid, Signal::KILL);
    }
    wait::quietly(STOP_LIMIT, || pids.iter().all(|pid| !shell::is_alive(*pid)));
    mounts::unmount_below(mount);
    mounts::unmount_below(data);
}

/// The processes in `DATA/run/NAME.pid` that still exist.
pub(super) fn recorded_pids(data: &Path) -> BTreeMap<String, u32> {
    let files = fs::read_dir(data.join("run")).into_iter().flatten().flatten().map(|entry| entry.path());
    files
        .filter(|path| path.extension().is_some_and(|end| end == "pid"))
        .filter_map(|path| {
            let name = path.file_stem()?.to_str()?.to_owned();
            Some((name, read_pid(&path)?))
        })
        .collect()
}

/// Returns the process of a pid file, if it still exists.
fn read_pid(path: &Path) -> Option<u32> {
    let pid = fs::read_to_string(path).ok()?.trim().parse().ok()?;
    let written_at = fs::metadata(path).ok()?.modified().ok()?;
    let file_age = written_at.elapsed().unwrap_or_default();
    // A process or thread that is younger than the file has reused the pid, perhaps in another suite's cluster.
    if procfs::age(pid)? + CLOCK_SLACK < file_age {
        return None;
    }
    Some(pid)
}

/// Whether a pid is a live `mooseng` process. Pid files outlive their processes, and the kernel reuses pids.
pub(super) fn is_ours(pid: u32) -> bool {
    shell::is_alive(pid) && shell::command_line(pid).contains("mooseng")
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn sweep_spares_reused_pid() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        fs::create_dir_all(data.join("run")).unwrap();
        let mut foreign = Command::new("sleep").arg("1000").spawn().unwrap();
        fs::write(data.join("run/master-1.pid"), format!("{}\n", foreign.id())).unwrap();
        assert_eq!(recorded_pids(&data), BTreeMap::from([("master-1".to_owned(), foreign.id())]));
        sweep(&data, &scratch.path().join("mnt"));
        let alive = foreign.try_wait().unwrap().is_none();
        foreign.kill().unwrap();
        foreign.wait().unwrap();
        assert!(alive);
    }

    #[test]
    fn sweep_spares_daemon_of_another_cluster() {
        let scratch = tempfile::tempdir().unwrap();
        let data = scratch.path().join("data");
        fs::create_dir_all(data.join("run")).unwrap();
        let mut daemon = Command::new("sleep").arg0("mooseng").arg("1000").spawn().unwrap();
        wait::quietly(STOP_LIMIT, || shell::command_line(daemon.id()).starts_with("mooseng 1000"));
        for path in [data.join("run/master-1.pid"), harness_file(&data, "up.pid")] {
            fs::write(&path, daemon.id().to_string()).unwrap();
            let long_ago = SystemTime::now() - Duration::from_secs(60);
            fs::File::open(path).unwrap().set_modified(long_ago).unwrap();
        }
        sweep(&data, &scratch.path().join("mnt"));
        let was_spared = daemon.try_wait().unwrap().is_none();

        fs::write(data.join("run/master-1.pid"), daemon.id().to_string()).unwrap();
        sweep(&data, &scratch.path().join("mnt"));
        let was_killed = daemon.try_wait().unwrap().is_some();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        assert!(was_spared, "a process that is younger than the pid file was killed");
        assert!(was_killed, "the recorded process was spared");
    }
}
