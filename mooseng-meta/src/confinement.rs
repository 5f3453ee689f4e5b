//! Confines sessions to exports (`docs/design/exports.md`).
//!
//! The leader logs each session's [`Confinement`], so that a change is checked when it is applied, in the same way on
//! every replica. `op::view` decides which objects a session can see, `command::admit` checks its commands, `op::places`
//! locates the objects whose inode records no directory, and `rows` holds the keys and encodings.

pub(crate) mod rows;

use std::collections::{BTreeMap, BTreeSet};

use mooseng_types::permission::Actor;
use mooseng_types::{Accessor, CellId, ExportId, ID_COUNT_MAX, InodeId, SessionId, Squash};

use crate::object_id::ObjectId;

/// Maximum number of directories from an export's root down to an object. Deeper objects are not visible.
pub const DEPTH_MAX: usize = 1024;

/// What an export permits in one cell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Confinement {
    /// The export.
    pub export: ExportId,
    /// The generation of its options.
    pub generation: u64,
    /// The top of the visible tree; [`nowhere`] if there is none.
    pub root: InodeId,
    /// Whether changes are refused.
    pub read_only: bool,
    /// Which identities the session may not assume.
    pub squash: Squash,
    /// The user that replaces a squashed one.
    pub anon_uid: u32,
    /// The group that replaces a squashed one.
    pub anon_gid: u32,
}

/// Returns an inode number of the cell that no object has.
#[must_use]
pub fn nowhere(cell: CellId) -> InodeId {
    ObjectId::of(InodeId::from_raw(ID_COUNT_MAX)).in_cell(cell)
}

impl Confinement {
    /// Returns whose permissions limit the session, or `None` if it may act as root.
    #[must_use]
    pub fn actor(&self) -> Option<Actor<'_>> {
        let groups = std::slice::from_ref(&self.anon_gid);
        match self.squash {
            Squash::None => None,
            Squash::Root => Some(Actor::AnyUser),
            Squash::All => Some(Actor::One(Accessor { uid: self.anon_uid, groups })),
        }
    }
}

/// The confined sessions of a cell.
#[derive(Debug, Default)]
pub(crate) struct ConfinedSessions {
    /// Mirrors table `Es`.
    by_session: BTreeMap<SessionId, Confinement>,
    by_root: BTreeSet<(InodeId, ExportId, SessionId)>,
    /// False only if no row locates an object: the back-references (`El`) and the rows of deleted objects (`Eo`) are
    /// both empty. That saves their lookups.
    pub(crate) has_places: bool,
}

impl ConfinedSessions {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_session.is_empty()
    }

    pub(crate) fn of(&self, session: SessionId) -> Option<Confinement> {
        self.by_session.get(&session).copied()
    }

    pub(crate) fn roots(&self) -> BTreeSet<InodeId> {
        self.by_root.iter().map(|(root, ..)| *root).collect()
    }

    pub(crate) fn insert(&mut self, session: SessionId, confinement: Confinement) {
        self.remove(session);
        self.by_session.insert(session, confinement);
        self.by_root.insert((confinement.root, confinement.export, session));
    }

    /// Returns whether the session was confined.
    pub(crate) fn remove(&mut self, session: SessionId) -> bool {
        let Some(old) = self.by_session.remove(&session) else { return false };
        self.by_root.remove(&(old.root, old.export, session))
    }

    /// Returns the confinement of the newest session of each export whose root is this directory.
    pub(crate) fn rooted_at(&self, root: InodeId) -> impl Iterator<Item = Confinement> {
        // `by_root` sorts by export and then by session. The last key below an export is therefore the newest session
        // of the next lower export, and each step skips that export's other sessions.
        let first_of = move |export| (root, export, SessionId::from_raw(0));
        let newest_below =
            move |export| self.by_root.range(first_of(ExportId::NEW)..first_of(export)).next_back();
        std::iter::successors(newest_below(ExportId::from_raw(u32::MAX)), move |(_, export, _)| {
            newest_below(*export)
        })
        .filter_map(|(.., session)| self.of(*session))
    }
}
