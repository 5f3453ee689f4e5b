//! Writes back new files that were closed before their content reached the masters, in the background and many files
//! per request.
//!
//! With masters that support it, the contents are *ordered*: they have a place in the queue of delegated operations,
//! among the changes of names (`contents.rs`).

mod contents;

use std::sync::Arc;

use mooseng_types::{FsError, InodeId};

use super::base::Base;
use super::executor::{Durability, Executor, WaitLimit};
use super::inode::{Inode, OpenFile};
use super::inode_table::InodeTable;
use super::small_files::SmallFiles;
use crate::Result;
use crate::common::interrupt;
use crate::pure::cache::RequestStamp;
use crate::pure::file::{File, SmallOutcome};
use crate::runtime::dirty_files::DirtyFileQueue;
use crate::runtime::flusher::WriteBackQueue;
use crate::runtime::held_slot::SmallFile;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::revocations::{Revocations, Subject};

/// Files per request; the masters limit the size of a log entry.
const FILES_MAX: usize = mooseng_protocol::limits::BATCH_MAX / 2;

/// Writes back files that were closed before the masters had their content.
#[derive(Debug)]
pub(crate) struct ClosedFiles {
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    dirty_files: Arc<DirtyFileQueue>,
    write_back: Arc<WriteBackQueue>,
    inodes: Arc<InodeTable>,
    executor: Arc<Executor>,
    small_files: Arc<SmallFiles>,
}

impl ClosedFiles {
    pub(super) fn new(base: &Base<'_>, executor: &Arc<Executor>, small_files: &Arc<SmallFiles>) -> Arc<Self> {
        Arc::new(Self {
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            dirty_files: Arc::clone(&base.services.queues.dirty_files),
            write_back: Arc::clone(&base.services.queues.write_back),
            inodes: Arc::clone(&base.inodes),
            executor: Arc::clone(executor),
            small_files: Arc::clone(small_files),
        })
    }

    /// Starts the write-back of files that have become due.
    pub(super) fn save_due(self: &Arc<Self>, due: Vec<InodeId>) {
        self.distribute(due, |files, _| self.submit(files));
    }

    /// Passes due files to `hand`: inline files in batches, and the others singly. The flag is `true` for the batches,
    /// which need only the masters.
    fn distribute(&self, due: Vec<InodeId>, mut hand: impl FnMut(Vec<Arc<Inode>>, bool)) {
        let mut small = Vec::new();
        for id in due {
            match self.inodes.get(id) {
                Some(inode) if inode.lock().file.fits_inline() => small.push(inode),
                Some(inode) => hand(vec![inode], false),
                None => self.dirty_files.shared.finish([id]),
            }
        }
        for files in small.chunks(FILES_MAX) {
            hand(files.to_vec(), true);
        }
    }

    fn submit(self: &Arc<Self>, files: Vec<Arc<Inode>>) {
        let job = {
            let this = Arc::clone(self);
            let files = files.clone();
            move || this.save(&files)
        };
        if !self.dirty_files.savers.try_submit(job) {
            self.save(&files);
        }
    }

    /// Writes back these files and commits them to the masters.
    fn save(&self, files: &[Arc<Inode>]) {
        interrupt::masked(|| self.save_small(files));
        let mut saved = Vec::with_capacity(files.len());
        for inode in files {
            // Flush data that is too large to store inline or was written in the meantime.
            let flushed = self.executor.flush_with(inode, Durability::Visible, WaitLimit::Slice);
            if flushed.is_err() && !inode.lock().file.is_clean() {
                self.dirty_files.shared.stall(inode.id);
                self.write_back.retry(inode.id);
            } else {
                saved.push(inode.id);
            }
            if inode.lock().file.has_unreported_losses() {
                self.dirty_files.shared.record_loss();
            }
        }
        self.dirty_files.shared.finish(saved);
    }

    /// Ends the delegation of a closed file whose write-back had stalled, if it is done now.
    pub(super) fn finish_stalled(&self, id: InodeId) {
        if !self.dirty_files.is_stalled(id) {
            return;
        }
        let is_done = if self.orders_contents() { File::is_durable } else { File::is_clean };
        if self.inodes.get(id).is_none_or(|inode| is_done(&inode.lock().file)) {
            match self.orders_contents() {
                true => self.finish_content(id),
                false => self.dirty_files.shared.finish([id]),
            }
        }
    }

    /// Retries the write-back of a closed file that had stalled.
    pub(super) fn retry_stalled(&self, inode: &Arc<Inode>) -> Result<()> {
        // A queued rename may be about to replace another file with it, so it is synced.
        let is_ordered = self.orders_contents();
        let durability = if is_ordered { Durability::Synced } else { Durability::Visible };
        self.executor.flush_with(inode, durability, WaitLimit::Slice)?;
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
        self.distribute(due, |files, needs_masters_alone| match needs_masters_alone {
            // The caller's change needs the masters anyway, so its thread can wait for them here.
            true => self.save(&files),
            false => self.submit(files),
        });
        shared.await_saved(&earlier);
        self.flush_contents(except)
    }

    /// Defers write-back of a new file that is being closed. Returns `false` if the close must wait for it.
    pub(crate) fn defer_write_back(&self, inode: &Inode) -> bool {
        let bytes = {
            let core = inode.lock();
            match core.file.deferrable_bytes() {
                Some(bytes) if !core.is_evictable() => bytes,
                _ => return false,
            }
        };
        if self.orders_contents() {
            return self.queue_content(inode, bytes, || self.is_delegated(inode.id));
        }
        let is_held = self.dirty_files.hold(inode.id, bytes, || self.is_delegated(inode.id));
        if is_held {
            // The close returns before the data is saved, so the data must not overwrite another client's later writes.
            inode.lock().file.fence();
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
        let inline = files.iter().filter(|inode| inode.lock().file.fits_inline());
        self.commit_small(
            inline.filter_map(|inode| Some((inode, self.small_files.begin_content(inode)?))).collect(),
            begun,
        );
    }

    /// Saves a complete new file without a write lease, if it is small. A flush handles the remainder.
    pub(crate) fn save_complete(&self, file: &OpenFile) {
        let begun = self.meta_cache.stamp();
        let Some(mut content) = self.small_files.begin_content(&file.inode) else { return };
        interrupt::masked(|| {
            self.small_files.store_contents(&mut [&mut content]);
            self.commit_small(vec![(&file.inode, content)], begun);
        });
    }

    fn commit_small(&self, mut waiting: Vec<(&Arc<Inode>, SmallFile)>, begun: RequestStamp) {
        // It has grown meanwhile, or the chunkservers have not stored it.
        for (inode, file) in waiting.extract_if(.., |(_, file)| !file.is_ready()) {
            self.small_files.end_content(inode, file, SmallOutcome::Withdrawn, begun);
        }
        loop {
            // Each revocation of locks raises this count. If one refuses the batch, the loop repeats without the files
            // that it has fenced.
            let since = self.masters.revocations.fences();
            for (inode, file) in waiting.extract_if(.., |(inode, file)| file.is_fenced(inode)) {
                self.small_files.end_content(
                    inode,
                    file,
                    SmallOutcome::Failed(FsError::LocksRevoked.into()),
                    begun,
                );
            }
            if waiting.is_empty() {
                return;
            }
            let save = || self.masters.files().save_small(waiting.iter().map(|(.., file)| file));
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
                self.small_files.end_content(
                    inode,
                    file,
                    result.map_or_else(SmallOutcome::Failed, SmallOutcome::Saved),
                    begun,
                );
            }
        }
    }
}
