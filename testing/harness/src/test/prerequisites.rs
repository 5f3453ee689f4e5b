//! What this machine lacks for the selected jobs. It is found before the build, and reported again at the end.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::job::{Job, Load, Work};
use crate::suite::tools::{FOR_GUESTS, FOR_LARGE_LOADS, MKFS, PROGRAMS, Program};
use crate::{mounts, shell};

/// The only suite that needs no FUSE.
const UNMOUNTED: &str = "unmounted";

pub(super) struct Missing {
    /// Why this user cannot mount.
    fuse: Option<String>,
    programs: Vec<&'static Program>,
    is_root: bool,
}

impl Missing {
    pub(super) fn find(jobs: &[&Job]) -> Missing {
        let mounts = jobs.iter().any(|job| requires_fuse(job) || job.name() == "unit");
        let fuse = mounts.then(try_to_mount).and_then(Result::err).map(|error| format!("{error:#}"));
        Missing {
            fuse,
            programs: missing_programs(jobs, shell::has_program),
            is_root: rustix::process::geteuid().is_root(),
        }
    }

    /// Returns what to tell the user, if anything is missing.
    pub(super) fn advice(&self) -> Option<String> {
        let fuse = self.fuse.iter().map(|reason| {
            format!(
                "FUSE is unavailable: {reason}. No mount is tested; suite {UNMOUNTED} drives a real cluster through the \
                 library and S3. To test mounts, install fuse3 and run `modprobe fuse`, or start the container with \
                 `--device /dev/fuse --cap-add SYS_ADMIN`."
            )
        });
        let programs = (!self.programs.is_empty()).then(|| describe(&self.programs));
        fuse.chain(programs).reduce(|first, second| format!("{first}\n{second}"))
    }

    /// Returns why a job cannot run at all.
    pub(super) fn obstacle(&self, job: &Job) -> Option<String> {
        if self.fuse.is_some() && requires_fuse(job) {
            return Some("needs FUSE".to_owned());
        }
        let program = self.programs.iter().find(|program| program.required_by.contains(&job.name()))?;
        Some(format!("needs {} from the package {}", program.name, program.package))
    }

    /// Returns the words in the names of the crates' tests that cannot run.
    pub(super) fn test_markers(&self) -> Vec<&'static str> {
        let lacks_git = self.programs.iter().any(|program| program.name == "git");
        let markers =
            [("needs_fuse", self.fuse.is_some()), ("needs_git", lacks_git), ("needs_root", !self.is_root)];
        markers.into_iter().filter_map(|(marker, is_missing)| is_missing.then_some(marker)).collect()
    }
}

fn requires_fuse(job: &Job) -> bool {
    matches!(job.work, Work::Suite(suite) if suite.name != UNMOUNTED)
}

/// Mounts a file system without a daemon. A container may have the device, and still forbid that.
fn try_to_mount() -> Result<()> {
    File::options().read(true).write(true).open("/dev/fuse").context("open /dev/fuse")?;
    let directory = tempfile::Builder::new().prefix("mooseng-test-").tempdir()?;
    let point = directory.path().canonicalize()?;
    // fusermount3 sends the connection to this socket.
    let (receiver, sender) = UnixStream::pair()?;
    let mut mount = Command::new("fusermount3");
    mount.env("_FUSE_COMMFD", "0").arg(&point).stdin(OwnedFd::from(sender));
    let done = mount.output().context("run fusermount3")?;
    drop(receiver);
    mounts::unmount(&point);
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(())
}

fn missing_programs(jobs: &[&Job], is_installed: impl Fn(&str) -> bool) -> Vec<&'static Program> {
    let uses = |job: &Job, program: &Program| {
        program.required_by.iter().chain(program.optional_for).any(|name| *name == job.name())
    };
    let used = PROGRAMS
        .iter()
        .chain(&FOR_GUESTS)
        .chain(&MKFS)
        .filter(|program| jobs.iter().any(|job| uses(job, program)));
    let used_by_large_loads = FOR_LARGE_LOADS
        .iter()
        .filter(|program| jobs.iter().any(|job| job.load == Load::Large && uses(job, program)));
    used.chain(used_by_large_loads).filter(|program| !is_installed(program.name)).collect()
}

fn describe(programs: &[&Program]) -> String {
    let names: Vec<_> = programs.iter().map(|program| program.name).collect();
    let packages: BTreeSet<_> = programs.iter().map(|program| program.package).collect();
    format!(
        "missing programs: {}; checks that need them cannot run. Install them with: apt-get install {}",
        names.join(", "),
        Vec::from_iter(packages).join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(name: &str) -> Job {
        Job::new(name, Load::Small).unwrap()
    }

    #[test]
    fn missing_programs_are_named_for_selected_suites() {
        let message = describe(&missing_programs(&[&job("power_cuts")], |name| name != "mkfs.ext4"));
        assert!(message.ends_with("apt-get install e2fsprogs"), "{message}");
        assert!(missing_programs(&[], |_| false).is_empty());
    }

    #[test]
    fn real_cluster_runs_without_fuse() {
        let missing = Missing { fuse: Some("no device".into()), programs: Vec::new(), is_root: true };
        let runs = ["smoke", UNMOUNTED, "unit"].map(|name| missing.obstacle(&job(name)).is_none());
        assert_eq!(runs, [false, true, true]);
        assert_eq!(missing.test_markers(), ["needs_fuse"]);
    }

    #[test]
    fn programs_refer_to_existing_checks_and_ci_installs_them() {
        let script = std::fs::read_to_string(crate::root().unwrap().join(".ci/run")).unwrap();
        for Program { name, package, required_by, optional_for } in
            PROGRAMS.iter().chain(&FOR_GUESTS).chain(&MKFS).chain(&FOR_LARGE_LOADS)
        {
            assert!(required_by.iter().chain(*optional_for).all(|check| job(check).name() == *check));
            assert!(script.contains(&format!("[{name}]={package}")), ".ci/run lacks {name}");
        }
    }
}
