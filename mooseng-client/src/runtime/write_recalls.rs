//! The queue and threads that serve recalls of chunk write leases. Another client is waiting for the recalled lease, so
//! this client's own waits must not delay them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mooseng_env::Clock;
use mooseng_protocol::pb;
use mooseng_protocol::recall::{Recall, Recalled};
use prost::Message as _;

use super::AckChannel;
use super::failure::Failure;
use super::thread_pool::{JobQueue, ThreadPool};
use crate::pure::lease::Recalls;

/// Number of recalls served concurrently. One may take long if the chunkservers of its file do not reply, and
/// a mirror's cut recalls the lease of every recently written file.
const RECALL_THREADS: usize = 16;

/// The queue and its threads.
#[derive(Debug)]
pub(crate) struct WriteRecallPool(ThreadPool<RecallQueue>);

/// Recalls received and not yet served.
struct RecallQueue {
    recalls: Recalls,
    clock: Arc<dyn Clock>,
}

impl JobQueue for RecallQueue {
    type Job = Recalled;

    fn take(&mut self) -> Option<Recalled> {
        self.recalls.next(self.clock.monotonic())
    }

    fn demand(&self) -> usize {
        usize::from(self.recalls.due().is_some())
    }

    fn delay(&self) -> Option<Duration> {
        self.recalls.due().map(|due| due.saturating_sub(self.clock.monotonic()))
    }
}

impl WriteRecallPool {
    /// Creates the queue without threads; recalls wait until they start.
    pub(crate) fn new(clock: Arc<dyn Clock>, failure: &Arc<Failure>) -> Self {
        Self(ThreadPool::on(
            failure.threads(),
            "recall",
            RECALL_THREADS,
            RecallQueue { recalls: Recalls::default(), clock },
        ))
    }

    /// Starts to serve recalls. `serve` returns whether it has dealt with one.
    pub(crate) fn start(&self, serve: impl Fn(Recalled) -> bool + Send + Sync + 'static) -> io::Result<()> {
        self.0.serve(move |pool, what| {
            let is_served = serve(what);
            let RecallQueue { recalls, clock } = &mut *pool.queue();
            if is_served { recalls.served(what) } else { recalls.defer(what, clock.monotonic()) }
        });
        self.0.keep_one()
    }

    /// See [`ThreadPool::add_spare_threads`].
    pub(crate) fn add_spare_threads(&self, has_stalls: bool) {
        self.0.add_spare_threads(has_stalls);
    }

    /// Returns a handler for the recalls of one master, which it acknowledges on `channel`.
    pub(crate) fn handler(&self, channel: AckChannel) -> WriteRecallHandler {
        WriteRecallHandler { pool: self.0.clone(), channel, has_logged_error: false }
    }

    /// Stops accepting recalls and waits for those being served. Queued recalls end with the session.
    pub(crate) fn close(&self) {
        self.0.close();
    }
}

impl Drop for WriteRecallPool {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// Receives the recalls that one master pushes, on the thread that reads its connection.
pub(crate) struct WriteRecallHandler {
    pool: ThreadPool<RecallQueue>,
    channel: AckChannel,
    /// Whether an unparsable recall has been logged.
    has_logged_error: bool,
}

impl WriteRecallHandler {
    /// Handles a pushed recall.
    pub(crate) fn handle(&mut self, body: Bytes) {
        let recall = pb::Recall::decode(body).map_err(|error| error.to_string());
        match recall.and_then(|recall| Recall::try_from(recall).map_err(|error| error.to_string())) {
            Ok(recall) => {
                if self.accept(recall) {
                    self.acknowledge(recall);
                } else {
                    let what = recall.what;
                    tracing::debug!(?what, "the recall queue is full; the leader will resend the recall");
                }
            }
            Err(error) if !self.has_logged_error => {
                self.has_logged_error = true;
                tracing::warn!(error, "failed to parse a recall; ignoring it");
            }
            Err(_) => {}
        }
    }

    /// Queues a recall and returns whether to acknowledge it.
    fn accept(&self, recall: Recall) -> bool {
        let mut queue = self.pool.queue();
        let is_taken = !queue.is_closed() && queue.recalls.accept(recall);
        queue.wake();
        is_taken
    }

    fn acknowledge(&self, Recall { session, number, .. }: Recall) {
        if let Some(send) = self.channel.sender() {
            send(&pb::AcknowledgeRecallRequest { session: session.raw(), number });
        }
    }
}
