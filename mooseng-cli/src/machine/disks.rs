//! Prepares a directory as a chunkserver's disk.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat};
use rustix::io::Errno;

use super::files::{self, Owner};
use crate::output;

/// Levels of directories below a disk's root; more than a chunkserver creates.
const DEPTH_MAX: u32 = 8;

/// Gives a new or used disk to the chunkserver's user, whose number may differ after a reinstallation.
///
/// The top directory belongs to the superuser while the files change hands, and goes to `user` last. After an
/// interruption it therefore still has another owner, and the next call starts again.
pub(crate) fn hand_over(root: &Path, user: Option<Owner>) -> anyhow::Result<()> {
    let is_foreign = |user: &Owner| {
        [root, &root.join("identity")]
            .iter()
            .any(|path| path.metadata().is_ok_and(|metadata| metadata.uid() != user.uid))
    };
    if let Some(user) = user.filter(is_foreign) {
        let changed = File::open(root).and_then(|root| {
            std::os::unix::fs::fchown(&root, Some(0), None)?;
            Ok(own_content(root.as_fd(), user, DEPTH_MAX)?)
        });
        changed.with_context(|| format!("set the owner of the files in {}", output::path(root)))?;
    }
    files::private_dir(root, user)
}

/// Follows no symbolic link, because the previous owner controls the tree.
fn own_content(directory: BorrowedFd<'_>, user: Owner, depth: u32) -> Result<(), Errno> {
    const SKIPPED: [&CStr; 3] = [c".", c"..", c"lost+found"];
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if SKIPPED.contains(&name) {
            continue;
        }
        match openat(directory, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()) {
            Ok(inner) if depth > 0 => own_content(inner.as_fd(), user, depth - 1)?,
            Ok(_) | Err(Errno::NOTDIR | Errno::LOOP) => {}
            Err(error) => return Err(error),
        }
        let uid = Uid::from_raw(user.uid);
        let gid = Gid::from_raw(user.gid);
        chownat(directory, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}
