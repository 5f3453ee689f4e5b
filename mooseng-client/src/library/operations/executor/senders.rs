//! Sends a file's pieces on the `flush` threads, as many at once as the window allows.
//!
//! The window limits how much data the client has in flight to the chunkservers. All files share it.

use std::sync::Arc;
use std::time::Duration;

use super::{Executor, WaitLimit};
use crate::Result;
use crate::library::operations::inode::{Inode, InodeGuard};
use crate::pure::file::{File, Flush, Operation, SendAhead, Step};
use crate::runtime::workers::{Lane, Workers};

/// One thread's turn at sending a file's pieces. It ends when other jobs wait, so that all files share the window.
struct Turn<'a> {
    send: SendAhead,
    has_begun: bool,
    workers: &'a Workers,
}

enum TurnEnd {
    /// The operation has nothing more to do.
    Finished,
    /// The operation needs another turn.
    Yielded,
}

impl Operation for Turn<'_> {
    type Output = TurnEnd;

    fn next(&mut self, file: &mut File, now: Duration) -> Step<TurnEnd> {
        if self.has_begun && self.workers.has_backlog() {
            return Step::Done(Ok(TurnEnd::Yielded));
        }
        self.has_begun = true;
        match self.send.next(file, now) {
            Step::Do(action) => Step::Do(action),
            Step::Wait(until) => Step::Wait(until),
            Step::Done(result) => Step::Done(result.map(|()| TurnEnd::Finished)),
        }
    }
}

impl Executor {
    /// Sends full pieces in the background.
    pub(crate) fn flush_in_background(self: &Arc<Self>, inode: &Arc<Inode>) {
        self.send_ahead(inode, SendAhead::FULL);
    }

    /// Runs a flush that frees space in the write buffer.
    pub(crate) fn flush_for_space(self: &Arc<Self>, inode: &Arc<Inode>, flush: Flush) -> Result<()> {
        let widen = |flush: &Flush, core: &InodeGuard<'_>| self.add_sender(inode, flush.sender(), &core.file);
        self.run_watched(inode, flush, WaitLimit::Slice, widen)
    }

    /// Asks for another thread while pieces wait. That thread does the same before it sends, so all pieces that waited
    /// for a lease leave within one round trip.
    pub(super) fn add_sender(self: &Arc<Self>, inode: &Arc<Inode>, send: SendAhead, file: &File) {
        if send.has_work(file) {
            self.send_ahead(inode, send);
        }
    }

    fn send_ahead(self: &Arc<Self>, inode: &Arc<Inode>, send: SendAhead) {
        let lane = if send.is_stream() { Lane::Stream(inode.id) } else { Lane::Flush(inode.id) };
        // A job that has not begun will see the new pieces too.
        if self.flushers.workers.has_waiting(lane) {
            return;
        }
        let executor = Arc::clone(self);
        let inode = Arc::clone(inode);
        // If the queue is full, the next flush sends the rest. A waiting writer starts one too.
        self.flushers.workers.submit_in(lane, move || executor.take_turn(&inode, send));
    }

    fn take_turn(self: &Arc<Self>, inode: &Arc<Inode>, send: SendAhead) {
        let turn = Turn { send, has_begun: false, workers: &self.flushers.workers };
        let widen = |_: &Turn<'_>, core: &InodeGuard<'_>| self.add_sender(inode, send, &core.file);
        // The file records any errors.
        if let Ok(TurnEnd::Yielded) = self.run_watched(inode, turn, WaitLimit::Call, widen) {
            self.send_ahead(inode, send);
        }
    }
}
