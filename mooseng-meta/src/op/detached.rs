//! Creates and removes [detached chunks](crate::detached).

use mooseng_types::{ByteRanges, ChunkId, ChunkVersion, FsError, ServerId};

use crate::chunk::{ChunkRow, FULL_LENGTH};
use crate::detached::{DetachedGoal, NO_FILE};
use crate::layout::Layout;
use crate::tables::ChunkTableMut;

/// The version under which a server creates a detached chunk.
pub const DETACHED_VERSION: ChunkVersion = ChunkVersion::from_raw(1);

impl ChunkRow {
    /// Returns the row of a detached chunk that its servers have yet to create.
    pub(super) fn detached(goal: DetachedGoal, layout: Layout) -> Self {
        Self {
            inode: NO_FILE,
            index: goal.as_index(),
            committed: ChunkVersion::from_raw(0),
            granted: DETACHED_VERSION,
            lease: None,
            layout,
            valid_length: 0,
            differs: false,
            below: None,
            holes: ByteRanges::new(),
        }
    }
}

impl ChunkTableMut<'_> {
    /// Allocates a detached chunk that `server` is to create. Repair ignores it until it is committed.
    pub(crate) fn new_detached(&mut self, goal: DetachedGoal, server: ServerId) -> Result<ChunkId, FsError> {
        let chunk = self.tables.new_chunk()?;
        self.tables.put_chunk(chunk, &ChunkRow::detached(goal, Layout::Copies(vec![server])));
        Ok(chunk)
    }

    /// Records that `server` has the complete copy of a new detached chunk. Does nothing for any other chunk.
    pub(crate) fn commit_detached(
        &mut self,
        chunk: ChunkId,
        server: ServerId,
        valid_length: u32,
        holes: ByteRanges,
    ) {
        let Some(row) = self.tables.chunk(chunk).filter(|row| row.is_detached() && row.is_uncommitted())
        else {
            return;
        };
        let layout = Layout::Copies(vec![server]);
        let valid_length = valid_length.min(FULL_LENGTH);
        self.tables.goals_mut().note_layout(None, &layout);
        self.tables
            .put_chunk(chunk, &ChunkRow { committed: DETACHED_VERSION, layout, valid_length, holes, ..row });
    }

    /// Removes a detached chunk, and any chunk underneath it. The servers delete the data later.
    pub(crate) fn kill_detached(&mut self, chunk: ChunkId) {
        let Some(row) = self.tables.chunk(chunk).filter(ChunkRow::is_detached) else { return };
        if let Some(below) = &row.below {
            self.tables.shared_chunks_mut().kill_base(below.chunk, row.position());
        }
        self.tables.kill_row(chunk, row);
    }
}
