//! Records reads for `relatime`, and writes their times back in the background.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mooseng_protocol::limits::LARGE_BATCH_MAX;
use mooseng_types::{Attr, FsError, InodeId, TimeNs};

use super::Client;
use crate::writeback::access_times::AccessTimes;
use crate::{ClientError, Result, interrupt, lock};

/// How long a sync waits for a leader only to store access times. It covers an election.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// The state of a client that updates access times.
#[derive(Debug, Default)]
pub(crate) struct Relatime {
    /// Locked after everything else.
    times: Mutex<AccessTimes>,
    is_sending: AtomicBool,
}

impl Client {
    /// Handles a program's read of a file, a directory or a symbolic link. Returns whether its access time changed.
    pub(crate) fn record_read(&self, inode: InodeId) -> bool {
        let Some(relatime) = self.relatime.as_ref().filter(|_| self.is_primary() && !self.is_read_only())
        else {
            return false;
        };
        let open = self.loaded_attr(inode);
        // The read itself reports an object that is gone or unreachable.
        let attr = open.or_else(|| self.getattr_current(inode).ok().map(|(attr, _)| attr));
        attr.is_some_and(|attr| lock(&relatime.times).read(&attr, self.clock.wall(), self.clock.monotonic()))
    }

    /// Returns an object's access time, including reads that the masters do not know yet.
    pub(crate) fn access_time(&self, attr: &Attr) -> TimeNs {
        self.relatime.as_ref().map_or(attr.atime, |relatime| lock(&relatime.times).visible(attr))
    }

    /// Keeps an earlier read from overriding an access time that a program sets.
    pub(super) fn cancel_read(&self, inode: InodeId) {
        if let Some(relatime) = &self.relatime {
            lock(&relatime.times).cancel(inode);
        }
    }

    /// Starts a write-back of access times if one is due.
    pub(super) fn send_access_times_soon(self: &Arc<Self>, now: Duration) {
        let Some(relatime) = &self.relatime else { return };
        if !lock(&relatime.times).take_due(now) || relatime.is_sending.swap(true, Ordering::AcqRel) {
            return;
        }
        let client = Arc::clone(self);
        let send = move || {
            if let Err(error) = client.send_access_times() {
                tracing::debug!(%error, "failed to send access times; trying again later");
            }
            client.relatime.iter().for_each(|relatime| relatime.is_sending.store(false, Ordering::Release));
        };
        if !self.cleaners.try_submit(send) {
            relatime.is_sending.store(false, Ordering::Release);
        }
    }

    /// Sends the access times for a sync. In an outage they stay queued, so that a mount which has only read can stop.
    pub(super) fn save_access_times(self: &Arc<Self>) -> Result<()> {
        if self.relatime.as_ref().is_none_or(|it| lock(&it.times).batch(InodeId::from_raw(0), 1).is_empty()) {
            return Ok(());
        }
        // A thread that has sent a change waits for its reply, however long that takes.
        let (client, (done, outcome)) = (Arc::clone(self), sync_channel(1));
        if !self.cleaners.try_submit(move || drop(done.send(client.send_access_times()))) {
            return self.send_access_times();
        }
        mooseng_env::waits::begin();
        loop {
            match outcome.recv_timeout(LEADER_WAIT) {
                Err(RecvTimeoutError::Timeout) if self.masters.leader_silence() < LEADER_WAIT => {
                    interrupt::check()?
                }
                Err(_) | Ok(Err(ClientError::Denied { .. })) => return Ok(()),
                Ok(sent) => return sent,
            }
        }
    }

    /// Sends the access times of all reads so far. A mirror, or a cluster below format version 16, cannot store them.
    pub(super) fn send_access_times(&self) -> Result<()> {
        let Some(relatime) = &self.relatime else { return Ok(()) };
        let mut from = InodeId::from_raw(0);
        loop {
            let batch = lock(&relatime.times).batch(from, LARGE_BATCH_MAX);
            let Some((last, _)) = batch.last() else { return Ok(()) };
            from = InodeId::from_raw(last.raw() + 1);
            let sent = self.masters.set_access_times(&batch);
            self.meta_cache.invalidate(batch.iter().map(|(inode, _)| *inode));
            match sent {
                Err(error)
                    if ![FsError::NotSupported, FsError::ReadOnly, FsError::Stale]
                        .iter()
                        .any(|it| error.is(*it)) =>
                {
                    return Err(error);
                }
                _ => {}
            }
            for (inode, access) in batch {
                // An open file would otherwise keep its old time, and count the next read as the first.
                if self.loaded_inode(inode).is_some() {
                    drop(self.fetch_attr(inode));
                }
                lock(&relatime.times).stored(inode, access);
            }
        }
    }
}
