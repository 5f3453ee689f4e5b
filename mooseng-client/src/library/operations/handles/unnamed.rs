//! Creates unnamed files (`O_TMPFILE`).

use std::sync::Arc;

use mooseng_types::{Attributes, FsError, InodeId};

use super::Handles;
use crate::Result;
use crate::common::types::NewNode;
use crate::library::operations::inode::OpenFile;

/// Attempts to create a file. One fails if the session is resumed meanwhile, which sends the leader a list of the open
/// files.
const CREATE_TRIES: u32 = 16;

impl Handles {
    /// Creates and opens a file without a name, as if in `parent`. If `is_linkable`, [`Client::link`](crate::Client::link) may name it.
    pub(crate) fn create_unnamed(
        &self,
        parent: InodeId,
        node: &NewNode,
        umask: u16,
        is_linkable: bool,
    ) -> Result<(Attributes, Arc<OpenFile>)> {
        let _change = self.admission.writable()?;
        let (node, umasked) = self.admission.new_node(node, umask);
        self.await_leases()?;
        for _ in 0..CREATE_TRIES {
            let (lists, number) = {
                let mut opens = self.inodes.opens();
                (opens.lists(), opens.begin_create())
            };
            let requested_at = self.meta_cache.stamp();
            let had_expired = self.have_leases_expired();
            let created =
                self.masters.namespace().create_unnamed(parent, &node, umasked, is_linkable, number);
            let mut opens = self.inodes.opens();
            opens.end_create(number, created.as_ref().ok().map(|created| created.attr.inode));
            let created = created?;
            if opens.lists() == lists {
                drop(opens);
                self.meta_cache.insert_attr(&created, requested_at);
                let file = self.opened_by_create(created.attr, requested_at.stamp);
                self.check_lease(created.attr.inode, had_expired);
                return Ok((created.attr, file));
            }
            // A list of open files was taken during the create and lacked this one, so a new leader may be reaping the
            // file. It is still empty, so the next attempt creates another.
            opens.closed(created.attr.inode);
        }
        tracing::warn!(%parent, "failed to create an unnamed file: the session was resumed during every attempt");
        Err(FsError::Io.into())
    }
}
