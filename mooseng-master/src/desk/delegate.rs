//! What a session may do by itself with an object that it has made, and in a directory in which it has changed names.

use std::time::Duration;

use mooseng_meta::MetaState;
use mooseng_types::{Attr, FileKind, InodeId, Level, SessionId};

use super::Desk;

/// A session makes an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Made {
    pub(super) session: SessionId,
    pub(super) parent: InodeId,
    /// It is a file that the session has open from then on; the number of that.
    pub(super) open: Option<u64>,
    /// The session wants to hold back the file's content.
    pub(super) wants_content: bool,
    /// It has made the object already, and counts on that.
    pub(super) is_late: bool,
    /// It wants to make names in the directory by itself, and in the object.
    pub(super) wants_names: bool,
}

/// A change of names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Names {
    /// One that is named twice is one.
    pub(super) directories: [InodeId; 2],
    /// The session wants to make further changes there by itself.
    pub(super) delegate_to: Option<SessionId>,
}

/// What the session has from here on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Delegated {
    /// A read lease on the object.
    pub(super) leased: bool,
    /// It may hold back the new file's content, or make names in the new directory.
    pub(super) object: bool,
    /// It may make names in the directory of the object.
    pub(super) names: bool,
}

impl Desk {
    /// The object was made.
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

    /// Names were changed. Returns whether the session may change further ones by itself, in all these directories.
    pub(super) fn delegate_names(&mut self, state: &MetaState, now: Duration, names: &Names) -> bool {
        names.delegate_to.filter(|_| state.level() >= Level::OWN_CHANGES).is_some_and(|session| {
            names.directories.iter().all(|directory| {
                self.may_delegate(state, session, *directory, now)
                    && self.cell(state.cell()).read_leases.delegate_names(session, *directory, now)
            })
        })
    }
}
