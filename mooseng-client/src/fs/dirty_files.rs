//! Writes back new files that were closed before their content reached the masters, in the background and many files
//! per request.

use std::sync::{Arc, Weak};

use mooseng_types::{FsError, InodeId};

use super::Client;
use super::executor::WaitLimit;
use super::inode::Inode;
use crate::file::{File, SmallOutcome};
use crate::runtime::dirty_files::DirtyFileState;
use crate::runtime::revocations::{Revocations, Subject};
use crate::runtime::small_file::SmallFile;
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
        if !self.dirty_files.is_stalled(id) {
            return;
        }
        let is_done = if self.orders_contents() { File::is_durable } else { File::is_clean };
        if self.loaded_inode(id).is_none_or(|inode| is_done(&inode.enter(self).file)) {
            match self.orders_contents() {
                true => self.finish_content(id),
                false => self.dirty_files.shared.finish([id]),
            }
        }
    }

    /// Retries the write-back of a closed file that had stalled.
    pub(super) fn retry_stalled(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<()> {
        // A queued rename may be about to replace another file with it, so it is synced.
        let is_ordered = self.orders_contents();
        self.flush_with(inode, is_ordered, WaitLimit::Slice)?;
        if is_ordered {
            self.finish_content(inode.id);
        }
        Ok(())
    }

    /// Saves all files closed so far, except `except`. Called before a removal or rename that is not queued behind
    /// them.
    pub(crate) fn flush_closed(self: &Arc<Self>, except: Option<InodeId>) -> Result<()> {
        let shared = &self.dirty_files.shared;
        let (earlier, due) = shared.take_all_except(except);
        distribute(self, shared, due, |files, needs_masters_alone| match needs_masters_alone {
            // The change itself also needs only the masters.
            true => save(self, shared, &files),
            false => submit(self, shared, files),
        });
        shared.await_saved(&earlier);
        self.flush_contents(except)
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
        if self.orders_contents() {
            return self.queue_content(inode, bytes, || self.is_delegated(inode.id));
        }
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
        let inline = files.iter().filter(|inode| inode.enter(self).file.fits_inline());
        let mut waiting: Vec<(&Arc<Inode>, SmallFile)> =
            inline.filter_map(|inode| Some((inode, self.begin_content(inode)?))).collect();
        // It has grown meanwhile.
        for (inode, file) in waiting.extract_if(.., |(_, file)| !file.is_ready()) {
            self.end_content(inode, file, SmallOutcome::Withdrawn, begun);
        }
        loop {
            let since = self.masters.revocations.fences();
            for (inode, file) in waiting.extract_if(.., |(inode, file)| file.is_fenced(inode)) {
                self.end_content(inode, file, SmallOutcome::Failed(FsError::LocksRevoked.into()), begun);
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
            for ((inode, file), result) in waiting.drain(..results.len()).zip(results) {
                self.end_content(
                    inode,
                    file,
                    result.map_or_else(SmallOutcome::Failed, SmallOutcome::Saved),
                    begun,
                );
            }
        }
    }
}
