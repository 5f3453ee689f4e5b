//! Typed access to the rows, for commands and queries.

mod history;
mod views;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mooseng_types::{
    CellId, ChunkId, ChunkIndex, FileName, FormatVersion, FsError, InodeId, ReplicaId, ServerId, SessionId,
    TimeNs,
};

pub use self::views::{
    AccessPolicy, Accounts, Cells, ChunkTable, Cuts, EventLog, Goals, Imports, Namespace, PathTable,
    SessionTable, SharedChunks, Timelines, Trees,
};
pub(crate) use self::views::{
    AccessPolicyMut, AccountsMut, CellsMut, ChunkTableMut, CutsMut, GoalsMut, ImportsMut, PathTableMut,
    SessionTableMut, SharedChunksMut, TimelinesMut,
};
use crate::cells::{CellMap, CellState};
use crate::chunk::{ChunkRow, Tail};
use crate::clock::LogClock;
use crate::codec::v1::row::chunk::DeadChunk;
use crate::codec::v1::row::{Indexed, Number, RowValue, decode};
use crate::confinement::{self, ConfinedSessions};
use crate::counters::Counters;
use crate::detached::NO_FILE;
use crate::history::{PendingHistory, Ring};
use crate::inheritance::Home;
use crate::inode::{Dentry, InodeRow};
use crate::journal::{ChangedName, EntryContext, Journal, PriorChunk};
use crate::key;
use crate::layout::Layout;
use crate::locks::Locks;
use crate::overlay::Overlay;
use crate::regions::Regions;
use crate::row::Row;
use crate::security::{NodeCertificate, NodeId, Security};
use crate::session::Window;
use crate::settings::Settings;
use crate::sharing::Holder;
use crate::trash_row::TrashRow;

/// The value of a row whose presence alone is significant.
const PRESENT: &[u8] = &[1];

/// The rows and their in-memory state.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) rows: Overlay,
    pub(crate) counters: Counters,
    pub(crate) windows: BTreeMap<SessionId, Window>,
    /// The lapsed sessions, with the steady time at which each lapsed. Mirrors table `q`.
    pub(crate) lapsed: BTreeMap<SessionId, TimeNs>,
    /// Mirrors table `W`.
    pub(crate) tails: BTreeMap<InodeId, Tail>,
    /// The sessions that are confined to exports.
    pub(crate) confined: ConfinedSessions,
    pub(crate) accounting: crate::usage::Accounting,
    pub(crate) quotas: crate::quota::Quotas,
    /// Mirrors table `L`.
    pub(crate) locks: Locks,
    pub(crate) settings: Option<Settings>,
    /// Mirrors its row.
    pub(crate) regions: Regions,
    /// Mirrors its row.
    pub(crate) home: Home,
    /// Mirrors its row.
    pub(crate) timeline: crate::timeline::Timeline,
    /// Mirrors its row.
    pub(crate) security: Security,
    /// Mirrors table `Kn`.
    pub(crate) nodes: BTreeMap<NodeId, NodeCertificate>,
    /// Mirrors table `C`.
    pub(crate) cell_map: CellMap,
    /// Mirrors its row.
    pub(crate) cell_state: CellState,
    /// Which cell of its junction accepts writes.
    pub(crate) role: crate::role::RoleState,
    /// Set if the cell is a member of a shared directory. Mirrors its row.
    pub(crate) members: Option<crate::members::Members>,
    /// Mirrors table `mx`.
    pub(crate) exports: BTreeMap<mooseng_types::ExportId, std::sync::Arc<mooseng_types::Export>>,
    /// Written as a row at each freeze.
    pub(crate) clock: LogClock,
    /// The cell whose ids are issued.
    pub(crate) cell: CellId,
    /// The format version of written rows.
    pub(crate) format_version: FormatVersion,
    /// Changes since they were last [taken](crate::MetaState::take_touched).
    pub(crate) touched: ChangeSet,
    /// The changes of the running command, if the cell is a member of a shared directory.
    pub(crate) journal: Journal,
    /// The recent changes to names and permissions.
    pub(crate) history: Ring,
    /// The changes of the running entry, before they enter the history.
    pub(crate) pending_history: PendingHistory,
    /// The chunks that the running command has changed; `None` for a new one. Kept only while commands are validated.
    pub(crate) prior_chunks: Option<BTreeMap<ChunkId, Option<PriorChunk>>>,
    /// The chunks that the running entry has removed.
    pub(crate) removed_chunks: Vec<(ChunkId, ChunkRow)>,
    /// The last chunk that was put back since this process started, because it was still needed.
    pub(crate) spared_chunk: Option<ChunkId>,
    /// Describes the entry that is being applied.
    pub(crate) context: EntryContext,
    /// [`MOVED_PATHS_MAX`](crate::shared::MOVED_PATHS_MAX), except in tests.
    pub(crate) moved_paths_max: usize,
}

/// The items that entries changed or removed, in order. Duplicates are possible.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeSet {
    /// Chunks whose rows changed.
    pub chunks: Vec<ChunkId>,
    /// Objects whose attributes, content or entries changed.
    pub inodes: Vec<InodeId>,
    /// Names that were created, removed or replaced, each with its directory.
    pub names: Vec<(InodeId, FileName)>,
    /// Whether a request got its stored reply and changed nothing.
    pub again: bool,
}

impl Tables {
    pub(crate) fn row<T: RowValue>(&self, key: &[u8]) -> Option<T> {
        self.rows.row(key)
    }

    pub(crate) fn inode(&self, inode: InodeId) -> Option<InodeRow> {
        self.rows.decoded(&key::inode(inode), Row::inode)
    }

    pub(crate) fn put_inode(&mut self, inode: InodeId, row: &InodeRow) {
        self.touched.inodes.push(inode);
        self.accounts_mut().note_charge(inode);
        if matches!(self.journal, Journal::Objects(_))
            && let (Some(before), Journal::Objects(objects)) = (self.inode(inode), &mut self.journal)
        {
            objects.push((inode, before));
        }
        self.rows.put(&key::inode(inode), row.encode(self.format_version));
    }

    /// The object, or `ENOENT`.
    pub(crate) fn need(&self, inode: InodeId) -> Result<InodeRow, FsError> {
        self.inode(inode).ok_or(FsError::NotFound)
    }

    /// The directory, or `ENOENT` or `ENOTDIR`.
    pub(crate) fn need_dir(&self, inode: InodeId) -> Result<InodeRow, FsError> {
        let row = self.need(inode)?;
        if row.is_dir() { Ok(row) } else { Err(FsError::NotDirectory) }
    }

    /// Returns a directory that accepts new entries. A removed directory that is still open gives `ENOENT`.
    pub(crate) fn need_live_dir(&self, inode: InodeId) -> Result<InodeRow, FsError> {
        let row = self.need_dir(inode)?;
        self.cells().check_accepts_objects(inode, &row)?;
        if row.nlink > 0 { Ok(row) } else { Err(FsError::NotFound) }
    }

    /// The regular file, or `ENOENT`, `EISDIR` or `EINVAL`.
    pub(crate) fn need_file(&self, inode: InodeId) -> Result<InodeRow, FsError> {
        let row = self.need(inode)?;
        if row.is_file() {
            Ok(row)
        } else if row.is_dir() {
            Err(FsError::IsDirectory)
        } else {
            Err(FsError::Invalid)
        }
    }

    pub(crate) fn need_session(&self, session: SessionId) -> Result<(), FsError> {
        if self.windows.contains_key(&session) { Ok(()) } else { Err(FsError::SessionExpired) }
    }

    pub(crate) fn dentry(&self, parent: InodeId, name: &FileName) -> Option<Dentry> {
        self.rows.decoded(&key::dentry(parent, name), Row::dentry)
    }

    /// Whether this cell is a member of a shared directory.
    pub(crate) fn is_shared(&self) -> bool {
        self.members.is_some()
    }

    /// Must be called before every change of a directory entry.
    fn note_name_change(&mut self, directory: InodeId, name: &FileName) {
        self.touched.names.push((directory, name.clone()));
        if !self.rows.trees.snapshots.is_empty()
            && let Some(old) = self.dentry(directory, name)
        {
            self.rows.note_departure(old.inode);
        }
        self.drop_back_reference(directory, name);
        let is_noted = |changed: &ChangedName| changed.directory == directory && changed.name == *name;
        if matches!(&self.journal, Journal::Names(names) if !names.iter().any(is_noted))
            && let (before, Journal::Names(names)) = (self.dentry(directory, name), &mut self.journal)
        {
            names.push(ChangedName {
                directory,
                name: name.clone(),
                before: before.map(|dentry| dentry.inode),
            });
        }
    }

    /// Drops the back-reference of an entry, if it has one: the row that leads from the object to this directory (see
    /// `op::places`). Its key has either the entry's name or the empty name.
    fn drop_back_reference(&mut self, directory: InodeId, name: &FileName) {
        if self.confined.has_places
            && let Some(old) =
                self.dentry(directory, name).filter(|old| old.kind != mooseng_types::FileKind::Directory)
            && let keys =
                [name.as_bytes(), b""].map(|name| confinement::rows::link(old.inode, directory, name))
            && let Some(key) = keys.iter().find(|key| self.rows.contains(key))
        {
            self.accounts_mut().note_charge(old.inode);
            self.rows.delete(key);
        }
    }

    pub(crate) fn put_dentry(&mut self, parent: InodeId, name: &FileName, dentry: Dentry) {
        self.note_target(parent, name, Some(dentry));
        self.note_name_change(parent, name);
        self.rows.put(&key::dentry(parent, name), Bytes::copy_from_slice(&dentry.encode()));
    }

    pub(crate) fn delete_dentry(&mut self, parent: InodeId, name: &FileName) {
        self.note_target(parent, name, None);
        self.note_name_change(parent, name);
        self.rows.delete(&key::dentry(parent, name));
    }

    pub(crate) fn chunk(&self, chunk: ChunkId) -> Option<ChunkRow> {
        self.rows.decoded(&key::chunk(chunk), Row::chunk)
    }

    /// Must be called before every change or deletion of a chunk row.
    fn note_chunk_change(&mut self, chunk: ChunkId) {
        self.touched.chunks.push(chunk);
        if self.prior_chunks.as_ref().is_some_and(|noted| !noted.contains_key(&chunk)) {
            let is_pinned =
                |row: &ChunkRow| !row.is_detached() && !self.cuts().pins_on(chunk, row).is_empty();
            let prior = self.chunk(chunk).map(|row| PriorChunk { is_pinned: is_pinned(&row), row });
            self.prior_chunks.get_or_insert_default().insert(chunk, prior);
        }
    }

    /// Stores a chunk's row. A shared chunk is immutable, so a change to a file's view of it goes to that file's
    /// reference instead.
    pub(crate) fn put_chunk(&mut self, chunk: ChunkId, row: &ChunkRow) {
        if row.inode != NO_FILE && self.shared_chunks().is_shared_chunk(chunk) {
            self.cuts_mut().mark_chunk_changed(chunk, row);
            let reference = self.shared_chunks().reference_to(row);
            return self.shared_chunks_mut().set_reference(
                chunk,
                Holder::file(row.position()),
                Some(&reference),
            );
        }
        self.note_chunk_change(chunk);
        self.cuts_mut().note_extent_change(chunk, row);
        self.store_chunk(chunk, row);
    }

    /// Stores a row whose change alters no file's content.
    pub(crate) fn store_chunk(&mut self, chunk: ChunkId, row: &ChunkRow) {
        self.note_chunk_change(chunk);
        self.update_replica_index(chunk, Some(&row.layout));
        self.rows.put(&key::chunk(chunk), row.encode(self.format_version).into());
    }

    /// Updates the server-to-chunk index. Must be called before every change or deletion of a chunk row. A copy or
    /// shard that stays on its server is not added, even if the index lacks it; [`crate::op::index`] adds those.
    fn update_replica_index(&mut self, chunk: ChunkId, new: Option<&Layout>) {
        if self.format_version < FormatVersion::IDENTITY {
            return;
        }
        let old = self.chunk(chunk).map(|row| row.layout);
        if old.as_ref() == new {
            return;
        }
        let replicas = |layout: Option<&Layout>| -> BTreeSet<(ServerId, ReplicaId)> {
            layout.into_iter().flat_map(|layout| layout.replicas(chunk)).collect()
        };
        let old = replicas(old.as_ref());
        let new = replicas(new);
        for &(server, replica) in old.difference(&new) {
            self.rows.delete(&key::server_replica(server, replica));
        }
        for &(server, replica) in new.difference(&old) {
            self.index_replica(server, replica);
        }
    }

    /// Adds a server's copy or shard to the server-to-chunk index.
    pub(crate) fn index_replica(&mut self, server: ServerId, replica: ReplicaId) {
        self.rows.put(&key::server_replica(server, replica), Bytes::from_static(PRESENT));
    }

    /// Returns the id from which chunks that predate the server-to-chunk index are missing from it, or `None` if it is
    /// complete.
    pub(crate) fn indexed_to(&self) -> Option<ChunkId> {
        // Without the row, indexing has not begun.
        self.row(&key::INDEXED).map_or(Some(ChunkId::from_raw(0)), |Indexed(next)| next)
    }

    /// Returns the chunk at this index of a file. Stops the process if the two tables disagree.
    pub(crate) fn chunk_at(&self, inode: InodeId, index: ChunkIndex) -> Option<(ChunkId, ChunkRow)> {
        let chunk = self.row::<Number>(&key::file_chunk(inode, index))?.chunk();
        match self.shared_chunks().chunk_in(chunk, (inode, index)) {
            Some(row) => Some((chunk, row)),
            None => {
                crate::damage::stop(&key::file_chunk(inode, index), None, format!("{chunk} does not exist"))
            }
        }
    }

    /// The chunks of a file from `first` on, at most `limit`.
    pub(crate) fn chunks_from(
        &self,
        inode: InodeId,
        first: ChunkIndex,
        limit: usize,
    ) -> Vec<(ChunkIndex, ChunkId)> {
        let from = key::file_chunk(inode, first);
        self.rows.collect(&key::file_chunks(inode), &from, limit, |key, value| {
            let index = ChunkIndex::from_raw(key::short_number_at(key, 9));
            (index, decode::<Number>(key, value).chunk())
        })
    }

    /// Replaces the chunk's lease holder.
    pub(crate) fn set_lease(&mut self, chunk: ChunkId, row: &mut ChunkRow, holder: Option<SessionId>) {
        if row.lease == holder {
            return;
        }
        if let Some(old) = row.lease {
            self.rows.delete(&key::lease(old, chunk));
            if self.lapsed.contains_key(&old) {
                // Snapshots get a copy, the stand-in, only while a lapsed session holds the lease.
                self.shared_chunks_mut().drop_stand_in(row.position());
            }
        }
        if let Some(new) = holder {
            self.rows.put(&key::lease(new, chunk), Bytes::from_static(PRESENT));
        }
        row.lease = holder;
    }

    /// Assigns a chunk to an index of its file.
    pub(crate) fn place_chunk(&mut self, chunk: ChunkId, inode: InodeId, index: ChunkIndex) {
        if !self.rows.trees.snapshots.is_empty() && !self.rows.contains(&key::file_chunk(inode, index)) {
            self.shared_chunks_mut().preserve_extent((inode, index));
        }
        self.rows.put(&key::file_chunk(inode, index), Number(chunk.raw()).encode().into());
    }

    /// Returns the patch over an erasure-coded chunk, if any.
    pub(crate) fn patch_over(&self, chunk: ChunkId, row: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        // Full copies have no code, and give `None`.
        row.layout.code()?;
        self.chunk_at(row.inode, row.index).filter(|(placed, _)| *placed != chunk)
    }

    /// Removes a chunk, and all chunks underneath it, from its file. The servers delete the data later, unless a
    /// snapshot pins it.
    pub(crate) fn kill_chunk(&mut self, chunk: ChunkId, row: ChunkRow) {
        self.session_table_mut().drop_tail(chunk, &row);
        self.shared_chunks_mut().preserve_extent(row.position());
        self.rows.delete(&key::file_chunk(row.inode, row.index));
        let is_kept_for_pins = self.cuts_mut().detach_if_pinned(chunk, &row);
        if is_kept_for_pins {
            return;
        }
        if let Some(below) = &row.below {
            self.shared_chunks_mut().kill_base(below.chunk, row.position());
        }
        self.kill_row(chunk, row);
    }

    /// Removes a patch; the underlying chunk takes its place.
    pub(crate) fn kill_patch(&mut self, patch: ChunkId, row: ChunkRow, below: ChunkId) {
        self.place_chunk(below, row.inode, row.index);
        self.touched.chunks.push(below);
        self.kill_row(patch, row);
        // If the underlying chunk is shared, the file may be its only remaining holder.
        self.shared_chunks_mut().thaw(below);
    }

    /// Deletes a chunk's row, and records the chunk as dead so that its servers delete the data. For a file's view of a
    /// shared chunk, it releases only that file's reference.
    pub(crate) fn kill_row(&mut self, chunk: ChunkId, mut row: ChunkRow) {
        self.session_table_mut().drop_tail(chunk, &row);
        if row.inode != NO_FILE && self.shared_chunks().is_shared_chunk(chunk) {
            return self.shared_chunks_mut().release(chunk, Holder::file(row.position()));
        }
        self.set_lease(chunk, &mut row, None);
        self.note_chunk_change(chunk);
        self.update_replica_index(chunk, None);
        self.cuts_mut().drop_content_tag(chunk);
        self.imports_mut().forget_import(chunk);
        self.shared_chunks_mut().drop_successor(chunk);
        self.rows.delete(&key::chunk(chunk));
        let dead = DeadChunk(
            row.layout.replicas(chunk).map(|(server, replica)| (server, replica.index())).collect(),
        );
        self.rows.put(&key::dead_chunk(chunk), dead.encode(self.format_version).into());
        self.counters.totals.chunks -= 1;
        self.chunk_table_mut().guard_deletion(chunk, row);
    }

    pub(crate) fn inline(&self, inode: InodeId) -> Option<Bytes> {
        self.rows.get(&key::inline(inode))
    }

    /// Allocates an inode id. Returns `ENOSPC`, changing nothing, if the cell has none left.
    pub(crate) fn new_inode(&mut self) -> Result<InodeId, FsError> {
        let inode = self.cells().own_inode(self.counters.next_inode)?;
        self.counters.next_inode += 1;
        self.counters.totals.inodes += 1;
        Ok(inode)
    }

    /// Allocates a chunk id. Returns `ENOSPC`, changing nothing, if the cell has none left.
    pub(crate) fn new_chunk(&mut self) -> Result<ChunkId, FsError> {
        let chunk = ChunkId::of_cell(self.cell, self.counters.next_chunk).ok_or(FsError::NoSpace)?;
        self.counters.next_chunk += 1;
        self.counters.totals.chunks += 1;
        Ok(chunk)
    }

    /// Allocates a session id. Returns `ENOSPC`, changing nothing, if the cell has none left.
    pub(crate) fn new_session(&mut self) -> Result<SessionId, FsError> {
        let session = SessionId::of_cell(self.cell, self.counters.next_session).ok_or(FsError::NoSpace)?;
        self.counters.next_session += 1;
        Ok(session)
    }

    pub(crate) fn new_server(&mut self) -> ServerId {
        let server = ServerId::from_raw(self.counters.next_server);
        self.counters.next_server += 1;
        server
    }

    /// Sets a file's length and updates the totals.
    pub(crate) fn set_size(&mut self, row: &mut InodeRow, size: u64) {
        let used = &mut self.counters.totals.used_bytes;
        *used = *used - row.size + size;
        row.size = size;
    }

    /// Returns an object's trash row.
    pub(crate) fn trashed(&self, inode: InodeId) -> Option<TrashRow> {
        self.row(&key::trashed(inode))
    }

    /// Adds an unlinked object to the trash.
    pub(crate) fn add_trashed(&mut self, inode: InodeId, row: &TrashRow) {
        self.rows.put(&key::trashed(inode), row.encode());
        self.rows.put(&key::trash_end(row.due(), inode), Bytes::from_static(PRESENT));
    }

    /// Marks an unlinked object as an orphan, which cannot be restored.
    pub(crate) fn add_orphan(&mut self, inode: InodeId) {
        self.rows.put(&key::orphan(inode), Bytes::from_static(PRESENT));
    }

    pub(crate) fn add_linkable(&mut self, inode: InodeId) {
        self.rows.put(&key::linkable(inode), Bytes::from_static(PRESENT));
    }
}
