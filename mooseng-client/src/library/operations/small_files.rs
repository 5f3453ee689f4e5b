//! The steps that save the content of small new files: take it from the file, store it on the chunkservers unless it
//! is inline, and apply the masters' reply (docs/design/small-files.md).

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_types::{Attributes, ChunkId};

use super::base::Base;
use super::inode::{Core, Inode};
use crate::pure::cache::RequestStamp;
use crate::pure::file::{EventTime, STORE_TRIES, SmallContent, SmallKind, SmallOutcome};
use crate::pure::writeback::reservations::{Reservation, packed_writes};
use crate::runtime::chunkserver::ChunkClient;
use crate::runtime::held_slot::HeldSlot;
use crate::runtime::held_slot::SmallFile;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::reservations::SharedReservations;

/// One request to a chain.
#[derive(Clone)]
struct PackedWrite {
    reservation: Arc<Reservation>,
    chunks: Arc<[(ChunkId, Bytes)]>,
}

/// A chunk that is about to be written.
struct Unstored<'a> {
    slot: HeldSlot,
    data: Bytes,
    /// The field of the file's content that receives `slot` once the chunk is written.
    stored: &'a mut Option<HeldSlot>,
}

impl SmallFile {
    /// Whether the file's locks were revoked since its content was taken. It must then not be sent.
    pub(crate) fn is_fenced(&self, inode: &Inode) -> bool {
        inode.fences() != self.fences
    }
}

/// Saves the content of small new files without a write lease.
#[derive(Debug)]
pub(crate) struct SmallFiles {
    clock: Arc<dyn Clock>,
    chunks: Arc<ChunkClient>,
    meta_cache: Arc<SharedCache>,
    reservations: Arc<SharedReservations>,
}

impl SmallFiles {
    pub(super) fn new(base: &Base<'_>) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(&base.services.clock),
            chunks: Arc::clone(&base.services.chunks),
            meta_cache: Arc::clone(&base.services.meta_cache),
            reservations: Arc::clone(&base.services.queues.reservations),
        })
    }

    /// Returns how the file's dirty data can be saved in a batch now; `None` if it needs a write lease.
    pub(crate) fn small_kind(&self, core: &Core) -> Option<SmallKind> {
        core.file.batch_kind(|class| self.reservations.is_available(class))
    }

    /// Takes the content of a small file and its deferred attributes. Other changes of the file wait for
    /// `end_content`.
    pub(crate) fn begin_content(&self, inode: &Inode) -> Option<SmallFile> {
        let mut core = inode.lock();
        let visible = core.visible()?;
        let kind = self.small_kind(&core)?;
        // The content must not become visible before attributes that are in flight.
        if kind == SmallKind::Packed && core.attrs.is_sending() {
            return None;
        }
        let content = SmallContent::begin(&mut core.file, kind)?;
        let change = core.attrs.begin();
        Some(SmallFile { change, fences: inode.fences(), ..SmallFile::new(inode.id, content, visible) })
    }

    /// Adds the attributes that were deferred since the content was taken.
    pub(crate) fn refresh_content(&self, inode: &Inode, file: &mut SmallFile) {
        let mut core = inode.lock();
        if file.change.is_some() {
            // The earlier change ends as unsent, so that the new one includes it.
            core.attrs.end(false);
        }
        file.change = core.attrs.begin();
        if let Some(visible) = core.visible() {
            file.visible.mtime = visible.mtime;
            file.visible.ctime = visible.ctime;
        }
    }

    /// Makes the packed content of these files durable on chunkservers. A file that is not ready afterwards needs a
    /// write lease. Never waits for delegated operations.
    pub(crate) fn store_contents(self: &Arc<Self>, files: &mut [&mut SmallFile]) {
        for _ in 0..STORE_TRIES {
            // Each try uses new ids, because a write that has failed may still arrive.
            let unstored: Vec<_> = files.iter_mut().filter_map(|file| self.assign_chunk(file)).collect();
            if unstored.is_empty() {
                return;
            }
            self.reservations.maintain();
            self.store_chunks(unstored);
        }
    }

    /// Reserves a chunk id for a packed content that is not stored yet. `None` for any other content, or without a free
    /// id.
    fn assign_chunk<'a>(&self, file: &'a mut SmallFile) -> Option<Unstored<'a>> {
        let SmallContent::Packed { job, class, stored: stored @ None } = &mut file.content else {
            return None;
        };
        let data = job.piece.data.clone();
        Some(Unstored { slot: self.reservations.take(*class, data.len())?, data, stored })
    }

    /// Sends the chunks in parallel requests, and records those that were written.
    fn store_chunks(self: &Arc<Self>, mut chunks: Vec<Unstored<'_>>) {
        chunks.sort_by_key(|chunk| chunk.slot.chunk());
        let runs = packed_writes(chunks.iter().map(|chunk| (chunk.slot.slot(), chunk.data.len())));
        let (sender, receiver) = sync_channel(runs.len());
        let mut is_written = vec![false; chunks.len()];
        for (number, run) in runs.iter().cloned().enumerate() {
            let write = PackedWrite {
                reservation: Arc::clone(&chunks[run.start].slot.slot().reservation),
                chunks: chunks[run.clone()]
                    .iter()
                    .map(|chunk| (chunk.slot.chunk(), chunk.data.clone()))
                    .collect(),
            };
            let job = {
                let this = Arc::clone(self);
                let write = write.clone();
                let run = run.clone();
                let sender = sender.clone();
                // The channel has room for every result, and the receiver waits for all.
                move || drop(sender.send((run, this.write_packed(&write))))
            };
            // This thread sends the last request itself, and any that no worker takes.
            if number + 1 == runs.len() || !self.reservations.workers.try_submit(job) {
                is_written[run].fill(self.write_packed(&write));
            }
        }
        drop(sender);
        for (run, is_done) in receiver {
            is_written[run].fill(is_done);
        }
        for (chunk, is_written) in chunks.into_iter().zip(is_written) {
            *chunk.stored = is_written.then_some(chunk.slot);
        }
    }

    /// Returns whether every server of the chain has the chunks on disk.
    fn write_packed(&self, write: &PackedWrite) -> bool {
        let chunks: Vec<_> = write.chunks.iter().map(|(chunk, data)| (*chunk, &data[..])).collect();
        let written = self.chunks.write_packed(&write.reservation.grant(), &chunks);
        written.inspect_err(|fault| self.reservations.failed(&write.reservation, *fault)).is_ok()
    }

    /// Applies the outcome of a request that was `begun` at that stamp. Returns whether no data is left to write back;
    /// otherwise an ordinary flush must follow.
    pub(crate) fn end_content(
        &self,
        inode: &Inode,
        file: SmallFile,
        outcome: SmallOutcome<Attributes>,
        begun: RequestStamp,
    ) -> bool {
        if let SmallOutcome::Saved(attr) = &outcome {
            self.meta_cache.saved(*attr, begun);
        }
        let mut core = inode.lock();
        if file.change.is_some() {
            core.attrs.end(matches!(outcome, SmallOutcome::Saved(_)));
        }
        let at = EventTime::new(self.clock.monotonic(), begun.stamp, self.meta_cache.next_stamp());
        if let Some(slot) = file.content.refused_slot(&outcome) {
            slot.retire();
        }
        drop(file.content.end(&mut core.file, outcome, at));
        let is_done = core.file.is_clean();
        drop(core);
        inode.wake();
        is_done
    }
}
