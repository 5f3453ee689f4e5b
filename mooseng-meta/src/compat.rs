//! Deprecated names of the public API. Each forwards to its replacement.

#![expect(deprecated, reason = "defines the deprecated names")]

mod chunk_queries;
mod queries;

use std::panic::{RefUnwindSafe, UnwindSafe};

use mooseng_types::{ChunkId, FormatVersion, InodeId, ReplicaId, ServerId, TimeNs};

use crate::{CodecError, Command, Layout, LeaseChanges, LeaseConflict, Membership, MetaState, StoreProperty};

#[deprecated(note = "use `PatchBase`")]
#[doc(hidden)]
pub type Below = crate::PatchBase;

#[deprecated(note = "use `CheckReport`")]
#[doc(hidden)]
pub type Checked = crate::CheckReport;

#[deprecated(note = "use `StoreProperty`")]
#[doc(hidden)]
pub type Landmark = crate::StoreProperty;

#[deprecated(note = "use `DeferredChange`")]
#[doc(hidden)]
pub type LateChange = crate::DeferredChange;

#[deprecated(note = "use `LeaseConflict`")]
#[doc(hidden)]
pub type LeaseInTheWay = crate::LeaseConflict;

#[deprecated(note = "use `LeaseChanges`")]
#[doc(hidden)]
pub type MovesLeases = crate::LeaseChanges;

#[deprecated(note = "use `DelegatedOp`")]
#[doc(hidden)]
pub type OwnChange = crate::DelegatedOp;

#[deprecated(note = "use `ChangeSet`")]
#[doc(hidden)]
pub type Touched = crate::ChangeSet;

#[deprecated(note = "use `TrashEntry`")]
#[doc(hidden)]
pub type Trashed = crate::TrashEntry;

#[deprecated(note = "use `store_property`")]
#[doc(hidden)]
pub fn landmark(key: &[u8], value: &[u8]) -> Result<Option<StoreProperty>, CodecError> {
    crate::store_property(key, value)
}

impl Command {
    #[deprecated(note = "use `format_version`")]
    #[doc(hidden)]
    #[must_use]
    pub fn level(&self) -> FormatVersion {
        self.format_version()
    }

    #[deprecated(note = "use `is_delegated`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.is_delegated()
    }

    #[deprecated(note = "use `lease_changes`")]
    #[doc(hidden)]
    #[must_use]
    pub fn moves_leases(&self) -> LeaseChanges {
        self.lease_changes()
    }
}

impl Layout {
    #[deprecated(note = "use `replicas`")]
    #[doc(hidden)]
    pub fn parts(&self, chunk: ChunkId) -> impl Iterator<Item = (ServerId, ReplicaId)> {
        self.replicas(chunk)
    }
}

impl MetaState {
    #[deprecated(note = "use `bootstrap`")]
    #[doc(hidden)]
    pub fn found(&mut self, index: u64, term: u64, membership: Membership) {
        self.bootstrap(index, term, membership)
    }

    #[deprecated(note = "use `force_recover`")]
    #[doc(hidden)]
    pub fn begin_anew(&mut self, index: u64, term: u64, membership: Membership) {
        self.force_recover(index, term, membership)
    }

    #[deprecated(note = "use `format_version`")]
    #[doc(hidden)]
    #[must_use]
    pub fn level(&self) -> FormatVersion {
        self.format_version()
    }

    #[deprecated(note = "use `has_issued`")]
    #[doc(hidden)]
    #[must_use]
    pub fn has_given_out(&self, chunk: ChunkId) -> bool {
        self.has_issued(chunk)
    }

    #[deprecated(note = "use `is_idle`")]
    #[doc(hidden)]
    #[must_use]
    pub fn is_at_rest(&self, inode: InodeId, now: TimeNs) -> bool {
        self.is_idle(inode, now)
    }

    #[deprecated(note = "use `replicas_on`")]
    #[doc(hidden)]
    #[must_use]
    pub fn held_by(
        &self,
        server: ServerId,
        after: Option<ReplicaId>,
        limit: usize,
    ) -> Option<Vec<ReplicaId>> {
        self.replicas_on(server, after, limit)
    }

    #[deprecated(note = "use `lease_conflict`")]
    #[doc(hidden)]
    #[must_use]
    pub fn lease_in_the_way(&self, command: &Command) -> Option<LeaseConflict> {
        self.lease_conflict(command)
    }
}

#[doc(hidden)]
pub mod landmark {
    pub use super::Landmark;
    pub use crate::property::{base_row, store_property as landmark};
}

#[doc(hidden)]
pub use crate::legacy;

// The locks of `parking_lot` lack these traits, which the released types have.
impl UnwindSafe for crate::MemoryStore {}
impl RefUnwindSafe for crate::MemoryStore {}

#[cfg(test)]
mod tests {
    #[test]
    fn deprecated_names_still_work() {
        let (key, value) = crate::landmark::base_row(7, 2);
        assert_eq!(crate::landmark(&key, &value), Ok(Some(crate::Landmark::Base { index: 7, term: 2 })));
        assert!(!crate::codec::legacy::is_legacy_log([]));
        let _: Option<(crate::command::OwnChange, crate::query::LeaseInTheWay, crate::Touched)> = None;
    }
}
