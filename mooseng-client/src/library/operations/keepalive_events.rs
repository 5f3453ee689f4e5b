//! The queue through which other threads wake the keep-alive thread.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use mooseng_protocol::transport::{Mux, PathExchange};

/// Capacity of the thread's event queue.
const EVENTS_MAX: usize = 4096;

/// A reason for the thread to wake before its next tick.
#[derive(Debug)]
pub(super) enum Event {
    LeaderChanged,
    /// A connection attempt to this address has finished.
    Connected(String, ConnectOutcome),
    ConnectionEnded,
    /// A recall waits for a deferred commit, or for credit.
    CommitDue,
    /// An open waits for the read leases, until this sender is dropped.
    LeasesWanted(SyncSender<()>),
    Stop,
}

/// The outcome of a connection attempt.
#[derive(Debug)]
pub(super) enum ConnectOutcome {
    Connected(Arc<Mux>, Option<PathExchange>),
    /// The master has answered, but is unavailable.
    Refused,
    Failed,
}

/// The sending end of the event queue.
#[derive(Debug, Clone)]
pub(crate) struct Events(SyncSender<Event>);

/// The receiving end, read by the keep-alive thread.
pub(crate) struct EventReceiver(Receiver<Event>);

impl Events {
    pub(crate) fn new() -> (Self, EventReceiver) {
        let (sender, receiver) = sync_channel(EVENTS_MAX);
        (Self(sender), EventReceiver(receiver))
    }

    /// Stops the thread.
    pub(crate) fn stop(&self) {
        // An error means that the thread has already ended.
        drop(self.0.send(Event::Stop));
    }

    /// Has the thread send a due keep-alive at once. The result is disconnected when that has succeeded or failed.
    pub(super) fn renew_leases(&self) -> Receiver<()> {
        let (sender, receiver) = sync_channel(0);
        self.push(Event::LeasesWanted(sender));
        receiver
    }

    /// Sends an event that must not be dropped. Fails only if the thread has ended.
    pub(super) fn must_push(&self, event: Event) {
        drop(self.0.send(event));
    }

    pub(super) fn push(&self, event: Event) {
        // A full queue may drop these events: every tick checks the same conditions.
        drop(self.0.try_send(event));
    }
}

impl EventReceiver {
    /// Waits for the next event, for `timeout` at most.
    pub(super) fn next(&self, timeout: Duration) -> Result<Event, RecvTimeoutError> {
        self.0.recv_timeout(timeout)
    }
}
