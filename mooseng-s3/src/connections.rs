//! The open connections. At their limit, an idle one is closed to make room for a new client.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

pub(crate) const CONNECTIONS_MAX: usize = 1024;
/// A connection is closed for another only after this idle time. Before that, its client is probably about to send a
/// request.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// How long a new client waits for a connection to end, before another is closed.
const CLOSE_WAIT: Duration = Duration::from_millis(50);
/// A gateway that has made a client wait for longer is not ready.
const WAIT_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Activity {
    /// It has sent no request since it was opened.
    New(Instant),
    Serving,
    Idle(Instant),
}

pub(crate) struct Connection {
    activity: Mutex<Activity>,
    /// `Some` until `close` has been called. The connection then no longer counts as idle, so it is not chosen twice.
    may_close: Mutex<Option<()>>,
    /// Notifies the connection's task that it has to close.
    pub(crate) closing: Notify,
    _slot: OwnedSemaphorePermit,
}

/// Keeps a connection from counting as idle.
pub(crate) struct Serving(Arc<Connection>);

impl Drop for Serving {
    fn drop(&mut self) {
        *self.0.activity.lock() = Activity::Idle(Instant::now());
    }
}

impl Connection {
    pub(crate) fn serve(self: &Arc<Self>) -> Serving {
        *self.activity.lock() = Activity::Serving;
        Serving(Arc::clone(self))
    }

    pub(crate) fn is_new(&self) -> bool {
        matches!(*self.activity.lock(), Activity::New(_))
    }

    fn idle_since(&self) -> Option<Instant> {
        match *self.activity.lock() {
            Activity::New(since) | Activity::Idle(since) => self.may_close.lock().map(|()| since),
            Activity::Serving => None,
        }
    }

    /// Has the connection end after its present response.
    fn close(&self) {
        if self.may_close.lock().take().is_some() {
            self.closing.notify_one();
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Open,
    /// A new client has been waiting since then.
    Full(Instant),
    Stopping,
}

pub(crate) struct Connections {
    limit: usize,
    slots: Arc<Semaphore>,
    /// The open connections, and ended ones until `admit` prunes them.
    all: Mutex<Vec<Weak<Connection>>>,
    admission: Mutex<Admission>,
}

impl Connections {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            slots: Arc::new(Semaphore::new(limit)),
            all: Mutex::default(),
            admission: Mutex::new(Admission::Open),
        }
    }

    fn open(&self) -> Vec<Arc<Connection>> {
        self.all.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.limit - self.slots.available_permits()
    }

    /// Waits for room for a new connection.
    pub(crate) async fn admit(&self) -> Arc<Connection> {
        let mut slot = Arc::clone(&self.slots).try_acquire_owned().ok();
        let arrived = Instant::now();
        let slot = loop {
            if let Some(slot) = slot {
                break slot;
            }
            *self.admission.lock() = Admission::Full(arrived);
            self.close_idlest(Instant::now());
            slot = tokio::time::timeout(CLOSE_WAIT, Arc::clone(&self.slots).acquire_owned())
                .await
                .ok()
                .and_then(Result::ok);
        };
        *self.admission.lock() = Admission::Open;
        let activity = Mutex::new(Activity::New(Instant::now()));
        let may_close = Mutex::new(Some(()));
        let connection = Arc::new(Connection { activity, may_close, closing: Notify::new(), _slot: slot });
        let mut all = self.all.lock();
        if all.len() >= 2 * self.limit {
            all.retain(|other| other.strong_count() > 0);
        }
        all.push(Arc::downgrade(&connection));
        connection
    }

    fn close_idlest(&self, now: Instant) {
        let idle =
            self.open().into_iter().filter_map(|connection| Some((connection.idle_since()?, connection)));
        if let Some((_, idlest)) =
            idle.filter(|(since, _)| now >= *since + IDLE_MIN).min_by_key(|(since, _)| *since)
        {
            idlest.close();
        }
    }

    /// Whether a connection may stay open after a response.
    pub(crate) fn has_room(&self) -> bool {
        *self.admission.lock() == Admission::Open
    }

    pub(crate) fn readiness(&self) -> Result<(), &'static str> {
        match *self.admission.lock() {
            Admission::Stopping => Err("the gateway is stopping"),
            Admission::Full(since) if since.elapsed() > WAIT_MAX => Err("all connections are busy"),
            Admission::Open | Admission::Full(_) => Ok(()),
        }
    }

    /// Has each connection end after its present response. No other may be admitted afterwards.
    pub(crate) fn close_all(&self) {
        *self.admission.lock() = Admission::Stopping;
        for connection in &self.open() {
            connection.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_connection_that_has_been_idle_gives_way() {
        let connections = Connections::new(3);
        let [busy, served, new] = [(); 3].map(|()| connections.admit().now_or_never().unwrap());
        let closed = || [&busy, &served, &new].map(|connection| connection.may_close.lock().is_none());
        let _serving = busy.serve();
        drop(served.serve());
        connections.close_idlest(new.idle_since().unwrap());
        assert_eq!(closed(), [false; 3]);
        let later = Instant::now() + IDLE_MIN;
        connections.close_idlest(later);
        assert_eq!(closed(), [false, false, true]);
        for _ in 0..2 {
            connections.close_idlest(later);
        }
        assert_eq!(closed(), [false, true, true]);
        connections.close_all();
        assert!(closed() == [true; 3] && connections.readiness().is_err());
    }
}
