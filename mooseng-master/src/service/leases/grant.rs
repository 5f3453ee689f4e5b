//! Grants delegations on objects that a session created, and on directories in which it changed entries.

use std::time::Duration;

use mooseng_meta::{MetaState, ServerMode};
use mooseng_types::{Attributes, ClassId, FileKind, FormatVersion, InodeFlags, InodeId, SessionId};

use crate::lease::{
    Creation, CreatorRights, EntryChange, LeaseTable, RESERVATION_BYTES, Reservations, Rights, SpaceCheck,
};
use crate::registry::{KnownServer, Registry};
use crate::service::pending::PendingProposals;
use crate::service::space::place_idle;

/// Free space that a chunkserver needs beyond all reservations. Other writes use it up during the seconds that a
/// reservation still lasts.
const HEADROOM_BYTES: u64 = 1 << 30;

/// Larger servers keep a fiftieth of their size as headroom, up to this.
const HEADROOM_MAX_BYTES: u64 = 64 << 30;

/// Whether a directory must not be delegated. If it leads to a cell, the masters may refuse a change of its entries
/// that the client has already made. If a job works on it, the job changes its entries without a recall.
fn is_withheld(state: &MetaState, directory: InodeId) -> bool {
    let is_pinned = !state.cell_map().is_empty()
        && state.namespace().attributes(directory).is_ok_and(|attr| attr.flags().has(InodeFlags::PINNED));
    is_pinned || state.trees().is_changed_by_job(directory)
}

/// Grants a cell's delegations, and the reservations of space that back them.
pub(in crate::service) struct Delegator<'a> {
    pub(in crate::service) leases: &'a mut LeaseTable,
    pub(in crate::service) reservations: &'a mut Reservations,
    pub(in crate::service) pending: &'a PendingProposals,
    pub(in crate::service) registry: &'a Registry,
}

impl Delegator<'_> {
    /// Grants the creator of an object its rights on the object and on the parent directory.
    pub(crate) fn delegate_to_creator(
        &mut self,
        state: &MetaState,
        now: Duration,
        creation: &Creation,
        attr: &Attributes,
    ) -> CreatorRights {
        let wants = creation.wants_content || creation.wants_entries;
        let has_space = wants && self.may_delegate(state, creation.session, creation.parent, now);
        let is_parent_free = !self.pending.is_changed_by_other(creation.parent, creation.session)
            && !is_withheld(state, creation.parent);
        let leases = &mut *self.leases;
        let has_read_lease = leases.grant(creation.session, attr.inode, now);
        if !has_read_lease {
            return CreatorRights::default();
        }
        let level = state.format_version();
        let entries = Rights::BUFFER_ENTRIES
            .when(creation.wants_entries && has_space && level >= FormatVersion::DELEGATED_OPS);
        // A late creation is one that the session has already made locally and relies on, so it may buffer the data
        // even without space.
        let data = Rights::BUFFER_DATA.when(
            creation.wants_content && (has_space || creation.is_late) && level >= FormatVersion::DELEGATIONS,
        );
        let wanted = match attr.kind {
            FileKind::File => data,
            FileKind::Directory => entries.when(!state.trees().is_changed_by_job(attr.inode)),
            _ => Rights::NONE,
        };
        let object = Rights::CACHE | leases.delegate(creation.session, attr.inode, wanted, now);
        let parent = leases.delegate(creation.session, creation.parent, entries.when(is_parent_free), now);
        CreatorRights { object, parent }
    }

    /// Delegates the directories of a change to the session that asks for them, and stops at the first that it cannot
    /// have. Returns whether all are delegated.
    pub(crate) fn delegate_entries(&mut self, state: &MetaState, now: Duration, names: &EntryChange) -> bool {
        if state.cells().is_read_only() {
            return false;
        }
        let Some(session) = names.delegate_to else { return false };
        if state.format_version() < FormatVersion::DELEGATED_OPS {
            return false;
        }

        let right = Rights::BUFFER_ENTRIES;
        // The first three conditions are checks. The last one grants the delegation.
        names.directories.iter().all(|directory| {
            !self.pending.is_changed_by_other(*directory, session)
                && !is_withheld(state, *directory)
                && self.may_delegate(state, session, *directory, now)
                && self.leases.delegate(session, *directory, right, now) == right
        })
    }

    /// Whether a chunkserver of the class is up and has space for all reservations.
    fn has_space(&mut self, state: &MetaState, class: ClassId, now: Duration) -> bool {
        let reservations = &mut *self.reservations;
        let needed = reservations.needed_bytes(now);
        let recent = reservations.checked(class, now);
        let fits = |server: &KnownServer| {
            let headroom = (server.total_bytes() / 50).clamp(HEADROOM_BYTES, HEADROOM_MAX_BYTES);
            server.is_up(now) && server.mode == ServerMode::Normal && server.free_bytes() >= needed + headroom
        };
        // A recent check spares the search for a server, unless the server that it found no longer fits.
        match recent {
            Some(SpaceCheck::Full) => return false,
            Some(SpaceCheck::FoundOn(id)) if self.registry.get(id).is_some_and(fits) => return true,
            _ => {}
        }
        let definition = state.goals().class(class).map(|class| state.goals().at_home(class));
        let placed = place_idle(self.registry, state, definition.as_ref(), |_, server| fits(server));
        let check = placed.first().map_or(SpaceCheck::Full, |copy| SpaceCheck::FoundOn(copy.server));
        self.reservations.set_checked(class, check, now);
        check != SpaceCheck::Full
    }

    /// Whether the session may get a delegation under which it closes new files in the class of `object` early.
    pub(crate) fn may_delegate(
        &mut self,
        state: &MetaState,
        session: SessionId,
        object: InodeId,
        now: Duration,
    ) -> bool {
        let Ok(class) = state.goals().class_of(object) else { return false };
        let has_space = self.has_space(state, class, now);
        // Clients of earlier releases do not support reservations, and treat every delegation as one. So while such
        // clients may exist, a delegation needs ample space.
        let all_have_reservations = state.format_version() >= FormatVersion::RECLAIM;
        self.reservations.may_delegate(session, class, has_space, now)
            && (all_have_reservations || self.registry.has_ample_space(now))
    }

    /// Renews the session's reservation if there is space. Returns its size in bytes, or 0 if there is none.
    pub(crate) fn reserve(&mut self, state: &MetaState, session: SessionId, now: Duration) -> u64 {
        let mut classes = self.reservations.classes(session, now);
        // A session that has no class yet reserves in the default class (0).
        if classes.is_empty() {
            classes.push(ClassId::from_raw(0));
        }
        if !classes.into_iter().all(|class| self.has_space(state, class, now)) {
            return 0;
        }
        self.reservations.renew(session, now);
        RESERVATION_BYTES
    }
}
