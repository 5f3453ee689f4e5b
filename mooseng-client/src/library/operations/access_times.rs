//! Records reads for `relatime`, and writes their times back in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use mooseng_env::Clock;
use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_types::{Attributes, FsError, InodeId, TimeNs};
use parking_lot::Mutex;

use super::admission::Admission;
use super::attr_reader::AttrReader;
use super::base::Base;
use super::inode_table::InodeTable;
use crate::pure::writeback::access_times::AccessTimes;
use crate::runtime::master::MasterClient;
use crate::runtime::meta_cache::SharedCache;
use crate::runtime::workers::Workers;
use crate::{ClientError, Result};

/// How long a sync waits for a leader only to store access times. It covers an election.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// The state of a client that updates access times.
#[derive(Debug, Default)]
pub(crate) struct Relatime {
    /// Locked after everything else.
    times: Mutex<AccessTimes>,
    is_sending: AtomicBool,
}

/// Keeps the access times that the masters do not have yet.
#[derive(Debug)]
pub(crate) struct AccessTimeWriter {
    /// Present if reads update access times.
    relatime: Option<Relatime>,
    clock: Arc<dyn Clock>,
    masters: Arc<MasterClient>,
    meta_cache: Arc<SharedCache>,
    cleaners: Arc<Workers>,
    admission: Arc<Admission>,
    inodes: Arc<InodeTable>,
    attrs: Arc<AttrReader>,
}

impl AccessTimeWriter {
    pub(super) fn new(base: &Base<'_>, attrs: &Arc<AttrReader>) -> Arc<Self> {
        Arc::new(Self {
            relatime: (base.shared.options.relatime && !base.services.config.read_only)
                .then(Relatime::default),
            clock: Arc::clone(&base.services.clock),
            masters: Arc::clone(&base.services.masters),
            meta_cache: Arc::clone(&base.services.meta_cache),
            cleaners: Arc::clone(&base.services.queues.cleaners),
            admission: Arc::clone(&base.admission),
            inodes: Arc::clone(&base.inodes),
            attrs: Arc::clone(attrs),
        })
    }

    /// Handles a program's read of a file, a directory or a symbolic link. Returns whether its access time changed.
    pub(crate) fn record_read(&self, inode: InodeId) -> bool {
        let Some(relatime) = &self.relatime else { return false };
        if !self.admission.is_primary() || self.admission.is_read_only() {
            return false;
        }
        let open = self.inodes.loaded_attr(inode);
        // The read itself reports an object that is gone or unreachable.
        let attr = open.or_else(|| self.attrs.getattr_current(inode).ok().map(|(attr, _)| attr));
        attr.is_some_and(|attr| relatime.times.lock().read(&attr, self.clock.wall(), self.clock.monotonic()))
    }

    /// Returns an object's access time, including reads that the masters do not know yet.
    pub(crate) fn access_time(&self, attr: &Attributes) -> TimeNs {
        self.relatime.as_ref().map_or(attr.atime, |relatime| relatime.times.lock().visible(attr))
    }

    /// Keeps an earlier read from overriding an access time that a program sets.
    pub(super) fn cancel_read(&self, inode: InodeId) {
        if let Some(relatime) = &self.relatime {
            relatime.times.lock().cancel(inode);
        }
    }

    /// Starts a write-back of access times if one is due.
    pub(super) fn send_soon(self: &Arc<Self>, now: Duration) {
        let Some(relatime) = &self.relatime else { return };
        let is_due = relatime.times.lock().take_due(now);
        if !is_due {
            return;
        }
        let was_sending = relatime.is_sending.swap(true, Ordering::AcqRel);
        if was_sending {
            return;
        }
        let this = Arc::clone(self);
        let send = move || {
            if let Err(error) = this.send() {
                tracing::debug!(%error, "failed to send access times; trying again later");
            }
            if let Some(relatime) = &this.relatime {
                relatime.is_sending.store(false, Ordering::Release);
            }
        };
        if !self.cleaners.try_submit(send) {
            relatime.is_sending.store(false, Ordering::Release);
        }
    }

    /// Sends the access times for a sync. In an outage they stay queued, so that a mount which has only read can stop.
    pub(super) fn save(self: &Arc<Self>) -> Result<()> {
        let Some(relatime) = &self.relatime else { return Ok(()) };
        let is_all_sent = relatime.times.lock().batch(InodeId::from_raw(0), 1).is_empty();
        if is_all_sent {
            return Ok(());
        }
        // A thread that has sent a change waits for its reply, however long that takes. Another thread therefore sends
        // the times, so that this one can give up in an outage.
        let this = Arc::clone(self);
        let (done, outcome) = sync_channel(1);
        if !self.cleaners.try_submit(move || drop(done.send(this.send()))) {
            return self.send();
        }
        mooseng_env::waits::begin();
        loop {
            match outcome.recv_timeout(LEADER_WAIT) {
                Err(RecvTimeoutError::Timeout) if self.masters.leader_silence() < LEADER_WAIT => {
                    self.masters.check_wait()?
                }
                // The leader is silent, or denies this client. The times stay queued, and the sync succeeds.
                Err(_) | Ok(Err(ClientError::Denied { .. })) => return Ok(()),
                Ok(sent) => return sent,
            }
        }
    }

    /// Sends the access times of all reads so far. A mirror, or a cluster below format version 16, cannot store them.
    pub(super) fn send(&self) -> Result<()> {
        let Some(relatime) = &self.relatime else { return Ok(()) };
        let mut from = InodeId::from_raw(0);
        loop {
            let batch = relatime.times.lock().batch(from, LARGE_BATCH_MAX);
            let Some((last, _)) = batch.last() else { return Ok(()) };
            from = InodeId::from_raw(last.raw() + 1);
            let sent = self.masters.namespace().set_access_times(&batch);
            self.meta_cache.invalidate(batch.iter().map(|(inode, _)| *inode));
            // After these refusals the cell cannot store the times, so they are dropped as if it had.
            let refusals = [FsError::NotSupported, FsError::ReadOnly, FsError::Stale];
            match sent {
                Err(error) if refusals.iter().any(|refusal| error.is(*refusal)) => {}
                sent => sent?,
            }
            for (inode, access) in batch {
                // An open file would otherwise keep its old time, and count the next read as the first.
                if self.inodes.get(inode).is_some() {
                    drop(self.attrs.fetch_attr(inode));
                }
                relatime.times.lock().stored(inode, access);
            }
        }
    }
}
