//! The kernel caches unchanged files and directories for an hour, yet another mount's change must be visible to the
//! first access after it returns. A frozen mount, which the masters did not wait for, must show it soon after it
//! resumes.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::extra_mount::ExtraMount;
use crate::wait;

/// Directories with one file each, since a recently changed one is not cached for long.
const PLACES: u32 = 60;
/// Deadline for a resumed mount to invalidate its kernel's cache. Otherwise the old entries stay for an hour.
const LATEST: Duration = Duration::from_secs(2);
const MODE: u32 = 0o600;

/// A change of the file `a` in a directory, and whether the other mount shows it.
type Change = (&'static str, fn(&Path) -> io::Result<()>, fn(&Path) -> bool);

const CHANGES: [Change; 6] = [
    (
        "a mode",
        |directory| fs::set_permissions(directory.join("a"), Permissions::from_mode(MODE)),
        |directory| fs::metadata(directory.join("a")).is_ok_and(|it| it.mode() & 0o777 == MODE),
    ),
    (
        "a length",
        |directory| fs::write(directory.join("a"), "longer"),
        |directory| fs::metadata(directory.join("a")).is_ok_and(|it| it.len() == 6),
    ),
    (
        "that a file was moved",
        |directory| fs::rename(directory.join("a"), directory.join("b")),
        |directory| !directory.join("a").exists() && directory.join("b").exists(),
    ),
    (
        "a file in the place of another",
        |directory| {
            fs::write(directory.join("b"), "")
                .and_then(|()| fs::rename(directory.join("b"), directory.join("a")))
        },
        |directory| fs::metadata(directory.join("a")).is_ok_and(|it| it.len() == 0),
    ),
    (
        "a new name in a list",
        |directory| fs::write(directory.join("b"), ""),
        |directory| names(directory).is_ok_and(|it| it == 2),
    ),
    (
        "that a file is gone",
        |directory| fs::remove_file(directory.join("a")),
        |directory| !directory.join("a").exists(),
    ),
];

pub(super) fn kernel_cache(changes: &ExtraMount, reader: &ExtraMount) -> Result<()> {
    let [ours, theirs] = [changes, reader].map(|mount| mount.point().join("shown"));
    let directory = |at: &Path, number: u32| at.join(number.to_string());
    for number in 0..PLACES {
        fs::create_dir_all(directory(&ours, number))?;
        fs::write(directory(&ours, number).join("a"), "one")?;
        // The kernel caches negative entries only in an old directory.
        File::open(directory(&ours, number))?.set_modified(UNIX_EPOCH)?;
    }
    // Fill the kernel's cache.
    let fill_cache = |number| -> Result<()> {
        ensure!(names(&directory(&theirs, number))? == 1, "another list");
        ensure!(fs::metadata(directory(&theirs, number).join("a"))?.len() == 3, "another length");
        ensure!(!directory(&theirs, number).join("b").exists(), "another name");
        Ok(())
    };
    (0..PLACES).try_for_each(fill_cache)?;
    for (number, (what, change, is_visible)) in (1..PLACES).zip(CHANGES.iter().cycle()) {
        wait::check_interrupt()?;
        change(&directory(&ours, number))?;
        let directory = directory(&theirs, number);
        ensure!(is_visible(&directory), "{} does not show {what}", directory.display());
    }
    fill_cache(0)?;
    reader.signal(Signal::STOP);
    let changed = CHANGES[1].1(&directory(&ours, 0)).and_then(|()| CHANGES[4].1(&directory(&ours, 0)));
    reader.signal(Signal::CONT);
    changed?;
    let frozen = directory(&theirs, 0);
    shows("what was changed while it was frozen", || CHANGES[1].2(&frozen) && CHANGES[4].2(&frozen))?;
    println!("two_mounts: kernel cache: {PLACES} changes, visible to the next access");
    Ok(())
}

fn names(directory: &Path) -> io::Result<usize> {
    Ok(fs::read_dir(directory)?.count())
}

fn shows(what: &str, mut is_visible: impl FnMut() -> bool) -> Result<()> {
    wait::until(crate::stall::limit(LATEST), &format!("the other mount to show {what}"), || Ok(is_visible()))
}
