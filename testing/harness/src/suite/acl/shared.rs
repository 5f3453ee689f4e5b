//! ACLs and flags across mounts, and what has no counterpart on a local file system.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, IFlags};

use super::sh;
use crate::cluster::Cluster;
use crate::extra_mount::{ExtraMount, NO_KERNEL_LEASES};
use crate::wait;

const LIMIT: Duration = Duration::from_secs(60);

pub(super) fn run(cluster: &Cluster, binary: &Path) -> Result<()> {
    // No timer may write back the data that is meant to be dirty.
    for (name, settings) in [("second", "dirty_expire_ms = 600000"), ("uncached", NO_KERNEL_LEASES)] {
        let other = ExtraMount::start(cluster, name, settings)?;
        let [here, there] = [cluster.mount_point(), other.point()].map(|mount| mount.join(name));
        fs::create_dir(&here)?;
        changes_are_seen_at_once(&here, &there)?;
        if name == "second" {
            open_file_obeys_new_flag(&here, &there)?;
            accepted_data_is_kept(cluster, &here, &there)?;
        }
        other.stop()?;
    }
    println!("acl: a second mount sees every change at once, and loses no accepted data to a flag");
    mount_without_acls_checks_the_mode(cluster)?;
    named_reader_may_ask_about_a_file(cluster.mount_point(), binary)
}

fn is_permitted(directory: &Path, command: &str) -> Result<bool> {
    Ok(sh(directory, &format!("if {command}; then echo yes; fi >&1 2>/dev/null"))?.ends_with("yes\n"))
}

/// Each change leaves the mode as it is, so that only the ACL tells the other kernel.
fn changes_are_seen_at_once(here: &Path, there: &Path) -> Result<()> {
    sh(here, "mkdir d; touch f d/f; chmod 770 f d; setfacl -m u:60009:rwx f d")?;
    for round in 0..6 {
        let is_granted = round % 2 == 0;
        sh(here, &format!("setfacl -n -m u:60001:{} f d", if is_granted { "rwx" } else { "-" }))?;
        for command in ["cat f", "cat d/f"] {
            let found = is_permitted(there, &format!("as 60001 60001 {command}"))?;
            ensure!(found == is_granted, "round {round}: `{command}` followed the old ACL");
        }
    }
    for user in [60_002, 60_003] {
        sh(here, &format!("setfacl -d --set u::rwx,g::-,o::-,u:{user}:rwx d"))?;
        sh(
            there,
            &format!("umask 077; mkdir d/{user}; for n in 1 2 3; do touch d/{user}/$n d/{user}.$n; done"),
        )?;
        let list = format!("getfacl -n d/{user}/3 d/{user}.3");
        let (shown, stored) = (sh(there, &list)?, sh(here, &list)?);
        let is_inherited =
            shown.matches(&format!("user:{user}:rwx")).count() == 2 && shown.contains("mask::rw-");
        ensure!(is_inherited && shown == stored, "created:\n{shown}seen by the other mount:\n{stored}");
    }
    sh(here, "chattr +i d")?;
    for command in ["touch d/new", "rm d/f", "chmod 700 d"] {
        ensure!(!is_permitted(there, command)?, "`{command}` changed an immutable directory");
    }
    sh(here, "chattr -i d; chattr +a d/f")?;
    ensure!(!is_permitted(there, "touch d/new; rm d/f")?, "an append-only file was removed");
    sh(there, "chattr -a d/f; rm d/f d/new").map(drop)
}

fn set_flags(path: &Path, flags: IFlags) -> Result<()> {
    Ok(rustix::fs::ioctl_setflags(File::open(path)?, flags)?)
}

fn is_refused<T>(result: std::io::Result<T>) -> bool {
    result.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

fn open_file_obeys_new_flag(here: &Path, there: &Path) -> Result<()> {
    let file = File::create(there.join("open"))?;
    file.write_all_at(&[1; 8192], 0)?;
    file.sync_all()?;
    let source = File::open(there.join("open"))?;
    let allocate = |flags| rustix::fs::fallocate(&file, flags, 0, 4096).map_err(std::io::Error::from);
    let copy_to = |mut to| rustix::fs::copy_file_range(&source, Some(&mut 0), &file, Some(&mut to), 10);
    for flags in [IFlags::IMMUTABLE, IFlags::APPEND] {
        set_flags(&here.join("open"), flags)?;
        ensure!(is_refused(file.write_at(b"x", 0)), "{flags:?}: a write succeeded");
        ensure!(is_refused(file.set_len(9000)), "{flags:?}: a truncation succeeded");
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        ensure!(is_refused(allocate(punch)), "{flags:?}: a hole was punched");
        ensure!(is_refused(copy_to(100).map_err(Into::into)), "{flags:?}: a range was copied");
        let is_immutable = flags == IFlags::IMMUTABLE;
        ensure!(is_refused(allocate(FallocateFlags::empty())) == is_immutable, "{flags:?}: fallocate");
        ensure!(is_refused(file.write_at(&[1], 8192)) == is_immutable, "{flags:?}: a write at the end");
    }
    file.sync_all()?;
    ensure!(fs::read(here.join("open"))? == [1; 8193], "the content has changed");
    Ok(())
}

/// Dirty data under a write lease reaches the file before the flag. Other dirty data is reported and rescued.
fn accepted_data_is_kept(cluster: &Cluster, here: &Path, there: &Path) -> Result<()> {
    fs::write(here.join("leased"), [1; 8192])?;
    let mut leased = File::options().append(true).open(there.join("leased"))?;
    leased.write_all(&[1; 100])?;
    set_flags(&here.join("leased"), IFlags::IMMUTABLE)?;
    ensure!(fs::read(here.join("leased"))? == [1; 8292], "appended data is missing");
    leased.sync_all()?;

    for (name, length) in [("inline", 100), ("chunk", 100_000)] {
        fs::write(here.join(name), b"old")?;
        // A child process would flush the file when it closes its copy of the descriptor.
        let file = File::options().write(true).open(there.join(name))?;
        file.write_all_at(&vec![2; length], 0)?;
        set_flags(&here.join(name), IFlags::IMMUTABLE)?;
        ensure!(is_refused(file.sync_all()), "{name}: the loss was not reported");
        ensure!(fs::read(there.join(name))? == b"old", "{name}: an immutable file has changed");
        wait::until(LIMIT, "the data to reach lost+found", || {
            let entries = fs::read_dir(cluster.mount_point().join("lost+found")).into_iter().flatten();
            Ok(entries
                .flatten()
                .any(|entry| fs::read(entry.path()).is_ok_and(|data| data == vec![2; length])))
        })?;
    }
    Ok(())
}

/// Data in the kernel's pages, or in the mount's buffer, is stored before a flag that the same mount sets.
pub(super) fn dirty_pages_precede_flag([other, exclusive]: [&Path; 2]) -> Result<()> {
    let file = File::create(exclusive.join("pages"))?;
    file.write_all_at(&[3; 10_000], 0)?;
    set_flags(&exclusive.join("pages"), IFlags::IMMUTABLE)?;
    file.sync_all()?;
    // This kernel accepts the write, so only the sync can fail.
    let late = file.write_all_at(b"late", 0).and_then(|()| file.sync_all());
    ensure!(is_refused(late), "a write to an immutable file was not refused");
    ensure!(fs::read(other.join("pages"))? == [3; 10_000], "the file lacks data written before the flag");
    Ok(())
}

fn mount_without_acls_checks_the_mode(cluster: &Cluster) -> Result<()> {
    let plain = ExtraMount::start(cluster, "plain", "acl = false")?;
    sh(cluster.mount_point(), "mkdir -m 700 off; setfacl -m u:60001:rx,d:u:60001:rwx off")?;
    for command in ["as 60001 60001 ls off", "setfacl -m u:60002:r off", "getfattr -m - off | grep -q acl"] {
        ensure!(!is_permitted(plain.point(), command)?, "`{command}` succeeded on a mount without ACLs");
    }
    sh(plain.point(), "touch off/f")?;
    let inherited = sh(cluster.mount_point(), "getfacl -n off/f")?;
    ensure!(inherited.contains("user:60001:rwx") && inherited.contains("mask::r--"), "{inherited}");
    plain.stop()
}

fn named_reader_may_ask_about_a_file(mount: &Path, binary: &Path) -> Result<()> {
    sh(mount, "echo x >asked; setfacl -m u:60001:rw,u:60002:- asked")?;
    // Other users may be unable to reach the program by its path.
    let as_user = |user: u32, words: &str| {
        is_permitted(
            mount,
            &format!("as {user} {user} /proc/self/fd/3 file {words} 3<'{}'", binary.display()),
        )
    };
    ensure!(as_user(60_001, "class asked")?, "a reader named by the ACL was refused");
    ensure!(!as_user(60_002, "class asked")? && !as_user(60_003, "class asked")?, "another user was served");
    ensure!(!as_user(60_001, "class --set 2CP asked")?, "a user other than the owner changed the class");
    ensure!(as_user(0, "class --set 2CP asked")?, "root could not change the class");
    Ok(())
}
