//! The attributes of an object that the kernel has got last.

use std::time::Duration;

use mooseng_types::{Attributes, InodeFlags};

use super::AttrOutcome;
use crate::library::posix::STICKY;

/// What a permission check uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Access {
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    gid: u32,
}

impl Access {
    fn of(attr: &Attributes) -> Self {
        Self { mode: attr.mode, uid: attr.uid, gid: attr.gid }
    }
}

/// How far another client's change of the mode or an owner has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum AccessChange {
    None,
    /// Only replies that followed a raise of the kernel's length have carried it. The kernel discards those, so it
    /// still has `before`.
    Unsent {
        before: Access,
    },
    /// The kernel has it, unless it has discarded the reply.
    Sent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Summary {
    content_version: u64,
    size: u64,
    access: Access,
    has_acl: bool,
}

/// What the last reply to the kernel has said about an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Sent {
    /// `None` if nothing was sent, or if the record was lost.
    last: Option<Summary>,
    /// Until this time the kernel may cache the attributes without a lease.
    until: Option<Duration>,
    access_change: AccessChange,
    /// The object has changed since, or may have.
    is_distrusted: bool,
}

impl Sent {
    /// Returns the state of an object for which no reply is on record.
    pub(super) fn unrecorded(until: Option<Duration>) -> Self {
        Self { last: None, until, access_change: AccessChange::None, is_distrusted: true }
    }

    /// Records a reply that carries these attributes. `reception` is what the kernel does with them.
    pub(super) fn record(&mut self, attr: &Attributes, reception: AttrOutcome, until: Duration) {
        self.access_change = match (reception, self.former_access(attr)) {
            (AttrOutcome::Applies, _) => AccessChange::None,
            // The permissions are those of the last reply.
            (_, None) => self.access_change,
            (AttrOutcome::NeedsLength, Some(before)) => AccessChange::Unsent { before },
            (AttrOutcome::MayDiscard, Some(_)) => AccessChange::Sent,
        };
        self.last = Some(Summary {
            content_version: attr.content_version,
            size: attr.size,
            access: Access::of(attr),
            has_acl: attr.flags().has(InodeFlags::ACLS),
        });
        self.until = Some(until);
        self.is_distrusted = false;
    }

    pub(crate) fn distrust(&mut self) {
        self.is_distrusted = true;
    }

    pub(super) fn until(&self) -> Option<Duration> {
        self.until
    }

    pub(super) fn size(&self) -> Option<u64> {
        self.last.map(|last| last.size)
    }

    /// Whether the kernel may have cached another content version or length.
    pub(super) fn may_differ(&self, attr: &Attributes, now: Duration) -> bool {
        let is_same = self
            .last
            .is_some_and(|last| last.content_version == attr.content_version && last.size == attr.size);
        !is_same && self.is_cached(now)
    }

    /// Returns the kernel's permissions, if those in these attributes have yet to reach it.
    pub(crate) fn former_access(&self, attr: &Attributes) -> Option<Access> {
        if let AccessChange::Unsent { before } = self.access_change {
            return Some(before);
        }
        let last = self.last?.access;
        if last == Access::of(attr) { None } else { Some(last) }
    }

    /// Whether the kernel may check permissions against a former mode or owner.
    pub(crate) fn may_have_old_access(&self) -> bool {
        self.access_change != AccessChange::None
    }

    /// Like `may_have_old_access`, for the checks that the kernel makes against its cached owner and group even after
    /// the attributes were invalidated.
    pub(crate) fn may_have_old_owner(&self) -> bool {
        self.is_distrusted || self.may_have_old_access()
    }

    /// Whether the kernel is known to have received attributes.
    pub(crate) fn is_known(&self) -> bool {
        self.last.is_some()
    }

    pub(crate) fn had_acl(&self) -> bool {
        self.last.is_some_and(|last| last.has_acl)
    }

    /// Whether the kernel has just received attributes that show no ACL.
    pub(crate) fn shows_no_acl(&self, now: Duration) -> bool {
        !self.is_distrusted && !self.had_acl() && self.is_cached(now)
    }

    pub(crate) fn may_be_sticky(&self) -> bool {
        self.last.is_none_or(|last| last.access.mode & STICKY != 0)
    }

    fn is_cached(&self, now: Duration) -> bool {
        self.until.is_some_and(|until| now <= until)
    }
}
