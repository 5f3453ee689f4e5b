//! Locates an object that is known only by its number, as a file handle gives it.

use mooseng_protocol::limits::LISTING_MAX;
use mooseng_types::{Attributes, FileKind, FsError, InodeId};

use super::Directories;
use crate::Result;
use crate::common::interrupt;

/// Directories visited on the way up. Concurrent renames could otherwise prolong the walk for ever.
const DEPTH_MAX: usize = 1 << 16;

impl Directories {
    /// Returns a directory's parent; the root is its own parent.
    pub(crate) fn parent_of(&self, directory: InodeId) -> Result<InodeId> {
        Ok(self.masters.namespace().readdir(directory, 0, 1, false)?.parent)
    }

    /// Whether an object is `root` or has a name below it.
    pub(crate) fn is_within(&self, object: &Attributes, root: InodeId) -> Result<bool> {
        if root == InodeId::ROOT {
            return Ok(true);
        }
        let directory = match object.kind {
            FileKind::Directory => Some(object.inode),
            _ => self.masters.namespace().get_parent(object.inode)?,
        };
        match directory {
            Some(directory) => self.descends(directory, root),
            None => self.search(root, object.inode),
        }
    }

    /// Whether a directory is `root` or lies below it.
    fn descends(&self, mut directory: InodeId, root: InodeId) -> Result<bool> {
        for _ in 0..DEPTH_MAX {
            if directory == root {
                return Ok(true);
            }
            match self.parent_of(directory)? {
                parent if parent == directory => break,
                parent => directory = parent,
            }
        }
        Ok(false)
    }

    /// Searches a tree, depth first, for a file that records no directory: it has had several links, or is older than
    /// format version 16.
    fn search(&self, root: InodeId, file: InodeId) -> Result<bool> {
        // Each page that is still to be read is a directory and a cookie. Cookie 0 is the start of a listing.
        let mut pages = vec![(root, 0)];
        while let Some((directory, cookie)) = pages.pop() {
            interrupt::check()?;
            let page = match self.masters.namespace().readdir(directory, cookie, LISTING_MAX as u32, false) {
                Err(error) if error.is(FsError::NotFound) => continue,
                page => page?,
            };
            if page.entries.iter().any(|entry| entry.inode == file) {
                return Ok(true);
            }
            pages.extend(page.next_cookie().map(|cookie| (directory, cookie)));
            let below = page.entries.iter().filter(|entry| entry.kind == FileKind::Directory);
            pages.extend(below.map(|entry| (entry.inode, 0)));
        }
        Ok(false)
    }
}
