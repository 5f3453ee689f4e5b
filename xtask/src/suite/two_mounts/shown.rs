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
/// Deadline for a resumed mount to invalidate its kernel's cache.
const LATEST: Duration = Duration::from_secs(2);
const MODE: u32 = 0o600;

/// A change of the file `a` in a directory, and whether the other mount shows it.
type Change = (&'static str, fn(&Path) -> io::Result<()>, fn(&Path) -> bool);

const CHANGES: [Change; 6] = [
    (
        "a mode",
        |place| fs::set_permissions(place.join("a"), Permissions::from_mode(MODE)),
        |place| fs::metadata(place.join("a")).is_ok_and(|it| it.mode() & 0o777 == MODE),
    ),
    (
        "a length",
        |place| fs::write(place.join("a"), "longer"),
        |place| fs::metadata(place.join("a")).is_ok_and(|it| it.len() == 6),
    ),
    (
        "that a file was moved",
        |place| fs::rename(place.join("a"), place.join("b")),
        |place| !place.join("a").exists() && place.join("b").exists(),
    ),
    (
        "a file in the place of another",
        |place| fs::write(place.join("b"), "").and_then(|()| fs::rename(place.join("b"), place.join("a"))),
        |place| fs::metadata(place.join("a")).is_ok_and(|it| it.len() == 0),
    ),
    (
        "a new name in a list",
        |place| fs::write(place.join("b"), ""),
        |place| names(place).is_ok_and(|it| it == 2),
    ),
    ("that a file is gone", |place| fs::remove_file(place.join("a")), |place| !place.join("a").exists()),
];

pub(super) fn shown(changes: &ExtraMount, looks: &ExtraMount) -> Result<()> {
    let [ours, theirs] = [changes, looks].map(|mount| mount.point().join("shown"));
    let place = |at: &Path, number: u32| at.join(number.to_string());
    for number in 0..PLACES {
        fs::create_dir_all(place(&ours, number))?;
        fs::write(place(&ours, number).join("a"), "one")?;
        // The kernel caches negative entries only in an old directory.
        File::open(place(&ours, number))?.set_modified(UNIX_EPOCH)?;
    }
    // Fill the kernel's cache.
    let look = |number| -> Result<()> {
        ensure!(names(&place(&theirs, number))? == 1, "another list");
        ensure!(fs::metadata(place(&theirs, number).join("a"))?.len() == 3, "another length");
        ensure!(!place(&theirs, number).join("b").exists(), "another name");
        Ok(())
    };
    (0..PLACES).try_for_each(look)?;
    for (number, (what, change, is_shown)) in (1..PLACES).zip(CHANGES.iter().cycle()) {
        wait::check_interrupt()?;
        change(&place(&ours, number))?;
        let place = place(&theirs, number);
        ensure!(is_shown(&place), "{} does not show {what}", place.display());
    }
    look(0)?;
    looks.signal(Signal::STOP);
    let changed = CHANGES[1].1(&place(&ours, 0)).and_then(|()| CHANGES[4].1(&place(&ours, 0)));
    looks.signal(Signal::CONT);
    changed?;
    let frozen = place(&theirs, 0);
    shows("what was changed while it was frozen", || CHANGES[1].2(&frozen) && CHANGES[4].2(&frozen))?;
    println!("two_mounts: shown: {PLACES} changes, shown by the next look");
    Ok(())
}

fn names(place: &Path) -> io::Result<usize> {
    Ok(fs::read_dir(place)?.count())
}

fn shows(what: &str, mut is_shown: impl FnMut() -> bool) -> Result<()> {
    wait::until(LATEST, &format!("the other mount to show {what}"), || Ok(is_shown()))
}
