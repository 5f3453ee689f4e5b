//! Chooses the disk for a fetched copy, which depends on the copy that this server may already have.

use std::sync::Arc;

use mooseng_protocol::schema;
use mooseng_types::{ChunkVersion, ReplicaId};

use super::small::placed_like;
use crate::store::{Chunk, Relocation, Store, StoreError};

/// Seconds that a copy stays in quarantine after moving to another disk; the same as for a surplus copy.
const RETENTION_S: u64 = 24 * 3600;

/// Where a fetch stores its copy.
pub(super) enum Placement {
    /// Nowhere: the server already has a copy that satisfies the command.
    Present { version: ChunkVersion, in_doubt: bool },
    /// In this entry of the store, which is new or has the copy to replace.
    Direct(Arc<Chunk>),
    /// On another disk than the old copy, which is quarantined afterwards.
    Relocated { target: Arc<Chunk>, old: Relocation },
}

impl Placement {
    pub(super) fn choose(
        store: &Store,
        replica: ReplicaId,
        command: &schema::CopyChunk,
        unix_s: u64,
    ) -> Result<Self, StoreError> {
        let chunk = store.find_or_place_like(replica, placed_like(replica, command))?;
        let wanted = ChunkVersion::from_raw(command.version);
        let is_disk_full = chunk.disk().space().is_short();

        // A copy that is new enough is fetched again only if the leader asks to replace that very version: in place if
        // the copy is in doubt, and on another disk if it should leave its own.
        if let Some((version, in_doubt)) = chunk.has(wanted) {
            let may_replace = command.replace && version == wanted;
            if may_replace && in_doubt {
                return Ok(Self::Direct(chunk));
            }
            if may_replace && (chunk.is_leaving() || is_disk_full) {
                return Self::on_other_disk(store, &chunk, wanted, unix_s);
            }
            return Ok(Self::Present { version, in_doubt });
        }

        // A stale copy on a full disk has left its chain for lack of space, and its replacement would not fit there
        // either. If no other disk takes it, the fetch still tries this one.
        if is_disk_full
            && let Some((stale, _)) = chunk.published()
            && stale < wanted
            && let Ok(relocated) = Self::on_other_disk(store, &chunk, stale, unix_s)
        {
            return Ok(relocated);
        }
        Ok(Self::Direct(chunk))
    }

    /// Places the replacement for a copy that has `version`.
    fn on_other_disk(
        store: &Store,
        chunk: &Arc<Chunk>,
        version: ChunkVersion,
        unix_s: u64,
    ) -> Result<Self, StoreError> {
        let old = Relocation::new(chunk, version, unix_s.saturating_add(RETENTION_S))?;
        let target = store.place_on_other_disk(chunk)?;
        Ok(Self::Relocated { target, old })
    }
}
