//! Keeps the bytes of [pinned](crate::pin) extents until their snapshots no longer need them.
//!
//! From format version 20, a pin becomes a holder of a [shared chunk](super::sharing) before an idle chunk changes. The
//! table applies to earlier versions, and to chunks under a suspended lease.
//!
//! | change | while the extent is pinned |
//! |---|---|
//! | grant, and so any write, punch or new patch | refused until a clone holds the bytes |
//! | commit under a [suspended](super::lapse) lease | the same |
//! | removal from the file | the chunk is detached |
//! | truncation, reconciliation | the pin records the extent as it was |
//! | encoding, decoding, merge of a patch | refused after a truncation or reconciliation |

use mooseng_types::{ByteRanges, ChunkId, FsError, ServerId};

use crate::chunk::ChunkRow;
use crate::codec::v1::row::{Number, decode};
use crate::detached::{DetachedGoal, NO_FILE};
use crate::key::pin as key;
use crate::pin::{ExtentId, PendingClone, Pin, PinnedExtent, UNPIN_MAX};
use crate::reply::Reply;
use crate::sharing::{Holder, Reference};
use crate::snapshot::SnapshotId;
use crate::tables::{Cuts, CutsMut, Tables};

fn holder(snapshot: SnapshotId, at: ExtentId) -> Holder {
    Holder { table: Holder::PIN | snapshot.raw(), at }
}

impl Cuts<'_> {
    /// Returns where the bytes of an extent are as of an open snapshot, or `None` if they are gone. An extent
    /// that the snapshot does not pin is returned as long as it is unchanged.
    pub(crate) fn extent_pinned_by(self, snapshot: SnapshotId, at: ExtentId) -> Option<PinnedExtent> {
        match self.tables.row(&key::pin(snapshot.raw(), at)) {
            Some(Pin::Shared(extent) | Pin::Preserved(extent)) => Some(extent),
            Some(Pin::Released) | None => {
                let (chunk, row) = self.tables.chunk_at(at.0, at.1)?;
                let (chunk, row) = self.committed(chunk, &row)?;
                self.unchanged_extent(snapshot, chunk, &row)
            }
        }
    }

    /// Returns the chunks of a pinned extent, the highest first, as they were at the cut. Without a snapshot, they must
    /// still be in their file.
    #[must_use]
    #[doc(hidden)]
    pub fn pinned_stack(
        self,
        snapshot: Option<SnapshotId>,
        at: ExtentId,
        extent: &PinnedExtent,
    ) -> Option<Vec<(ChunkId, ChunkRow)>> {
        let mut stack = vec![(extent.chunk, extent.apply_to(self.tables.chunk(extent.chunk)?))];
        let Some((below, length)) = &extent.below else { return Some(stack) };
        for chunk in self.tables.shared_chunks().stack_ids(below.chunk) {
            let held =
                snapshot.and_then(|snapshot| self.tables.row::<Reference>(&holder(snapshot, at).key(chunk)));
            let view = match held {
                Some(reference) => reference.view(self.tables.chunk(chunk)?, at),
                None => self.tables.shared_chunks().chunk_in(chunk, at)?,
            };
            let valid_length = if chunk == below.chunk { *length } else { view.valid_length };
            stack.push((chunk, ChunkRow { valid_length, ..view }));
        }
        Some(stack)
    }

    /// Returns what readers see of a file's chunk: until its first commit, the chunk underneath it or nothing.
    pub(super) fn committed(self, chunk: ChunkId, row: &ChunkRow) -> Option<(ChunkId, ChunkRow)> {
        if !row.is_uncommitted() {
            return Some((chunk, row.clone()));
        }
        self.tables.shared_chunks().base_of(row)
    }

    /// Returns the pin that a chunk has without any row: a round of this snapshot ships it, and it is unchanged since.
    fn implicit_pin(self, snapshot: SnapshotId, chunk: ChunkId, row: &ChunkRow) -> Option<PinnedExtent> {
        let (chunk, row) = self.committed(chunk, row)?;
        let mut rounds = self
            .tables
            .rows
            .snapshots()
            .subscribers
            .iter()
            .filter(|(_, subscriber)| subscriber.open == Some(snapshot));
        let birth = self.birth(chunk);
        let is_shipped = if self.tables.is_shared() {
            rounds.any(|(member, _)| self.ships_to_member(*member, row.inode))
        } else {
            // A round ships the chunk if it has changed since the round's base. Its birth is the newest snapshot at its
            // last change. A full round has no base, and `None` compares as older than any birth.
            rounds.any(|(_, round)| round.base <= birth) && self.inode_as_of(snapshot, row.inode).is_some()
        };
        if is_shipped { self.unchanged_extent(snapshot, chunk, &row) } else { None }
    }

    /// Returns a file's committed chunk if it still is what it was at the snapshot. Any later grant has changed its tag.
    fn unchanged_extent(self, snapshot: SnapshotId, chunk: ChunkId, row: &ChunkRow) -> Option<PinnedExtent> {
        let (old, old_row) = self.extent_as_of(snapshot, row.inode, row.index)?;
        if old_row.valid_length != row.valid_length
            || self.content_tag_as_of(snapshot, old, &old_row) != self.content_tag(chunk, row)
        {
            return None;
        }
        let below = row.below.clone().and_then(|below| {
            let (_, base) = self.tables.shared_chunks().base_of(row)?;
            Some((below, base.valid_length))
        });
        Some(PinnedExtent { chunk, valid_length: row.valid_length, below })
    }

    /// Returns the open snapshots whose bytes are in a file's chunk.
    pub(crate) fn pins_on(self, chunk: ChunkId, row: &ChunkRow) -> Vec<(SnapshotId, PinnedExtent)> {
        let pin =
            |snapshot: SnapshotId| match self.tables.row(&key::pin(snapshot.raw(), (row.inode, row.index))) {
                Some(Pin::Shared(extent)) => Some((snapshot, extent)),
                Some(Pin::Released | Pin::Preserved(_)) => None,
                None => Some((snapshot, self.implicit_pin(snapshot, chunk, row)?)),
            };
        self.tables.rows.snapshots().open().filter_map(pin).collect()
    }

    /// Returns the longest pin on the chunk at a position. The others are prefixes of it.
    #[must_use]
    pub fn extent_to_clone(self, at: ExtentId) -> Option<PinnedExtent> {
        // Only an open snapshot can pin a chunk.
        self.tables.rows.snapshots().open().next()?;
        let (chunk, row) = self.tables.chunk_at(at.0, at.1)?;
        self.pins_on(chunk, &row)
            .into_iter()
            .map(|(_, extent)| extent)
            .max_by_key(|extent| extent.valid_length)
    }

    /// Whether a pin depends on the present layout of this chunk, or of the patch over it.
    #[must_use]
    pub fn is_layout_pinned(self, row: &ChunkRow) -> bool {
        let pin = |snapshot: SnapshotId| self.tables.row(&key::pin(snapshot.raw(), (row.inode, row.index)));
        row.is_detached()
            || self
                .tables
                .rows
                .snapshots()
                .open()
                .any(|snapshot| matches!(pin(snapshot), Some(Pin::Shared(_))))
    }

    /// Whether a grant must wait until the pins at a position have a clone, or have ended. It need not if it can put a
    /// patch over the pinned chunk, which takes shared chunks, servers for the patch, and no lease on the chunk.
    #[must_use]
    #[doc(hidden)]
    pub fn awaits_clone(self, at: ExtentId, has_servers: bool) -> bool {
        let is_idle = || self.tables.chunk_at(at.0, at.1).is_some_and(|(_, row)| row.lease.is_none());
        let can_patch = || self.tables.shared_chunks().shares_chunks() && has_servers && is_idle();
        self.extent_to_clone(at).is_some() && !can_patch()
    }

    /// Returns the bytes that only a snapshot keeps in existence, not counting redundancy.
    #[must_use]
    pub fn preserved_bytes(self, snapshot: SnapshotId) -> u64 {
        self.tables.row(&key::preserved_bytes(snapshot.raw())).map_or(0, |Number(bytes)| bytes)
    }

    /// Returns a snapshot that has pins and is no longer open.
    pub(crate) fn snapshot_to_sweep(self) -> Option<SnapshotId> {
        let with_pins = self
            .tables
            .rows
            .collect(key::PRESERVED_BYTES, &[], usize::MAX, |key, _| SnapshotId::from_raw(key::number(key)));
        with_pins.into_iter().find(|snapshot| !self.tables.rows.snapshots().is_open(*snapshot))
    }
}

impl CutsMut<'_> {
    /// Must precede a change of a chunk's length or tag that leaves its copies in place.
    pub(crate) fn record_pins(&mut self, chunk: ChunkId, row: &ChunkRow) {
        for (snapshot, extent) in self.tables.cuts().pins_on(chunk, row) {
            self.put_pin(snapshot, (row.inode, row.index), &Pin::Shared(extent));
        }
    }

    /// Hands a chunk that leaves its file to the snapshots that pin it. Returns `false` if there are none.
    pub(crate) fn detach_if_pinned(&mut self, placed: ChunkId, placed_row: &ChunkRow) -> bool {
        let pins = self.tables.cuts().pins_on(placed, placed_row);
        let Some((_, longest)) = pins.iter().max_by_key(|(_, pin)| pin.valid_length) else { return false };
        let Some((chunk, mut row)) = self.tables.cuts().committed(placed, placed_row) else { return false };
        if chunk != placed {
            // The placed chunk is a patch without a commit. It is dropped, and the pins get its base.
            self.tables.kill_row(placed, placed_row.clone());
        }
        // The lease ends here, and its holder may have written to only some of the copies.
        row.differs |= row.lease.is_some();
        self.tables.set_lease(chunk, &mut row, None);
        if self.tables.shared_chunks().shares_chunks() {
            self.tables.put_chunk(chunk, &row);
            self.hold_for_pins(chunk, &row, pins);
            self.tables.shared_chunks_mut().release_extent(chunk, Holder::file(row.position()));
            return true;
        }
        let goal = self
            .tables
            .inode(row.inode)
            .map_or(DetachedGoal::OneCopy, |file| DetachedGoal::Class(file.class));
        let detached = |row: ChunkRow| ChunkRow { inode: NO_FILE, index: goal.as_index(), ..row };
        if let Some((below, valid_length)) = longest.below.clone()
            && let Some(base) = self.tables.chunk(below.chunk)
        {
            self.tables.put_chunk(below.chunk, &detached(ChunkRow { valid_length, ..base }));
        }
        self.tables.put_chunk(chunk, &detached(longest.apply_to(row.clone())));
        self.preserve((row.inode, row.index), chunk, pins);
        true
    }

    /// Makes pins holders of a file's idle chunk.
    pub(super) fn hold_for_pins(
        &mut self,
        chunk: ChunkId,
        row: &ChunkRow,
        pins: Vec<(SnapshotId, PinnedExtent)>,
    ) {
        for (snapshot, extent) in pins {
            self.tables.shared_chunks_mut().hold_extent(chunk, row, holder(snapshot, row.position()));
            // A truncation under a suspended lease has left the pin longer than the row.
            let base = extent.below.as_ref().map(|(below, length)| (below.chunk, *length));
            for (chunk, valid_length) in base.into_iter().chain([(chunk, extent.valid_length)]) {
                if let Some(short) = self.tables.chunk(chunk).filter(|row| row.valid_length < valid_length) {
                    self.tables.store_chunk(chunk, &ChunkRow { valid_length, ..short });
                }
            }
            self.put_pin(snapshot, row.position(), &Pin::Preserved(extent));
        }
    }

    /// Makes a detached chunk the holder of these pins' bytes.
    fn preserve(&mut self, at: ExtentId, chunk: ChunkId, pins: Vec<(SnapshotId, PinnedExtent)>) {
        self.tables.rows.put(&key::references(chunk), Number(pins.len() as u64).encode().into());
        for (snapshot, extent) in pins {
            self.put_pin(snapshot, at, &Pin::Preserved(extent));
        }
    }

    fn put_pin(&mut self, snapshot: SnapshotId, at: ExtentId, pin: &Pin) {
        let key = key::pin(snapshot.raw(), at);
        let freed = self.tables.row(&key).map_or(0, |old| self.release_chunk(&old, holder(snapshot, at)));
        let added = if let Pin::Preserved(extent) = pin { extent.valid_length.into() } else { 0 };
        let bytes = self.tables.cuts().preserved_bytes(snapshot).saturating_sub(freed) + added;
        self.tables.rows.put(&key::preserved_bytes(snapshot.raw()), Number(bytes).encode().into());
        self.tables.rows.put(&key, pin.encode().into());
    }

    /// Drops a pin's reference to its chunk, which dies with the last one. Returns the pin's bytes in it.
    fn release_chunk(&mut self, pin: &Pin, holder: Holder) -> u64 {
        let Pin::Preserved(extent) = pin else { return 0 };
        let key = key::references(extent.chunk);
        match self.tables.row(&key) {
            _ if self.tables.shared_chunks().is_shared_chunk(extent.chunk) => {
                self.tables.shared_chunks_mut().release_extent(extent.chunk, holder)
            }
            Some(Number(count)) if count > 1 => self.tables.rows.put(&key, Number(count - 1).encode().into()),
            _ => {
                self.tables.rows.delete(&key);
                self.tables.chunk_table_mut().kill_detached(extent.chunk);
            }
        }
        extent.valid_length.into()
    }
}

/// Releases extents that the subscriber has fetched.
pub(crate) fn unpin(
    tables: &mut Tables,
    snapshot: SnapshotId,
    extents: &[ExtentId],
) -> Result<Reply, FsError> {
    if !tables.rows.snapshots().is_open(snapshot) {
        return Err(FsError::Stale);
    }
    // Another subscriber of the same snapshot may still need them.
    if tables
        .rows
        .snapshots()
        .subscribers
        .values()
        .filter(|subscriber| subscriber.open == Some(snapshot))
        .count()
        > 1
    {
        return Ok(Reply::Done);
    }
    for &at in extents {
        if tables.cuts().extent_as_of(snapshot, at.0, at.1).is_some() {
            tables.cuts_mut().put_pin(snapshot, at, &Pin::Released);
            // Repair may have deferred a change of its layout.
            tables.touched.chunks.extend(
                tables.chunk_at(at.0, at.1).map(|(chunk, row)| row.below.map_or(chunk, |below| below.chunk)),
            );
        }
    }
    Ok(Reply::Done)
}

/// Allocates the chunk into which `server` copies a pinned extent. It replaces any earlier attempt.
pub(crate) fn begin_clone(
    tables: &mut Tables,
    at: ExtentId,
    server: ServerId,
    goal: DetachedGoal,
) -> Result<Reply, FsError> {
    let length = tables.cuts().extent_to_clone(at).ok_or(FsError::Stale)?.valid_length;
    let tag = tables
        .chunk_at(at.0, at.1)
        .map(|(chunk, row)| tables.cuts().content_tag(chunk, &row))
        .ok_or(FsError::Stale)?;
    let chunk = tables.chunk_table_mut().new_detached(goal, server)?;

    if let Some(earlier) = tables.row::<PendingClone>(&key::pending_clone(at)) {
        tables.chunk_table_mut().kill_detached(earlier.chunk);
    }
    tables.rows.put(&key::pending_clone(at), PendingClone { chunk, tag, length }.encode().into());
    Ok(Reply::Done)
}

/// Ends a clone. If `server` has completed it, the pins move to it, and the file's chunk may be written. The clone is
/// deleted instead if there is no such server, the source has changed, or no pin needs it.
pub(crate) fn end_clone(
    tables: &mut Tables,
    at: ExtentId,
    chunk: ChunkId,
    server: Option<ServerId>,
) -> Result<Reply, FsError> {
    let clone = tables.row::<PendingClone>(&key::pending_clone(at)).filter(|pending| pending.chunk == chunk);
    let clone = clone.ok_or(FsError::Stale)?;

    tables.rows.delete(&key::pending_clone(at));
    let source = tables
        .chunk_at(at.0, at.1)
        .filter(|(source, row)| tables.cuts().content_tag(*source, row) == clone.tag);
    let mut pins = match source {
        Some((source, row)) => tables.cuts().pins_on(source, &row),
        None => Vec::new(),
    };
    pins.retain(|(_, extent)| extent.valid_length <= clone.length);
    match server {
        Some(server) if !pins.is_empty() => {
            tables.chunk_table_mut().commit_detached(chunk, server, clone.length, ByteRanges::new());
            for (_, extent) in &mut pins {
                extent.chunk = chunk;
                extent.below = None;
            }
            tables.cuts_mut().preserve(at, chunk, pins);
        }
        _ => tables.chunk_table_mut().kill_detached(chunk),
    }
    Ok(Reply::Done)
}

/// Removes up to [`UNPIN_MAX`] pins of a snapshot that is no longer open, and the chunks that only they hold.
pub(crate) fn sweep(tables: &mut Tables) -> Reply {
    let Some(snapshot) = tables.cuts().snapshot_to_sweep() else { return Reply::Done };
    let pins = tables
        .rows
        .collect(&key::pins(snapshot.raw()), &[], UNPIN_MAX, |key, value| (key.to_vec(), decode(key, value)));
    let mut bytes = tables.cuts().preserved_bytes(snapshot);
    for (key, pin) in &pins {
        bytes =
            bytes.saturating_sub(tables.cuts_mut().release_chunk(pin, holder(snapshot, key::extent(key))));
        if let Pin::Shared(extent) = pin {
            // Repair may have deferred a change of its layout.
            tables.touched.chunks.push(extent.below.as_ref().map_or(extent.chunk, |(below, _)| below.chunk));
        }
        tables.rows.delete(key);
    }
    // After a full batch, pins may be left. The row of the total then stays, because `snapshot_to_sweep` finds the
    // snapshot by it.
    match pins.len() {
        UNPIN_MAX => tables.rows.put(&key::preserved_bytes(snapshot.raw()), Number(bytes).encode().into()),
        _ => tables.rows.delete(&key::preserved_bytes(snapshot.raw())),
    }
    Reply::Done
}
