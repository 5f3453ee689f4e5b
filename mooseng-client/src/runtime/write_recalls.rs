//! The queue and threads that serve recalls of chunk write leases. Another client is waiting for the recalled lease, so
//! this client's own waits must not delay them.

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use bytes::Bytes;
use mooseng_env::{Clock, Threads};
use mooseng_protocol::pb;
use mooseng_protocol::recall::{Recall, Recalled};
use prost::Message as _;

use super::AckChannel;
use super::spares::{Growth, Spares};
use crate::lease::Recalls;
use crate::lock;

/// Number of recalls served concurrently. One may take long if the chunkservers of its file do not reply, and
/// a mirror's cut recalls the lease of every recently written file.
const RECALL_THREADS: usize = 16;

/// The queue and its threads.
pub(crate) struct WriteRecallPool {
    queue: Arc<RecallQueue>,
    threads: Threads,
}

/// Recalls received and not yet served.
pub(crate) struct RecallQueue {
    state: Mutex<State>,
    /// Wakes all waiters, because each one's deadline may be outdated.
    changed: Condvar,
    spares: Spares,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct State {
    recalls: Recalls,
    closed: bool,
}

impl std::fmt::Debug for WriteRecallPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteRecallPool").finish_non_exhaustive()
    }
}

impl WriteRecallPool {
    /// Creates the queue without threads; recalls wait until they start.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let queue = RecallQueue {
            state: Mutex::default(),
            changed: Condvar::new(),
            spares: Spares::default(),
            clock,
        };
        Self { queue: Arc::new(queue), threads: Threads::default() }
    }

    /// Starts threads. `serve` returns whether it has dealt with a recall.
    pub(crate) fn start(
        &self,
        growth: Growth,
        serve: impl Fn(Recalled) -> bool + Clone + Send + 'static,
    ) -> io::Result<()> {
        self.queue.spares.grow(growth, RECALL_THREADS, |number| {
            let (queue, serve) = (Arc::clone(&self.queue), serve.clone());
            self.threads.spawn(&format!("recall-{number}"), move || {
                let serve = |what| if serve(what) { queue.served(what) } else { queue.defer(what) };
                while queue.next().is_some_and(|what| queue.spares.run(|| serve(what))) {}
            })
        })
    }

    /// Returns the recall queue.
    pub(crate) fn queue(&self) -> &Arc<RecallQueue> {
        &self.queue
    }

    /// Stops accepting recalls and waits for those being served. Queued recalls end with the session.
    pub(crate) fn close(&self) {
        self.queue.close();
        self.threads.join();
    }
}

impl Drop for WriteRecallPool {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl RecallQueue {
    /// Queues a recall and returns whether to acknowledge it.
    fn accept(&self, recall: Recall) -> bool {
        let taken = {
            let mut state = lock(&self.state);
            !state.closed && state.recalls.accept(recall)
        };
        self.changed.notify_all();
        taken
    }

    /// Waits for a recall to serve; returns `None` once closed.
    fn next(&self) -> Option<Recalled> {
        let mut state = lock(&self.state);
        while !state.closed {
            let now = self.clock.monotonic();
            if let Some(what) = state.recalls.next(now) {
                return Some(what);
            }
            state = match state.recalls.due() {
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(due) => {
                    let waited = self.changed.wait_timeout(state, due.saturating_sub(now));
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        None
    }

    fn defer(&self, what: Recalled) {
        lock(&self.state).recalls.defer(what, self.clock.monotonic());
        self.changed.notify_all();
    }

    fn served(&self, what: Recalled) {
        lock(&self.state).recalls.served(what);
        self.changed.notify_all();
    }

    fn close(&self) {
        lock(&self.state).closed = true;
        self.changed.notify_all();
    }
}

/// Receives the recalls that one master pushes, on the thread that reads its connection.
pub(crate) struct WriteRecallHandler {
    queue: Arc<RecallQueue>,
    channel: AckChannel,
    /// Whether an unparsable recall has been logged.
    has_logged_error: bool,
}

impl WriteRecallHandler {
    pub(crate) fn new(queue: Arc<RecallQueue>, channel: AckChannel) -> Self {
        Self { queue, channel, has_logged_error: false }
    }

    /// Handles a pushed recall.
    pub(crate) fn handle(&mut self, body: Bytes) {
        let recall = pb::Recall::decode(body).map_err(|error| error.to_string());
        match recall.and_then(|recall| Recall::try_from(recall).map_err(|error| error.to_string())) {
            Ok(recall) if self.queue.accept(recall) => self.acknowledge(recall),
            Ok(Recall { what, .. }) => {
                tracing::debug!(?what, "the recall queue is full; the leader will resend the recall");
            }
            Err(error) if !self.has_logged_error => {
                self.has_logged_error = true;
                tracing::warn!(error, "failed to parse a recall; ignoring it");
            }
            Err(_) => {}
        }
    }

    fn acknowledge(&self, Recall { session, number, .. }: Recall) {
        if let Some(send) = self.channel.sender() {
            send(&pb::AcknowledgeRecallRequest { session: session.raw(), number });
        }
    }
}
