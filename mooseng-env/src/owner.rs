//! Keeps a daemon's directory with its owner while root writes to it.
//!
//! Files get the owner when they are created, through the thread's file system ids (`setfsuid(2)`), so a crash leaves
//! none that the service user cannot open. The thread keeps root's capabilities, and with them its access to all files.

use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{dumpable_behavior, geteuid, set_dumpable_behavior};
use rustix::thread::{capabilities, set_capabilities};

/// A user and a group.
type Ids = (u32, u32);

/// While it exists, this thread creates files for the owner of a directory. Threads that it starts do so for good.
#[derive(Debug)]
#[must_use = "its effect ends when it is dropped"]
pub struct AsOwner {
    /// The ids to restore; `None` if they were not changed.
    before: Option<Ids>,
    _this_thread: PhantomData<*const ()>,
}

impl AsOwner {
    /// Acts for the owner of `directory`, or of its nearest ancestor that exists. Does nothing unless root calls it.
    pub fn of(directory: &Path) -> io::Result<Self> {
        let nearest = directory.ancestors().find_map(|path| path.metadata().ok());
        let owner = nearest.filter(|found| geteuid().is_root() && found.uid() != 0);
        let before = owner.map(|found| switch((found.uid(), found.gid()))).transpose()?;
        Ok(Self { before, _this_thread: PhantomData })
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        if let Some(before) = self.before
            && let Err(error) = switch(before)
        {
            tracing::warn!(%error, "failed to restore the capabilities of this thread");
        }
    }
}

/// Sets this thread's file system ids, and returns the previous ones.
#[expect(unsafe_code, reason = "rustix lacks these two calls")]
fn switch((uid, gid): Ids) -> io::Result<Ids> {
    // The kernel resets both when the ids change.
    let rights = capabilities(None)?;
    let dumpable = dumpable_behavior()?;
    // SAFETY: the call takes an integer and accesses no memory.
    let user = unsafe { libc::setfsuid(uid) };
    // SAFETY: the same holds for this one.
    let group = unsafe { libc::setfsgid(gid) };
    set_capabilities(None, rights)?;
    if dumpable_behavior()? != dumpable {
        set_dumpable_behavior(dumpable)?;
    }
    Ok((user.cast_unsigned(), group.cast_unsigned()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn owner(path: &Path) -> Ids {
        path.metadata().map(|found| (found.uid(), found.gid())).unwrap()
    }

    #[test]
    fn new_files_belong_to_the_owner_of_the_directory_needs_root() {
        let dir = tempfile::tempdir().unwrap();
        let private = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::chown(&dir, Some(65_534), Some(65_533)).expect("this test needs root");
        let data = dir.path().join("data");
        let acting = AsOwner::of(&data).unwrap();
        fs::create_dir(&data).unwrap();
        std::thread::scope(|scope| scope.spawn(|| fs::write(data.join("table"), "")).join())
            .unwrap()
            .unwrap();
        fs::read(&private).unwrap();
        drop(acting);
        fs::write(data.join("later"), "").unwrap();
        assert_eq!([owner(&data), owner(&data.join("table"))], [owner(dir.path()); 2]);
        assert_eq!(owner(&data.join("later")), owner(private.path()));
    }
}
