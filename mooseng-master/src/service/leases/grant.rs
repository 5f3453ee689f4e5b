//! Grants delegations on objects that a session created, and on directories in which it changed entries.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::{Attr, FileKind, FormatVersion, InodeFlags, InodeId};

use crate::lease::{Creation, CreatorRights, EntryChange, Rights};
use crate::service::Service;

/// Whether a directory leads to a cell. It is not delegated, because the masters may refuse changes of its entries.
fn is_pinned(state: &MetaState, directory: InodeId) -> bool {
    !state.cell_map().is_empty()
        && state.getattr(directory).is_ok_and(|attr| attr.flags().has(InodeFlags::PINNED))
}

impl Service {
    /// Grants the creator of an object its rights on the object and on the parent directory.
    pub(crate) fn delegate_to_creator(
        &mut self,
        state: &MetaState,
        now: Duration,
        creation: &Creation,
        attr: &Attr,
    ) -> CreatorRights {
        let wants = creation.wants_content || creation.wants_entries;
        let has_space = wants && self.may_delegate(state, creation.session, creation.parent, now);
        let is_parent_free = !self.pending.is_changed_by_other(creation.parent, creation.session)
            && !is_pinned(state, creation.parent);
        let leases = &mut self.cell(state.cell()).leases;
        if !leases.grant(creation.session, attr.inode, now) {
            return CreatorRights::default();
        }
        let level = state.format_version();
        let entries = Rights::BUFFER_ENTRIES
            .when(creation.wants_entries && has_space && level >= FormatVersion::DELEGATED_OPS);
        let data = Rights::BUFFER_DATA.when(
            creation.wants_content && (has_space || creation.is_late) && level >= FormatVersion::DELEGATIONS,
        );
        let wanted = match attr.kind {
            FileKind::File => data,
            FileKind::Directory => entries,
            _ => Rights::NONE,
        };
        let object = Rights::CACHE | leases.delegate(creation.session, attr.inode, wanted, now);
        let parent = leases.delegate(creation.session, creation.parent, entries.when(is_parent_free), now);
        CreatorRights { object, parent }
    }

    /// Handles a change of entries. Returns whether all these directories are delegated to the session.
    pub(crate) fn delegate_entries(&mut self, state: &MetaState, now: Duration, names: &EntryChange) -> bool {
        if state.is_read_only() {
            return false;
        }
        let right = Rights::BUFFER_ENTRIES;
        names.delegate_to.filter(|_| state.format_version() >= FormatVersion::DELEGATED_OPS).is_some_and(
            |session| {
                names.directories.iter().all(|directory| {
                    !self.pending.is_changed_by_other(*directory, session)
                        && !is_pinned(state, *directory)
                        && self.may_delegate(state, session, *directory, now)
                        && self.cell(state.cell()).leases.delegate(session, *directory, right, now) == right
                })
            },
        )
    }
}
