//! Writes back new files that were closed before their content reached the masters, in the background and many files
//! per request.

use std::sync::{Arc, Weak};

use mooseng_types::{Attr, FsError, InodeId};

use super::Client;
use super::executor::WaitLimit;
use super::inode::Inode;
use crate::file::{Event, EventTime};
use crate::runtime::dirty_files::{DirtyFileState, SmallFile};
use crate::runtime::revocations::{Revocations, Subject};
use crate::{Result, interrupt};

/// Files per request; the masters limit the size of a log entry.
const FILES_MAX: usize = mooseng_protocol::limits::BATCH_MAX / 2;

/// The body of the thread that waits for files to become due.
pub(super) fn work(shared: &Arc<DirtyFileState>, client: &Weak<Client>) {
    while let Some(due) = shared.next() {
        let Some(client) = client.upgrade() else { return };
        distribute(&client, shared, due, |files, _| submit(&client, shared, files));
    }
}

/// Distributes due files: small files in batches, which need only the masters (`true`), and the others singly.
fn distribute(
    client: &Client,
    shared: &DirtyFileState,
    due: Vec<InodeId>,
    mut hand: impl FnMut(Vec<Arc<Inode>>, bool),
) {
    let mut small = Vec::new();
    for id in due {
        match client.loaded_inode(id) {
            Some(inode) if inode.enter(client).file.fits_inline() => small.push(inode),
            Some(inode) => hand(vec![inode], false),
            None => shared.finish([id]),
        }
    }
    small.chunks(FILES_MAX).for_each(|files| hand(files.to_vec(), true));
}

fn submit(client: &Arc<Client>, shared: &Arc<DirtyFileState>, files: Vec<Arc<Inode>>) {
    let job = {
        let (client, shared, files) = (Arc::clone(client), Arc::clone(shared), files.clone());
        move || save(&client, &shared, &files)
    };
    if !client.dirty_files.savers.try_submit(job) {
        save(client, shared, &files);
    }
}

/// Writes back these files and commits them to the masters.
fn save(client: &Arc<Client>, shared: &DirtyFileState, files: &[Arc<Inode>]) {
    interrupt::masked(|| client.save_small(files));
    let mut saved = Vec::with_capacity(files.len());
    for inode in files {
        // Flush data that is too large to store inline or was written in the meantime.
        let flushed = client.flush_with(inode, false, WaitLimit::Slice);
        if flushed.is_err() && !inode.enter(client).file.is_clean() {
            shared.stall(inode.id);
            client.write_back.retry(inode.id);
        } else {
            saved.push(inode.id);
        }
        if inode.enter(client).file.has_unreported_losses() {
            shared.record_loss();
        }
    }
    shared.finish(saved);
}

impl Client {
    /// Ends the delegation of a closed file whose write-back had stalled, if it is done now.
    pub(super) fn finish_stalled(&self, id: InodeId) {
        if self.dirty_files.is_stalled(id)
            && self.loaded_inode(id).is_none_or(|inode| inode.enter(self).file.is_clean())
        {
            self.dirty_files.shared.finish([id]);
        }
    }

    /// Saves all files closed so far, except `except`. Called before a removal or rename.
    pub(crate) fn flush_closed(self: &Arc<Self>, except: Option<InodeId>) {
        let shared = &self.dirty_files.shared;
        let (earlier, due) = shared.take_all_except(except);
        distribute(self, shared, due, |files, needs_masters_alone| match needs_masters_alone {
            // The change itself also needs only the masters.
            true => save(self, shared, &files),
            false => submit(self, shared, files),
        });
        shared.await_saved(&earlier);
    }

    /// Defers write-back of a new file that is being closed. Returns `false` if the close must wait for it.
    pub(crate) fn defer_write_back(&self, inode: &Inode) -> bool {
        let bytes = {
            let core = inode.enter(self);
            if !core.file.is_unpublished() || core.is_evictable() {
                return false;
            }
            if core.file.fits_inline() { 0 } else { core.file.buffered() as u64 }
        };
        let is_held = self.dirty_files.hold(inode.id, bytes, || self.is_delegated(inode.id));
        if is_held {
            inode.enter(self).file.fence();
        }
        is_held
    }

    fn is_delegated(&self, inode: InodeId) -> bool {
        let now = self.meta_cache.now();
        self.meta_cache.enter().is_delegated(inode, now)
    }

    /// Saves small new files with as few requests as possible. A flush handles the remainder.
    fn save_small(&self, files: &[Arc<Inode>]) {
        let begun = self.meta_cache.stamp();
        let mut waiting: Vec<(&Arc<Inode>, u64, SmallFile)> = files
            .iter()
            .filter_map(|inode| Some((inode, inode.fences(), self.begin_small(inode)?)))
            .collect();
        loop {
            let since = self.masters.revocations.fences();
            for (inode, _, file) in waiting.extract_if(.., |(inode, fences, _)| inode.fences() != *fences) {
                self.end_small(inode, file, Err(FsError::LocksRevoked.into()), begun.stamp);
            }
            if waiting.is_empty() {
                return;
            }
            let save = || self.masters.save_small(waiting.iter().map(|(.., file)| file));
            let results = match Revocations::scope_since(Subject::Batch, since, save) {
                Ok(results) => results,
                Err(error)
                    if error.is(FsError::LocksRevoked) && self.masters.revocations.fences() != since =>
                {
                    continue;
                }
                Err(error) => waiting.iter().map(|_| Err(error.clone())).collect(),
            };
            // Files after the first refused one stay in `waiting` for the next request.
            for ((inode, _, file), result) in waiting.drain(..results.len()).zip(results) {
                if let Ok(attr) = &result {
                    self.meta_cache.saved(*attr, begun);
                }
                self.end_small(inode, file, result, begun.stamp);
            }
        }
    }

    fn begin_small(&self, inode: &Inode) -> Option<SmallFile> {
        let mut core = inode.enter(self);
        let visible = core.visible()?;
        let job = core.file.begin_inline()?;
        Some(SmallFile { inode: inode.id, job, visible, change: core.attrs.begin() })
    }

    fn end_small(&self, inode: &Inode, file: SmallFile, result: Result<Attr>, requested_at: u64) {
        let mut core = inode.enter(self);
        if file.change.is_some() {
            core.attrs.end(result.is_ok());
        }
        let at = EventTime::new(self.clock.monotonic(), requested_at, self.next_stamp());
        // A data loss is recorded for programs that open the file later.
        drop(core.file.apply(Event::WroteInline(file.job, result), at));
        drop(core);
        inode.wake();
    }
}
