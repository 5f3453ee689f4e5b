//! Finds the deleted files that are kept only for lapsed sessions.

use std::collections::BTreeSet;

use mooseng_meta::MetaState;
use mooseng_types::{InodeId, SessionId};

use super::{Sessions, display_name};

/// The most deleted files that are examined, because the leader serves nothing meanwhile.
const ORPHANS_MAX: usize = 4096;
/// The most sessions that are listed.
const LISTED_MAX: usize = 16;

/// The deleted files of one lapsed session.
pub(crate) struct HeldSpace {
    pub(crate) session: SessionId,
    pub(crate) client: String,
    pub(crate) files: u64,
    pub(crate) file_bytes: u64,
}

impl Sessions {
    /// Records the deleted files that the previous leader left. They are kept for every session that has not listed its
    /// open files since.
    pub(crate) fn inherit_orphans(&mut self, orphans: &[InodeId]) {
        self.inherited = orphans.iter().copied().take(ORPHANS_MAX).collect();
    }

    /// Returns the lapsed sessions that hold space. Each file counts for one of them.
    pub(crate) fn held_space(&self, state: &MetaState) -> Vec<HeldSpace> {
        if self.sessions.values().all(|session| session.lapse.is_none()) {
            return Vec::new();
        }
        let mut orphans = BTreeSet::from_iter(state.namespace().orphans(ORPHANS_MAX));
        let displaced: Vec<_> = orphans
            .iter()
            .copied()
            .filter(|orphan| state.is_shared() && state.path_table().is_displaced(*orphan))
            .collect();
        // Removes the given inodes from `orphans`, and returns those that were there. The active sessions go first, so
        // that only the files which none of them has open remain.
        let mut attribute = |open: &mut dyn Iterator<Item = InodeId>| -> Vec<InodeId> {
            if orphans.is_empty() { Vec::new() } else { open.filter(|inode| orphans.remove(inode)).collect() }
        };
        for active in self.sessions.values().filter(|session| session.lapse.is_none()) {
            attribute(&mut active.files.inodes());
        }
        // A lapsed session that has not listed its open files may have any of these open. The first such session gets
        // them all.
        let mut inherited = self.inherited.iter().copied().chain(displaced);
        let held = state.session_table().sessions().into_iter().filter_map(|row| {
            let session = self.sessions.get(&row.session).filter(|session| session.lapse.is_some())?;
            let files = if session.listed {
                attribute(&mut session.files.inodes())
            } else {
                attribute(&mut inherited)
            };
            let sizes =
                files.iter().filter_map(|inode| Some(state.namespace().attributes(*inode).ok()?.size));
            Some(HeldSpace {
                session: row.session,
                client: display_name(&row.name).into(),
                files: files.len() as u64,
                file_bytes: sizes.fold(0, u64::saturating_add),
            })
        });
        held.filter(|space| space.file_bytes > 0).take(LISTED_MAX).collect()
    }
}
