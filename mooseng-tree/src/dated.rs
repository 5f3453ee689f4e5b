//! Renews the marks of directories that were only *dated*: their time was set, as with `touch`, and their entries are
//! unchanged. A *mark* is the extended attribute that allows `mfsrmsnapshot` to remove an object.
//!
//! A directory's mark holds its modification time, so that it lapses with a change of the entries. MooseFS keeps the mark
//! of a directory whose time is set, and nightly jobs date their snapshots in this way.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};

use crate::directory::{Directory, Entry};
use crate::error::{Interrupted, is_denied};
use crate::mark;
use crate::observer::Observer;

/// Renews the marks in a tree as far as the caller may, and returns their number.
pub(crate) fn renew_marks((parent, name): Entry<'_>, observer: &dyn Observer) -> Result<u64> {
    ensure!(!observer.should_stop(), Interrupted);
    let Some(directory) = parent.enter_if_directory(name)? else { return Ok(0) };
    match renew_marks_in(&directory, observer) {
        // The removal then leaves this directory, and reports that.
        Err(error) if is_denied(&error) => Ok(0),
        renewed => renewed,
    }
}

fn renew_marks_in(directory: &Directory, observer: &dyn Observer) -> Result<u64> {
    let path = directory.entry(".");
    // The time is read first, so that the new mark does not cover an entry that is added during the listing.
    let stat = directory.stat(OsStr::new("."))?;
    if !mark::was_set(&path, &stat) {
        return Ok(0);
    }
    let mut renewed = 0;
    let mut has_unmarked_special = false;
    for (name, entry) in directory.list()? {
        if entry.is_dir() {
            renewed += renew_marks((directory, &name), observer)?;
        } else if !entry.is_file() && !mark::was_set(&directory.entry(&name), &entry) {
            has_unmarked_special = true;
        }
    }
    // The removal of a marked directory also takes its symbolic links and special files without a mark. One that a user
    // has added would be lost, so its directory gets no new mark.
    if is_dated(&stat) && !has_unmarked_special && !mark::is_set(&path, &stat) {
        mark::set(&path, stat.ino(), &stat)?;
        renewed += 1;
    }
    Ok(renewed)
}

/// Whether a directory's modification time appears to have been set explicitly. A change of the entries would have made
/// it equal to the change time, and left the access time behind.
///
/// A wrong answer loses nothing, because each entry needs a mark of its own.
fn is_dated(stat: &Metadata) -> bool {
    let modified = (stat.mtime(), stat.mtime_nsec());
    modified == (stat.atime(), stat.atime_nsec()) || modified != (stat.ctime(), stat.ctime_nsec())
}
