//! Recall handling: recalls go from the connection to a dedicated queue and dedicated threads. Another client is
//! waiting for the recalled lease, so this client's own waits must not delay them.

use std::io;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, Weak};

use bytes::Bytes;
use mooseng_env::{Clock, Threads};
use mooseng_protocol::pb;
use mooseng_protocol::recall::{Recall, Recalled};
use mooseng_protocol::transport::Mux;
use prost::Message as _;

use super::door::TimedDoor;
use crate::client::Client;
use crate::lock;
use crate::session::Recalls;

/// Number of recalls served concurrently. One may take long if the chunkservers of its file do not reply.
const RECALLERS: usize = 4;

/// The queue and its threads.
pub(crate) struct Recallers {
    queue: Arc<RecallQueue>,
    threads: Threads,
}

/// Recalls received and not yet served.
pub(crate) struct RecallQueue {
    state: Mutex<State>,
    /// Wakes all waiters, because each one's deadline may be outdated.
    news: Condvar,
    clock: Arc<dyn Clock>,
}

#[derive(Default)]
struct State {
    recalls: Recalls,
    closed: bool,
}

impl std::fmt::Debug for Recallers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recallers").finish_non_exhaustive()
    }
}

impl Recallers {
    /// Creates the queue without threads; recalls wait until they start.
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let queue = RecallQueue { state: Mutex::default(), news: Condvar::new(), clock };
        Self { queue: Arc::new(queue), threads: Threads::default() }
    }

    /// Starts the threads.
    pub(crate) fn start(&self, client: &Arc<Client>) -> io::Result<()> {
        for number in 0..RECALLERS {
            let (queue, client) = (Arc::clone(&self.queue), Arc::downgrade(client));
            self.threads.spawn(&format!("recall-{number}"), move || work(&queue, &client))?;
        }
        Ok(())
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

impl Drop for Recallers {
    fn drop(&mut self) {
        self.queue.close();
    }
}

impl RecallQueue {
    /// Queues a recall and returns whether to acknowledge it.
    fn take_in(&self, recall: Recall) -> bool {
        let taken = {
            let mut state = lock(&self.state);
            !state.closed && state.recalls.take_in(recall)
        };
        self.news.notify_all();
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
                None => self.news.wait(state).unwrap_or_else(PoisonError::into_inner),
                Some(due) => {
                    let waited = self.news.wait_timeout(state, due.saturating_sub(now));
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
        None
    }

    fn put_off(&self, what: Recalled) {
        lock(&self.state).recalls.put_off(what, self.clock.monotonic());
        self.news.notify_all();
    }

    fn served(&self, what: Recalled) {
        lock(&self.state).recalls.served(what);
        self.news.notify_all();
    }

    fn close(&self) {
        lock(&self.state).closed = true;
        self.news.notify_all();
    }
}

fn work(queue: &RecallQueue, client: &Weak<Client>) {
    while let Some(what) = queue.next() {
        let Some(client) = client.upgrade() else { return };
        if serve(&client, what) { queue.served(what) } else { queue.put_off(what) }
    }
}

/// Releases the recalled lease. Returns `false` if that is not possible yet.
fn serve(client: &Client, what: Recalled) -> bool {
    let Recalled::Chunk { inode, index } = what;
    let Some(inode) = client.known(inode) else {
        // The masters record a lease that this client does not hold.
        drop(client.masters.release_leases(inode, &[index]));
        return true;
    };
    client.give_back_recalled(&inode, index).unwrap_or_else(|error| {
        tracing::debug!(inode = %inode.id, %error, "failed to release a recalled write lease; the leader will recall it again");
        true
    })
}

/// Receives the recalls that one master pushes, on the thread that reads its connection.
pub(crate) struct RecallEar {
    queue: Arc<RecallQueue>,
    door: Arc<TimedDoor>,
    /// The connection; an acknowledgement is valid only on this one.
    mux: Arc<OnceLock<Weak<Mux>>>,
    /// Whether an unparsable recall has been logged.
    puzzled: bool,
}

impl RecallEar {
    /// `mux` is set once the connection is established; a master sends no recall before the session is reported to it.
    pub(crate) fn new(queue: Arc<RecallQueue>, door: Arc<TimedDoor>, mux: Arc<OnceLock<Weak<Mux>>>) -> Self {
        Self { queue, door, mux, puzzled: false }
    }

    /// Handles a pushed recall.
    pub(crate) fn heard(&mut self, body: Bytes) {
        let recall = pb::Recall::decode(body).map_err(|error| error.to_string());
        match recall.and_then(|recall| Recall::try_from(recall).map_err(|error| error.to_string())) {
            Ok(recall) if self.queue.take_in(recall) => self.acknowledge(recall),
            Ok(Recall { what, .. }) => {
                tracing::debug!(?what, "too much is recalled at once; the masters will ask again");
            }
            Err(error) if !self.puzzled => {
                self.puzzled = true;
                tracing::warn!(error, "the masters recall what is not known here");
            }
            Err(_) => {}
        }
    }

    fn acknowledge(&self, recall: Recall) {
        let Some(mux) = self.mux.get().and_then(Weak::upgrade) else { return };
        let Recall { session, number, .. } = recall;
        let request = pb::AcknowledgeRecallRequest { session: session.raw(), number };
        self.door.start(&mux, &request, |answer| {
            if let Err(error) = answer {
                tracing::debug!(%error, "a recall was not acknowledged; the masters will ask again");
            }
        });
    }
}
