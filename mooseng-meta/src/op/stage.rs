//! Keeps the [staged chunks](crate::staged_chunks), and the index that finds an imported chunk by its tag.
//!
//! A *content tag* identifies a chunk's bytes across cells. A *wanted* extent is one that a round needs for a position
//! in a file.

use std::collections::BTreeSet;

use bytes::Bytes;
use mooseng_types::{ByteRanges, CellId, ChunkId, ChunkIndex, ChunkVersion, InodeId, ServerId};

use super::{doubtful_holes, staged_patch};
use crate::chunk::{ChunkRow, FULL_LENGTH};
use crate::codec::v1::row::{Number, decode};
use crate::detached::{DetachedGoal, NO_FILE};
use crate::key;
use crate::layout::Layout;
use crate::snapshot::ContentTag;
use crate::staged_chunks::{ChangedBlocks, Position, StagedChunk, WantedExtent};
use crate::tables::{Imports, ImportsMut, Tables};

/// The prefixes of the tables: positions, the tag with which a chunk was imported, and the reverse of that.
const POSITIONS: &[u8] = b"Fp";
pub(crate) const IMPORTED: &[u8] = b"Fc";
pub(crate) const BY_TAG: &[u8] = b"Ft";

/// How many chunks that were imported with one tag a lookup examines.
const CANDIDATES_MAX: usize = 16;

/// Returns the prefix of a source's staged chunks.
pub(super) fn positions(source: CellId) -> Vec<u8> {
    key::of_cell(POSITIONS, source)
}

fn position_key(source: CellId, (inode, index): Position) -> Vec<u8> {
    [&positions(source)[..], &inode.raw().to_be_bytes(), &index.raw().to_be_bytes()].concat()
}

fn imported_key(chunk: ChunkId) -> Vec<u8> {
    [IMPORTED, &chunk.raw().to_be_bytes()].concat()
}

fn tag_bytes(tag: ContentTag) -> Vec<u8> {
    [tag.chunk.raw().to_be_bytes(), tag.change.to_be_bytes()].concat()
}

/// Returns the key in the index for the value of a chunk's `Fc` row.
pub(crate) fn index_key(tag: &[u8], chunk: ChunkId) -> Vec<u8> {
    [BY_TAG, tag, &chunk.raw().to_be_bytes()].concat()
}

pub(super) fn parse(key: &[u8], value: &[u8]) -> StagedChunk {
    StagedChunk {
        // The key is `Fp`, the source (2 bytes), the inode (8) and the index (4). The cast drops the prefix.
        source: CellId::from_raw(key::short_number_at(key, 0) as u16),
        position: (
            InodeId::from_raw(key::number_at(key, 4)),
            ChunkIndex::from_raw(key::short_number_at(key, 12)),
        ),
        chunk: decode::<Number>(key, value).chunk(),
    }
}

/// Stages a new, uncommitted chunk for an extent. Returns it, or `None` if the step is invalid.
pub(crate) fn allocate(
    tables: &mut Tables,
    source: CellId,
    wanted: &WantedExtent,
    servers: &[ServerId],
) -> Option<(ChunkId, ChunkRow)> {
    let is_distinct = servers.iter().collect::<BTreeSet<_>>().len() == servers.len();
    if servers.is_empty() || !is_distinct || wanted.valid_length > FULL_LENGTH {
        return None;
    }
    let chunk = tables.new_chunk().ok()?;
    put_in_place(tables, source, wanted.position(), chunk);
    let none = ChunkVersion::from_raw(0);
    let row = ChunkRow {
        inode: NO_FILE,
        index: DetachedGoal::Class(wanted.class).as_index(),
        committed: none,
        granted: none.next(),
        lease: None,
        layout: Layout::Copies(servers.to_vec()),
        valid_length: wanted.valid_length,
        differs: false,
        below: None,
        holes: ByteRanges::new(),
    };
    tables.put_chunk(chunk, &row);
    let tag = tag_bytes(wanted.tag);
    tables.rows.put(&index_key(&tag, chunk), Bytes::from_static(&[1]));
    tables.rows.put(&imported_key(chunk), tag.into());
    Some((chunk, row))
}

/// Makes a chunk the staged one of a position, instead of any other.
pub(super) fn put_in_place(tables: &mut Tables, source: CellId, at: Position, chunk: ChunkId) {
    if let Some(old) = tables.imports().staged_at(source, at) {
        staged_patch::remove(tables, source, at, old);
    }
    tables.rows.put(&position_key(source, at), Number(chunk.raw()).encode().into());
}

/// Commits a staged chunk on those of its servers that have `stored` it. Does nothing if none has.
pub(crate) fn commit(tables: &mut Tables, source: CellId, at: Position, chunk: ChunkId, stored: &[ServerId]) {
    let Some((_, mut row)) =
        tables.imports().staged_at(source, at).filter(|(id, row)| *id == chunk && row.is_uncommitted())
    else {
        return;
    };
    let servers = row.layout.replicas(chunk).map(|(server, _)| server);
    let servers: Vec<_> = servers.filter(|server| stored.contains(server)).collect();
    if !servers.is_empty() {
        row.layout = Layout::Copies(servers);
        row.committed = row.granted;
        tables.put_chunk(chunk, &row);
    }
}

pub(crate) fn drop_chunk(tables: &mut Tables, source: CellId, at: Position, chunk: ChunkId) {
    if let Some((_, row)) = tables.imports().staged_at(source, at).filter(|(id, _)| *id == chunk) {
        tables.rows.delete(&position_key(source, at));
        staged_patch::remove(tables, source, at, (chunk, row));
    }
}

/// Replaces a file's lost chunk by the one that is staged for it, unless the content has changed meanwhile.
pub(crate) fn replace(tables: &mut Tables, source: CellId, at: Position) {
    let Some(wanted) = tables.imports().extent_to_refetch(at) else { return };
    if tables.imports().is_staged(source, &wanted) {
        doubtful_holes::give_up(tables, at);
    }
    if let Some((_, lost)) = tables.chunk_at(at.0, at.1) {
        tables.imports_mut().attach_staged(source, &wanted, lost.holes);
    }
}

impl Imports<'_> {
    /// Describes the content of a file's chunk, unless a writer may have changed it in a way that no tag shows.
    #[must_use]
    #[doc(hidden)]
    pub fn extent_to_refetch(self, (inode, index): Position) -> Option<WantedExtent> {
        let (chunk, row) = self.tables.chunk_at(inode, index)?;
        let tag = self.tables.cuts().original_tag(chunk, &row);
        let class = self.tables.inode(inode)?.class;
        let is_known = match row.lease {
            None => !row.is_uncommitted() && !row.differs,
            // Its holder may be dead. A replacement ends the lease, so one that returns learns of the loss.
            Some(holder) => {
                self.tables.lapsed.contains_key(&holder)
                    && super::suspension::is_suspended(self.tables, chunk, &row)
            }
        };
        is_known.then_some(WantedExtent { inode, index, tag, valid_length: row.valid_length, class })
    }

    pub(crate) fn staged_at(self, source: CellId, at: Position) -> Option<(ChunkId, ChunkRow)> {
        let chunk = self.tables.row::<Number>(&position_key(source, at))?.chunk();
        Some((chunk, self.tables.chunk(chunk)?))
    }

    /// Returns the chunk that is staged for this content at its position, committed or not.
    #[must_use]
    pub fn staged_for(self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        self.staged_at(source, wanted.position()).filter(|(chunk, row)| {
            if row.is_shared() {
                return self.shares_wanted(source, wanted, *chunk, row);
            }
            row.valid_length >= wanted.valid_length
                && self.tables.rows.contains(&index_key(&tag_bytes(wanted.tag), *chunk))
        })
    }

    /// Whether `attach_staged` would succeed.
    pub(crate) fn is_staged(self, source: CellId, wanted: &WantedExtent) -> bool {
        self.staged_for(source, wanted).is_some_and(|(_, row)| !row.is_uncommitted())
    }

    /// Returns up to `limit` staged chunks of all sources, starting at `from`.
    #[must_use]
    pub fn staged_chunks(self, from: Option<&StagedChunk>, limit: usize) -> Vec<StagedChunk> {
        let from = match from {
            Some(last) => position_key(last.source, last.position),
            None => Vec::new(),
        };
        self.tables.rows.collect(POSITIONS, &from, limit, parse)
    }

    /// Returns the idle chunks of this cell that hold the wanted bytes: staged ones, and those of files.
    #[must_use]
    pub fn chunks_with(self, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        let prefix = [BY_TAG, &tag_bytes(wanted.tag)].concat();
        let id = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, prefix.len()));
        // The candidates are the chunks that were imported with the tag, and the chunk that the tag names, which may be
        // this cell's own.
        let candidates =
            self.tables.rows.collect(&prefix, &[], CANDIDATES_MAX, id).into_iter().chain([wanted.tag.chunk]);
        let holds = |(chunk, row): &(ChunkId, ChunkRow)| {
            // A staged chunk gets its tag only when it is attached. It is never written, so while it has its first
            // version, it holds the bytes under which the index lists it.
            let is_staged = || row.is_detached() && *chunk != wanted.tag.chunk && row.committed.raw() == 1;
            row.is_quiet()
                // Only a holder knows how much of its base a shared or staged patch has.
                && !(row.inode == NO_FILE && row.below.is_some())
                && row.valid_length >= wanted.valid_length
                && (is_staged() || (!row.is_detached() && self.tables.cuts().content_tag(*chunk, row) == wanted.tag))
        };
        candidates.filter_map(|chunk| Some((chunk, self.tables.chunk(chunk)?))).filter(holds).collect()
    }

    /// Returns the chunks that were imported from other versions of the wanted chunk, the newest first, and then the
    /// chunk that it will replace.
    #[must_use]
    #[doc(hidden)]
    pub fn bases_for(self, source: CellId, wanted: &WantedExtent) -> Vec<(ChunkId, ChunkRow)> {
        let prefix = [BY_TAG, &wanted.tag.chunk.raw().to_be_bytes()].concat();
        // A key of the index ends with the local chunk.
        let id = |key: &[u8], _: &[u8]| ChunkId::from_raw(key::number_at(key, key.len() - size_of::<u64>()));
        let imported = self.tables.rows.collect(&prefix, &[], CANDIDATES_MAX, id).into_iter().rev();
        let imported = imported.filter_map(|chunk| Some((chunk, self.tables.chunk(chunk)?)));
        imported.filter(|(_, row)| !row.is_uncommitted()).chain(self.replaced_by(source, wanted)).collect()
    }

    /// Returns the chunk that a wanted one will replace.
    pub(super) fn replaced_by(self, source: CellId, wanted: &WantedExtent) -> Option<(ChunkId, ChunkRow)> {
        // Only a member of a shared directory sends a known vector. Members number their files independently, so the
        // round has recorded which local file is the base.
        let file = if self.tables.rows.contains(&key::install::known(source)) {
            InodeId::from_raw(self.tables.row::<Number>(&key::install::base(source, wanted.inode))?.0)
        } else {
            wanted.inode
        };
        self.tables.chunk_at(file, wanted.index)
    }
}

impl ImportsMut<'_> {
    /// Gives a staged chunk to its file, in place of the chunk that is there. Returns `None`, and changes nothing, if
    /// it is not ready. The caller updates the file's inode.
    pub(crate) fn attach_staged(
        &mut self,
        source: CellId,
        wanted: &WantedExtent,
        holes: ByteRanges,
    ) -> Option<ChunkId> {
        self.attach_staged_to(wanted.inode, source, wanted, holes)
    }

    /// Like `attach_staged`, for a file whose id is not the one in the chunk's position.
    pub(crate) fn attach_staged_to(
        &mut self,
        inode: InodeId,
        source: CellId,
        wanted: &WantedExtent,
        holes: ByteRanges,
    ) -> Option<ChunkId> {
        let (chunk, mut row) =
            self.tables.imports().staged_for(source, wanted).filter(|(_, row)| !row.is_uncommitted())?;
        if let Some((old, old_row)) = self.tables.chunk_at(inode, wanted.index) {
            self.tables.kill_chunk(old, old_row);
        }
        self.tables.rows.delete(&position_key(source, wanted.position()));
        self.tables.place_chunk(chunk, inode, wanted.index);
        if let Some(first) = staged_patch::first_shared(chunk, &row) {
            staged_patch::hand_over(self.tables, source, wanted, inode, first);
        }
        row.inode = inode;
        row.index = wanted.index;
        row.valid_length = wanted.valid_length;
        row.holes = holes;
        if let Some(below) = &mut row.below {
            below.patched.remove(wanted.valid_length..u32::MAX);
        }
        self.tables.put_chunk(chunk, &row);
        self.tables.cuts_mut().set_content_tag(chunk, &row, wanted.tag);
        Some(chunk)
    }

    /// Deletes up to `limit` of a source's staged chunks. Returns whether none is left.
    pub(crate) fn discard_staged(&mut self, source: CellId, limit: usize) -> bool {
        let staged = self.tables.rows.collect(&positions(source), &[], limit.saturating_add(1), parse);
        for staged in staged.iter().take(limit) {
            drop_chunk(self.tables, source, staged.position, staged.chunk);
        }
        staged.len() <= limit
    }

    /// Removes a dying chunk from the index of imported chunks.
    pub(crate) fn forget_import(&mut self, chunk: ChunkId) {
        if self.tables.cell != CellId::ROOT
            && let Some(tag) = self.tables.rows.get(&imported_key(chunk))
        {
            self.tables.rows.delete(&index_key(&tag, chunk));
            self.tables.rows.delete(&imported_key(chunk));
        }
    }
}

/// Stages a patch in place of a whole chunk, unless the compared chunk has changed or a patch would not pay.
pub(crate) fn allocate_patch(
    tables: &mut Tables,
    source: CellId,
    wanted: &WantedExtent,
    servers: &[ServerId],
    changes: &ChangedBlocks,
) -> Option<()> {
    let compared = tables.imports().patch_base_for(source, wanted);
    let compared = compared.filter(|(top, row)| (*top, row.committed, row.valid_length) == changes.base)?;
    let below = tables.imports().plan_patch(&compared, &changes.ranges, wanted.valid_length)?;
    let (chunk, row) = allocate(tables, source, wanted, servers)?;

    tables.shared_chunks_mut().reserve_successor(chunk);
    staged_patch::hold_from(tables, staged_patch::holder(source, wanted.position()), compared, below.chunk);
    tables.put_chunk(chunk, &ChunkRow { below: Some(below), ..row });
    Some(())
}

/// Stages the chunk that a wanted one will replace, if that is unchanged.
pub(crate) fn share(tables: &mut Tables, source: CellId, wanted: &WantedExtent) {
    let Some((top, row)) = tables.imports().unchanged_chunk(source, wanted) else { return };
    put_in_place(tables, source, wanted.position(), top);
    staged_patch::hold_from(tables, staged_patch::holder(source, wanted.position()), (top, row), top);
}
