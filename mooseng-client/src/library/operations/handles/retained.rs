//! Keeps a file open at the masters between a lookup and the request that follows it, so that it is not reaped if
//! another client replaces it meanwhile. The kernel retries a system call only once.

use std::time::Duration;

use mooseng_types::{Attributes, FileKind, FileName, FsError, InodeId};

use super::Handles;
use crate::Result;

/// How long a file is kept. This is well beyond the time for which a retry is recognized.
const RETAINED_FOR: Duration = Duration::from_secs(5);
/// Maximum number of retained files. Further lookups retain nothing.
const RETAINED_MAX: usize = 4096;
/// Lookups while other clients keep replacing the file before it can be retained.
const TRIES: u32 = 8;

impl Handles {
    /// Like [`Client::lookup`](crate::Client::lookup). Anything but a directory that it finds remains usable without its last name.
    pub(crate) fn lookup_and_retain(&self, parent: InodeId, name: &FileName) -> Result<Attributes> {
        let mut attr = self.dirs.lookup(parent, name)?;
        for _ in 0..TRIES {
            if attr.kind == FileKind::Directory {
                break;
            }
            match self.retain(attr.inode) {
                Err(error) if error.is(FsError::NotFound) => attr = self.dirs.lookup(parent, name)?,
                // The next request reports any other error.
                _ => break,
            }
        }
        Ok(attr)
    }

    fn retain(&self, inode: InodeId) -> Result<()> {
        if self.retained.lock().len() >= RETAINED_MAX {
            return Ok(());
        }
        let number = self.inodes.opens().begin(inode);
        let opened = self.masters.files().open(inode, number);
        self.inodes.opens().end(inode, opened.is_ok());
        opened.map(|_| self.retained.lock().push_back((self.clock.monotonic() + RETAINED_FOR, inode)))
    }

    /// Closes the retained files whose time is over.
    pub(super) fn close_retained(&self) {
        let now = self.clock.monotonic();
        let next = || self.retained.lock().pop_front_if(|(until, _)| *until <= now);
        while let Some((_, inode)) = next() {
            self.inodes.opens().closed(inode);
        }
    }
}
