//! Joins the local and the downstream result of a modification, which arrive on different threads.

use std::sync::Arc;

use mooseng_protocol::status::CallError;
use mooseng_types::ChunkCause;
use parking_lot::{Mutex, MutexGuard};

use crate::runtime::io_pool::IoPool;
use crate::runtime::outbox::{InFlight, Outbox, Reply};
use crate::runtime::watchdog::Watchdog;
use crate::service::completion::{Completion, fault};
use crate::service::request::Request;
use crate::store::ChunkDisk;

/// Sends the reply to a modification once it has completed locally and downstream.
pub(super) struct PendingReply {
    outbox: Arc<Outbox>,
    in_flight: InFlight,
    state: Mutex<State>,
}

struct State {
    completion: Completion,
    /// The reply after a success. It is `None` once the sender has been answered, so that no second answer follows.
    reply: Option<Reply>,
}

impl PendingReply {
    pub(super) fn new(
        outbox: Arc<Outbox>,
        in_flight: InFlight,
        request: &Request,
        forwarded: bool,
    ) -> Arc<Self> {
        let reply = match request {
            Request::Write(_) | Request::Extents(_) | Request::Read(_) => Reply::Write,
            Request::Packed(_) => Reply::Packed,
            Request::Sync(_) => Reply::Sync,
            Request::Truncate(_) => Reply::Truncate,
            Request::Deliver(_) => Reply::Done,
        };
        let state = Mutex::new(State { completion: Completion::new(forwarded), reply: Some(reply) });
        Arc::new(Self { outbox, in_flight, state })
    }

    pub(super) fn finish_local(&self, result: Result<(), CallError>) {
        self.finish(|completion| completion.finish_local(result));
    }

    pub(super) fn finish_downstream(&self, result: Result<(), CallError>) {
        self.finish(|completion| completion.finish_downstream(result));
    }

    /// Reports to the sender that the request is progressing. The lock keeps the report from following the reply.
    pub(super) fn report_progress(&self) {
        let state = self.state.lock();
        if state.reply.is_some() {
            self.outbox.report_progress(self.in_flight);
        }
    }

    /// Records one of the two results, and answers the sender if the other is there.
    fn finish(&self, record: impl FnOnce(&mut Completion) -> Option<Result<(), CallError>>) {
        let mut state = self.state.lock();
        let Some(outcome) = record(&mut state.completion) else { return };
        let Some(reply) = state.reply.take() else { return };
        drop(state);

        match outcome {
            Ok(()) => self.outbox.reply(self.in_flight, reply),
            Err(error) => self.outbox.refuse(self.in_flight, &error),
        }
    }
}

/// The replies that wait for one disk.
#[derive(Debug, Default)]
pub(crate) struct DiskReplies(Mutex<Watchdog<Arc<PendingReply>>>);

impl DiskReplies {
    /// Adds the reply to a change that is about to be queued, and returns its number.
    pub(super) fn add(&self, reply: &Arc<PendingReply>) -> u64 {
        self.lock().begin(Arc::clone(reply))
    }

    /// Records the local result of a change.
    pub(super) fn finish(&self, number: u64, result: Result<(), CallError>) {
        let reply = self.lock().end(number);
        if let Some(reply) = reply {
            reply.finish_local(result);
        }
    }

    /// Fails the waiting replies if the disk hangs. Call it once per round of housekeeping. Their changes may still
    /// run, as after any timeout.
    pub(super) fn watch(&self, disk: &ChunkDisk, pool: &IoPool) {
        let oldest_job = pool.oldest_running();
        let mut watchdog = self.lock();
        let overdue = watchdog.round(oldest_job);
        let is_stalled = watchdog.is_stalled();
        drop(watchdog);
        disk.set_stalled(is_stalled);
        for reply in &overdue {
            reply.finish_local(Err(stalled(disk)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Watchdog<Arc<PendingReply>>> {
        self.0.lock()
    }
}

/// Refuses a request that would wait for a hung disk.
pub(super) fn check_responsive(disk: &ChunkDisk) -> Result<(), CallError> {
    if disk.is_stalled() { Err(stalled(disk)) } else { Ok(()) }
}

fn stalled(disk: &ChunkDisk) -> CallError {
    fault(ChunkCause::Silent, format!("the disk {} does not respond", disk.root().display()))
}
