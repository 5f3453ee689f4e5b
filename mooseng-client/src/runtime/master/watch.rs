//! The leader hint shared by all threads of a client, and immediate notification of leader changes.
//!
//! The *hint* is the master that the client presumes to lead. Its *term* counts the changes of the hint, and is not a
//! Raft term.
//!
//! A leader change wakes callers that wait for a reply or between attempts, by shutting down their socket or signalling
//! the condition variable. A new leader announces itself on the session's connection to it. Because an announcement can
//! be missed, a waiting caller also probes the other masters on those connections.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_protocol::pb;
use mooseng_protocol::status::CallError;
use mooseng_protocol::transport::{FrameStream, Mux, Socket};
use mooseng_types::SessionId;
use parking_lot::{Condvar, Mutex};

use crate::pure::rpc::{LeaderHint, LeaderView, Next, Retry, Timers};
use crate::runtime::metrics::RpcMetrics;

/// Minimum interval between probe rounds, however many callers wait. It grows with a caller's wait up to the
/// maximum, because every client of a slow leader probes.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(40);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The leader hint, its waiters, and the connections for probes.
#[derive(Debug)]
pub(crate) struct LeaderWatch {
    hint: Mutex<LeaderHint>,
    updates: Condvar,
    /// Connections that are in use or idle, by number.
    sockets: Mutex<BTreeMap<u64, Watched>>,
    next_socket: AtomicU64,
    links: Mutex<Vec<ProbeLink>>,
    probed_at: Mutex<Duration>,
    metrics: Arc<RpcMetrics>,
    probe_replies: AtomicU64,
}

/// The address of a connection's master, and the socket to shut down.
type Watched = (Arc<str>, Arc<Socket>);

/// A shared connection for probing a master.
#[derive(Debug)]
struct ProbeLink {
    address: Arc<str>,
    /// The master's node number; 0 if it has not stated it.
    master: u64,
    mux: Weak<Mux>,
    /// A probe is in flight. An unresponsive master gets no further probes.
    is_probing: Arc<AtomicBool>,
}

/// A connection to a master for one caller at a time. It is shut down when another master becomes leader.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) stream: FrameStream,
    pub(super) address: Arc<str>,
    number: u64,
    watch: Arc<LeaderWatch>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.watch.sockets.lock().remove(&self.number);
    }
}

impl LeaderWatch {
    pub(super) fn new(masters: &[String], metrics: Arc<RpcMetrics>) -> Arc<Self> {
        Arc::new(Self {
            hint: Mutex::new(LeaderHint::new(masters)),
            updates: Condvar::new(),
            sockets: Mutex::default(),
            next_socket: AtomicU64::new(0),
            links: Mutex::default(),
            probed_at: Mutex::default(),
            metrics,
            probe_replies: AtomicU64::new(0),
        })
    }

    /// Records the master addresses reported by the leader.
    pub(crate) fn set_masters(&self, addresses: &[String]) {
        self.hint.lock().set_masters(addresses);
    }

    /// Adds addresses to try until a leader reports the masters.
    pub(crate) fn add_masters(&self, addresses: Vec<String>) {
        let mut hint = self.hint.lock();
        let mut all = hint.masters().iter().map(ToString::to_string).collect();
        if mooseng_env::known_masters::extend(&mut all, addresses) {
            hint.set_masters(&all);
        }
    }

    /// Records the masters that the cell map lists.
    pub(crate) fn set_configured(&self, addresses: &[String]) {
        self.hint.lock().set_configured(addresses);
    }

    pub(super) fn set_timers(&self, timers: Timers) {
        self.hint.lock().set_timers(timers);
    }

    /// Returns all known masters.
    pub(crate) fn masters(&self) -> Vec<Arc<str>> {
        self.hint.lock().masters().to_vec()
    }

    /// Returns the highest known epoch of the master group.
    pub(crate) fn epoch(&self) -> u64 {
        self.hint.lock().epoch()
    }

    /// Whether a master that reports this epoch belongs to the current group.
    pub(crate) fn is_current(&self, epoch: u64) -> bool {
        self.hint.lock().is_current(epoch)
    }

    pub(super) fn view(&self) -> LeaderView {
        self.hint.lock().now()
    }

    pub(crate) fn term(&self) -> u64 {
        self.hint.lock().term()
    }

    /// Records that `address` claims to be the leader.
    pub(crate) fn claimed(&self, address: &str) {
        let is_new = self.hint.lock().claimed(address);
        if is_new {
            self.notify_waiters(address);
        }
    }

    /// Records that `address` replied as leader to a request sent under `term`. A late reply does not override newer
    /// information.
    pub(crate) fn claimed_under(&self, term: u64, address: &str) {
        let is_new = {
            let mut hint = self.hint.lock();
            hint.term() == term && hint.claimed(address)
        };
        if is_new {
            self.notify_waiters(address);
        }
    }

    /// Records that the presumed leader of `term` named another leader.
    pub(crate) fn hinted(&self, term: u64, address: &str, now: Duration) {
        let is_new = self.hint.lock().hinted(term, address, now);
        if is_new {
            self.notify_waiters(address);
        }
    }

    /// Returns the next step after a failed attempt under `view`. Notifies other waiters if the reply named a
    /// leader.
    pub(super) fn failed(
        &self,
        retry: &mut Retry,
        view: &LeaderView,
        error: &CallError,
        reused: bool,
        now: Duration,
        random: u64,
    ) -> Next {
        let (next, new_leader) = retry.failed(&mut self.hint.lock(), view, error, reused, now, random);
        if let Some(leader) = new_leader {
            self.notify_waiters(&leader);
        }
        next
    }

    /// Waits for `time`, or until a master reports a change of leader. `known` is the count of such reports that the
    /// caller has seen.
    pub(super) fn wait(&self, known: u64, time: Duration) {
        self.updates.wait_while_for(&mut self.hint.lock(), |hint| hint.updates() == known, time);
    }

    /// Wakes all callers that wait for a master other than `leader`.
    fn notify_waiters(&self, leader: &str) {
        tracing::info!(address = leader, "the masters have a new leader");
        self.updates.notify_all();

        // Without this, a caller would wait for a frozen former leader until its timeout.
        for (address, socket) in self.sockets.lock().values() {
            if **address != *leader {
                // An error means that the socket is already closed.
                drop(socket.shutdown(Shutdown::Both));
            }
        }
    }

    /// Registers a connection to be shut down when another master becomes leader.
    pub(super) fn adopt(self: &Arc<Self>, address: &Arc<str>, mut stream: FrameStream) -> Connection {
        let socket = Arc::clone(stream.writer().socket());
        let number = self.next_socket.fetch_add(1, Ordering::Relaxed);
        self.sockets.lock().insert(number, (Arc::clone(address), socket));
        Connection { stream, address: Arc::clone(address), number, watch: Arc::clone(self) }
    }

    /// Returns how many connections to a master are in use or idle.
    pub(super) fn connections_to(&self, address: &str) -> usize {
        self.sockets.lock().values().filter(|(to, _)| **to == *address).count()
    }

    /// Registers a connection for probing a master.
    pub(crate) fn add_link(&self, address: &str, master: u64, mux: &Arc<Mux>) {
        let mut links = self.links.lock();
        links.retain(|link| *link.address != *address && link.mux.strong_count() > 0);
        links.push(ProbeLink {
            address: address.into(),
            master,
            mux: Arc::downgrade(mux),
            is_probing: Arc::default(),
        });
    }

    /// Returns the shared connection to a master.
    pub(super) fn link(&self, address: &str) -> Option<Arc<Mux>> {
        self.links.lock().iter().find(|link| *link.address == *address)?.mux.upgrade()
    }

    /// Returns the node number of the master at an address, if there is a working link to it.
    fn number_at(&self, address: &str) -> Option<u64> {
        let links = self.links.lock();
        let link = links.iter().find(|link| *link.address == *address)?;
        let number = link.master;
        let mux = link.mux.upgrade();
        // If `mux` is the last reference, dropping it joins the connection's reader thread, which may need this lock.
        drop(links);
        if number == 0 || mux?.is_closed() { None } else { Some(number) }
    }

    /// Returns how many probes other masters have replied to.
    pub(super) fn probe_replies(&self) -> u64 {
        self.probe_replies.load(Ordering::Relaxed)
    }

    /// Asks every master except the leader of `term` whether it leads. Does not wait; a positive reply is handled as a
    /// leadership claim.
    pub(super) fn probe_others(
        self: &Arc<Self>,
        session: SessionId,
        term: u64,
        now: Duration,
        waited: Duration,
    ) {
        {
            let mut probed_at = self.probed_at.lock();
            if now.saturating_sub(*probed_at) < (waited / 4).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX) {
                return;
            }
            *probed_at = now;
        }
        let leader = self.view().leader;
        // The leader may have a link under a second address. Its reply there would look like a change of leader.
        let leader_number = self.number_at(&leader);
        let links: Vec<_> = self
            .links
            .lock()
            .iter()
            .filter(|link| link.address != leader && Some(link.master) != leader_number)
            .filter_map(|link| {
                Some((Arc::clone(&link.address), link.mux.upgrade()?, Arc::clone(&link.is_probing)))
            })
            .collect();
        for (address, mux, is_probing) in links {
            if mux.is_closed() {
                continue;
            }
            let was_probing = is_probing.swap(true, Ordering::AcqRel);
            if was_probing {
                continue;
            }
            let request = pb::ResumeSessionRequest { session: session.raw(), ..Default::default() };
            let watch = Arc::downgrade(self);
            self.metrics.start(&mux, &request, move |reply| {
                is_probing.store(false, Ordering::Release);
                let Some(watch) = watch.upgrade() else { return };
                watch.on_reply(term, &address, &reply);
            });
        }
    }

    fn on_reply(&self, term: u64, address: &str, reply: &Result<pb::ResumeSessionReply, CallError>) {
        match reply {
            // Only a leader accepts or refuses the request.
            Ok(_) | Err(CallError::Refused(_)) => self.claimed_under(term, address),
            Err(CallError::Transport(_)) => return,
            Err(_) => {}
        }
        self.probe_replies.fetch_add(1, Ordering::Relaxed);
    }
}
