//! Grants delegations on objects that a session created, and on directories in which it changed entries.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::{Attr, FileKind, InodeId, Level, SessionId};

use super::Desk;

/// The creation of an object by a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Made {
    pub(super) session: SessionId,
    pub(super) parent: InodeId,
    /// The open number, if the object is a file that the session keeps open.
    pub(super) open: Option<u64>,
    /// Whether the session asks to buffer the file's content.
    pub(super) wants_content: bool,
    /// Whether the session has already created the object locally and relies on that.
    pub(super) is_late: bool,
    /// Whether the session asks for delegations on the parent directory and on the new object.
    pub(super) wants_names: bool,
}

/// A change of directory entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Names {
    /// The affected directories. Both may be the same.
    pub(super) directories: [InodeId; 2],
    /// The session that asks for delegations on these directories.
    pub(super) delegate_to: Option<SessionId>,
}

/// The rights granted to the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Delegated {
    /// A read lease on the object.
    pub(super) leased: bool,
    /// The session may buffer the new file's content, or create entries in the new directory.
    pub(super) object: bool,
    /// The session may create entries in the parent directory.
    pub(super) names: bool,
}

impl Desk {
    /// Grants a read lease and delegations to the creator of an object.
    pub(super) fn delegate_to_maker(
        &mut self,
        state: &MetaState,
        now: Duration,
        made: &Made,
        attr: &Attr,
    ) -> Delegated {
        let wants = made.wants_content || made.wants_names;
        let has_room = wants && self.may_delegate(state, made.session, made.parent, now);
        let leases = &mut self.cell(state.cell()).read_leases;
        let leased = leases.grant(made.session, attr.inode, now);
        let wants_names = made.wants_names && leased && has_room && state.level() >= Level::OWN_CHANGES;
        let object = match attr.kind {
            FileKind::File => {
                made.wants_content
                    && leased
                    && (has_room || made.is_late)
                    && state.level() >= Level::DELEGATIONS
                    && leases.delegate(made.session, attr.inode, now)
            }
            FileKind::Directory => wants_names && leases.delegate_names(made.session, attr.inode, now),
            _ => false,
        };
        let names = wants_names && leases.delegate_names(made.session, made.parent, now);
        Delegated { leased, object, names }
    }

    /// Handles a change of entries. Returns whether all these directories are delegated to the session.
    pub(super) fn delegate_names(&mut self, state: &MetaState, now: Duration, names: &Names) -> bool {
        names.delegate_to.filter(|_| state.level() >= Level::OWN_CHANGES).is_some_and(|session| {
            names.directories.iter().all(|directory| {
                self.may_delegate(state, session, *directory, now)
                    && self.cell(state.cell()).read_leases.delegate_names(session, *directory, now)
            })
        })
    }
}
