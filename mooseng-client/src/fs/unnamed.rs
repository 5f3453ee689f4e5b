//! Unnamed files (`O_TMPFILE`): their creation, and what precedes their first link.

use std::sync::Arc;

use mooseng_types::{Attr, FsError, InodeFlags, InodeId};

use super::Client;
use super::inode::OpenFile;
use crate::Result;
use crate::types::NewNode;

/// Attempts to create a file while the session keeps listing its open files.
const CREATE_TRIES: u32 = 16;

impl Client {
    /// Creates and opens a file without a name, as if in `parent`. If `is_linkable`, [`Client::link`] may name it.
    pub(crate) fn create_unnamed(
        self: &Arc<Self>,
        parent: InodeId,
        (node, umask): (&NewNode, u16),
        is_linkable: bool,
    ) -> Result<(Attr, Arc<OpenFile>)> {
        let _change = self.writable()?;
        let (node, umasked) = self.new_node(node, umask);
        for _ in 0..CREATE_TRIES {
            let (lists, number) = {
                let mut opens = self.opens();
                (opens.lists(), opens.begin_create())
            };
            let requested_at = self.meta_cache.stamp();
            let created = self.masters.create_unnamed(parent, (&node, umasked), is_linkable, number);
            let mut opens = self.opens();
            opens.end_create(number, created.as_ref().ok().map(|created| created.attr.inode));
            let created = created?;
            if opens.lists() == lists {
                drop(opens);
                self.meta_cache.insert_attr(&created, requested_at);
                return Ok((created.attr, self.opened_by_create(created.attr, requested_at.stamp)));
            }
            // A list of open files lacked this one, so a new leader may be reaping it. It is still empty.
            opens.closed(created.attr.inode);
        }
        tracing::warn!(%parent, "failed to create an unnamed file: the session was resumed during every attempt");
        Err(FsError::Io.into())
    }

    /// Before an unnamed file gets its name, commits its content and attributes, and fails if it has lost data.
    pub(super) fn complete_unnamed(self: &Arc<Self>, inode: InodeId) -> Result<()> {
        let is_unnamed = |attr: Attr| attr.flags().has(InodeFlags::LINKABLE);
        let loaded =
            self.loaded_inode(inode).filter(|file| file.enter(self).visible().is_some_and(is_unnamed));
        let Some(file) = loaded else { return Ok(()) };
        file.enter(self).attrs.publish();
        self.flush_and_commit(&file, false)?;
        let damage = file.enter(self).file.damage();
        damage.map_or(Ok(()), |error| {
            tracing::error!(%inode, %error, "refusing to link an unnamed file that has lost data");
            Err(error)
        })
    }
}
