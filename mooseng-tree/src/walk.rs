//! The walk of clones and imports. It reads a directory in batches, whose entries the threads of a pool visit.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use rayon::{ThreadPool, ThreadPoolBuilder};
use rustix::fs::{Mode, OFlags, RawDir};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::directory::Directory;

/// The names of a directory that are in memory at once.
const BATCH: usize = 512;
/// The buffer for one `getdents(2)`, as large as that of glibc.
const LISTING_BYTES: usize = 32 << 10;
/// The stack of a pool's thread. While a thread waits for others, it takes on further directories on the same stack, so
/// that grows beyond the depth of the tree.
const STACK_BYTES: usize = 256 << 20;
/// A single thread waits for no other, so its stack follows the depth of the tree.
const SINGLE_STACK_BYTES: usize = 32 << 20;

/// Starts the threads of a walk, or fewer if the process may not reserve their stacks.
pub(crate) fn pool(threads: usize) -> Result<ThreadPool> {
    // Each directory in progress takes up to three descriptors.
    mooseng_env::daemon::raise_open_files();
    let start = |threads, stack| ThreadPoolBuilder::new().num_threads(threads).stack_size(stack).build();
    let threads = threads.min(affordable_stacks());
    if threads > 0
        && let Ok(pool) = start(threads, STACK_BYTES)
    {
        return Ok(pool);
    }
    start(1, SINGLE_STACK_BYTES)
        .context("cannot start a thread: check the limits on memory and processes in `ulimit -a`")
}

/// Returns how many stacks fit into a quarter of the memory that `ulimit` allows.
fn affordable_stacks() -> usize {
    let limit =
        [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current).min();
    limit.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX) / 4 / STACK_BYTES
}

/// Passes all names in a directory to `visit`, and stops at its first error.
pub(crate) fn batches(directory: &Directory, mut visit: impl FnMut(&[OsString]) -> Result<()>) -> Result<()> {
    let mut buffer = Vec::with_capacity(LISTING_BYTES);
    let shown = || directory.show(OsStr::new("."));
    let opened = open_source(&directory.entry(".")).with_context(shown)?;
    let mut listing = RawDir::new(opened, buffer.spare_capacity_mut());
    let mut batch = Vec::new();
    while let Some(entry) = listing.next() {
        let entry = match entry {
            Err(Errno::INTR) => continue,
            // The directory has been removed.
            Err(Errno::NOENT) => break,
            entry => entry.map_err(io::Error::from).with_context(shown)?,
        };
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name != "." && name != ".." {
            batch.push(name.to_owned());
        }
        if batch.len() == BATCH {
            visit(&batch)?;
            batch.clear();
        }
    }
    // The visit may descend far, and each level would keep this descriptor.
    drop(listing);
    if batch.is_empty() { Ok(()) } else { visit(&batch) }
}

/// Opens a source object without changing its access time, if the caller may.
pub(crate) fn open_source(path: &Path) -> io::Result<File> {
    // A user may have replaced it with a symbolic link or a pipe.
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let descriptor = match rustix::fs::open(path, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => rustix::fs::open(path, flags, Mode::empty())?,
        opened => opened?,
    };
    Ok(descriptor.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_batch_is_visited_with_the_listing_closed() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().canonicalize().unwrap();
        File::create(path.join("file")).unwrap();
        let descriptors = || {
            let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            open.filter(|entry| entry.path().read_link().is_ok_and(|target| target == path)).count()
        };
        let directory = Directory::open(&path).unwrap();
        let mut during = None;
        let count = |_: &[OsString]| {
            during = Some(descriptors());
            Ok(())
        };
        batches(&directory, count).unwrap();
        assert_eq!(during, Some(descriptors()));
    }

    #[test]
    fn unreadable_directory_is_named() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = Directory::open(scratch.path()).unwrap();
        let set_mode = |mode| rustix::fs::chmod(scratch.path(), Mode::from_raw_mode(mode)).unwrap();
        set_mode(0o300);
        let list_without_privileges = || {
            let mut capabilities = rustix::thread::capabilities(None).unwrap();
            capabilities.effective = rustix::thread::CapabilitySet::empty();
            rustix::thread::set_capabilities(None, capabilities).unwrap();
            batches(&directory, |_| Ok(())).unwrap_err()
        };
        let error = std::thread::scope(|scope| scope.spawn(list_without_privileges).join().unwrap());
        set_mode(0o700);
        assert!(format!("{error:#}").contains(scratch.path().to_str().unwrap()), "{error:#}");
    }

    #[test]
    fn batches_are_bounded_and_have_each_name_once() {
        let scratch = tempfile::tempdir().unwrap();
        let names: Vec<OsString> = (0..=BATCH).map(|number| format!("{number:0100}").into()).collect();
        for name in &names {
            File::create(scratch.path().join(name)).unwrap();
        }
        let mut visited = Vec::new();
        let record = |batch: &[OsString]| {
            visited.push(batch.to_vec());
            Ok(())
        };
        batches(&Directory::open(scratch.path()).unwrap(), record).unwrap();
        assert_eq!(visited.iter().map(Vec::len).collect::<Vec<_>>(), [BATCH, 1]);
        let mut found = visited.concat();
        found.sort();
        assert_eq!(found, names);
    }
}
