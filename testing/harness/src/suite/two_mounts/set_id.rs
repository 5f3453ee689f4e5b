//! The set-ID bits of an open file depend on the mode and the group that another mount has set since the open.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{
    FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown, fchown,
};
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use rustix::fs::{FallocateFlags, fallocate};

use crate::cluster::Cluster;
use crate::extra_mount::ExtraMount;
use crate::suite::differential::become_user;

const USER: u32 = 61_002;
const FOREIGN_GROUP: u32 = 61_099;
/// The mode at the open, the one that the other mount then sets, and the one after the call.
const MODES: [[u32; 3]; 3] = [[0o6777, 0o600, 0o600], [0o2775, 0o640, 0o640], [0o777, 0o6777, 0o777]];

type Call = fn(&File) -> io::Result<()>;

/// Each call, and the user who makes it.
const CALLS: [(&str, u32, Call); 4] = [
    ("ftruncate", USER, |file| file.set_len(1)),
    ("write", USER, |file| file.write_all_at(b"x", 0)),
    ("fallocate", USER, |file| Ok(fallocate(file, FallocateFlags::empty(), 0, 99)?)),
    ("fchown", 0, |file| fchown(file, Some(USER), None)),
];

pub(super) fn cleared_after_chmod(cluster: &Cluster, points: [&Path; 2]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        crate::skip::note("two_mounts: acting as another user needs root");
        return Ok(());
    }
    let mut wrong = Vec::new();
    for (name, user, call) in CALLS {
        for [first, second, expected] in MODES {
            let [here, there] = points.map(|point| point.join(format!("set-id-{name}-{first:o}")));
            fs::write(&here, "abc")?;
            fs::set_permissions(&here, Permissions::from_mode(first))?;
            let file = File::options().write(true).open(&there)?;
            fs::set_permissions(&here, Permissions::from_mode(second))?;
            call_as(user, call, &file)?;
            file.sync_all()?;
            let mode = fs::metadata(&here)?.mode() & 0o7777;
            if mode != expected {
                wrong.push(format!("{name} after a chmod from {first:o} to {second:o} leaves {mode:o}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("; "));
    former_group_gives_no_rights(points)?;
    cleared_by_suspected_rollback(cluster, points[0])
}

/// A mount that cannot inspect its callers takes a direct writer's truncation to the current length for a possible rollback,
/// which it serves on another path.
fn cleared_by_suspected_rollback(cluster: &Cluster, point: &Path) -> Result<()> {
    let Some(apart) = ExtraMount::start_in_pid_namespace(cluster, "set-id-apart", "")? else { return Ok(()) };
    let here = point.join("set-id-direct");
    fs::write(&here, "abc")?;
    let there = apart.point().join("set-id-direct");
    let file = File::options().write(true).custom_flags(libc::O_DIRECT).open(there)?;
    fs::set_permissions(&here, Permissions::from_mode(0o6777))?;
    call_as(USER, |file| file.set_len(3), &file)?;
    file.sync_all()?;
    drop(file);
    let mode = fs::metadata(&here)?.mode() & 0o7777;
    ensure!(mode == 0o777, "a direct writer's ftruncate leaves the mode {mode:o}");
    apart.stop()
}

/// The kernel checks `chmod` and `chgrp` against the group that it has cached.
fn former_group_gives_no_rights(points: [&Path; 2]) -> Result<()> {
    let open_before_chgrp = |name: &str, [first, second]: [u32; 2]| {
        let [here, there] = points.map(|point| point.join(name));
        fs::write(&here, "abc")?;
        chown(&here, Some(USER), Some(first))?;
        let file = File::open(there)?;
        chown(&here, None, Some(second))?;
        anyhow::Ok(file)
    };
    let file = open_before_chgrp("own-group", [USER, FOREIGN_GROUP])?;
    call_as(USER, |file| file.set_permissions(Permissions::from_mode(0o2755)), &file)?;
    let mode = file.metadata()?.mode() & 0o7777;
    ensure!(mode == 0o755, "an owner outside the file's group has set the mode {mode:o}");

    let file = open_before_chgrp("foreign-group", [FOREIGN_GROUP, USER])?;
    let result = call_as(USER, |file| fchown(file, None, Some(FOREIGN_GROUP)), &file);
    ensure!(result.is_err() && file.metadata()?.gid() == USER, "an owner has chosen a foreign group");
    Ok(())
}

fn call_as(user: u32, call: Call, file: &File) -> Result<()> {
    let as_user = || {
        if user != 0 {
            become_user(user)?;
        }
        anyhow::Ok(call(file)?)
    };
    std::thread::scope(|scope| scope.spawn(as_user).join()).map_err(|_| anyhow!("a thread panicked"))?
}
