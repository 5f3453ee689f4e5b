//! The path table of a running node, which its threads share, and the connections that a probe may end.
//!
//! A server is known by its first address, which is the parameter `first` throughout. A *probe* tests the paths to one
//! server; the thread of `transport::Prober` runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::diagnosis::Diagnosis;
use super::exchange::Exchange;
use super::lookups::{self, SystemResolver, now};
use super::path::{AddressKind, Path};
use super::table::{Advice, Choices, PathTable};
use crate::net::{Socket, Traffic};
use crate::role::Role;
use crate::schema::{ExchangePathsReply, ExchangePathsRequest, ServerAddresses};

/// The most servers that are probed at once. A probe of a dead one takes seconds.
const PROBES_MAX: usize = 16;
/// The pause after an attempt to fetch the first list of servers.
const FETCH_PAUSE: Duration = Duration::from_secs(5);
/// How often the prober looks at a probe that is due but cannot begin yet.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// A probe to run.
#[derive(Debug)]
pub(crate) struct Probe {
    pub(crate) first: String,
    pub(crate) role: Role,
    pub(crate) paths: Vec<Path>,
    /// The paths of open connections to addresses that the server no longer has.
    pub(crate) former: Vec<Path>,
    /// The server's connections when the probe began, each with what it had moved.
    connections: Vec<(Weak<Socket>, Path, Traffic)>,
}

#[derive(Debug, Default)]
struct State {
    table: PathTable,
    /// The connections that leave this machine, by server.
    open: BTreeMap<String, Vec<(Weak<Socket>, Path)>>,
    /// The servers that are being probed.
    probing: BTreeSet<String>,
    /// When a new connection to a master should fetch the list of servers; `Duration::MAX` once `learn` has added one.
    fetch_due: Duration,
}

/// A node's view of the network. A method waits only if its description says so.
#[derive(Debug, Default)]
pub struct Paths {
    state: Mutex<State>,
    changed: Condvar,
    /// Held during a check for an administrator, which bounds their load.
    checking: Mutex<()>,
}

impl Paths {
    /// Makes this node a server with these addresses.
    pub fn set_own(&self, own: ServerAddresses) {
        self.state.lock().table.set_own(own);
    }

    /// Adds the servers that a master has listed.
    pub fn learn(&self, servers: Vec<ServerAddresses>) {
        let mut state = self.state.lock();
        state.table.learn(servers, now());
        state.fetch_due = Duration::MAX;
        self.changed.notify_all();
    }

    /// Returns what the masters have stated about a server.
    #[must_use]
    pub fn server(&self, first: &str) -> Option<ServerAddresses> {
        self.state.lock().table.server(first).cloned()
    }

    /// See [`PathTable::addresses`].
    pub(crate) fn addresses(&self, first: &str) -> Vec<(AddressKind, String)> {
        self.state.lock().table.addresses(first)
    }

    /// Returns the paths for a new connection, which the caller is about to open.
    pub fn choose(&self, first: &str, role: Role) -> Choices {
        let mut state = self.state.lock();
        let choices = state.table.choices(first, &mut SystemResolver, now());
        state.table.dialling(first, role, &choices, now());
        if state.table.uses_network {
            self.changed.notify_all();
        }
        choices
    }

    /// Like [`Paths::choose`], and waits up to `timeout` for a lookup if there is no path besides the `tried` ones.
    pub(crate) fn await_choices(
        &self,
        first: &str,
        role: Role,
        tried: &[SocketAddr],
        timeout: Duration,
    ) -> Choices {
        let seen = lookups::ended();
        let choices = self.choose(first, role);
        if !choices.is_pending || choices.paths.iter().any(|path| !tried.contains(&path.socket)) {
            return choices;
        }
        lookups::await_lookup(seen, timeout);
        self.choose(first, role)
    }

    /// Whether this node knows where the server is. It waits up to `timeout` for the first lookup of its name.
    #[must_use]
    pub fn can_locate(&self, first: &str, role: Role, timeout: Duration) -> bool {
        let deadline = lookups::now() + timeout;
        loop {
            let left = deadline.saturating_sub(lookups::now());
            let choices = self.await_choices(first, role, &[], left);
            if !choices.paths.is_empty() {
                return true;
            }
            if !choices.is_pending || left.is_zero() {
                return false;
            }
        }
    }

    /// Makes the next attempts begin with another path.
    pub fn avoid(&self, first: &str, socket: SocketAddr) {
        self.state.lock().table.avoid(first, socket);
    }

    /// See [`PathTable::is_other_server`].
    pub(crate) fn is_other_server(&self, first: &str, path: &Path, name: &str) -> bool {
        self.state.lock().table.is_other_server(first, path, name)
    }

    /// Remembers a connection, so that a probe can close it or mark it as superseded.
    pub(crate) fn track(&self, first: &str, path: &Path, socket: &Arc<Socket>) {
        if path.is_loopback() {
            return;
        }
        let mut state = self.state.lock();
        if !state.open.contains_key(first) {
            state.open.retain(|_, open| open.iter().any(|(socket, _)| socket.strong_count() > 0));
        }
        let open = state.open.entry(first.to_owned()).or_default();
        open.retain(|(socket, _)| socket.strong_count() > 0);
        open.push((Arc::downgrade(socket), path.clone()));
    }

    /// Judges a connection that its owner tracks itself.
    pub fn review(&self, first: &str, open: &Path) -> Advice {
        let mut state = self.state.lock();
        state.table.keep_in_use(first, now());
        state.table.review(first, open, &mut SystemResolver, now())
    }

    /// Whether the caller should fetch the list of servers now, because this node has none. After a `true`, all callers
    /// get `false` for `FETCH_PAUSE`.
    pub(crate) fn claim_first_fetch(&self) -> bool {
        let mut state = self.state.lock();
        if now() < state.fetch_due || !state.table.uses_network {
            return false;
        }
        state.fetch_due = now() + FETCH_PAUSE;
        true
    }

    /// See [`Exchange::request`].
    pub fn request(&self, exchange: &mut Exchange) -> Option<ExchangePathsRequest> {
        exchange.request(&self.state.lock().table, &mut SystemResolver, now())
    }

    /// See [`Exchange::receive`].
    pub fn receive(&self, exchange: &mut Exchange, reply: Option<ExchangePathsReply>) {
        exchange.receive(&mut self.state.lock().table, reply, now());
        self.changed.notify_all();
    }

    /// Returns a permit for one check, unless another runs.
    pub(crate) fn begin_check(&self) -> Option<MutexGuard<'_, ()>> {
        self.checking.try_lock()
    }

    /// Waits until a probe is due, and begins it. Returns `None` once `is_running` returns false, which [`Paths::wake`]
    /// makes it check again.
    pub(crate) fn await_probe(&self, is_running: &dyn Fn() -> bool) -> Option<Probe> {
        let mut state = self.state.lock();
        while is_running() {
            if let Some(probe) = state.begin_probe() {
                return Some(probe);
            }
            match state.table.next_probe() {
                Some(due) => {
                    self.changed.wait_for(&mut state, due.saturating_sub(now()).max(BUSY_PAUSE));
                }
                None => self.changed.wait(&mut state),
            }
        }
        None
    }

    pub(crate) fn wake(&self) {
        // Under the lock, the prober either waits already or has yet to check whether it should run.
        let _state = self.state.lock();
        self.changed.notify_all();
    }

    /// Records a probe, and acts on the connections that are older than it.
    pub(crate) fn end_probe(&self, probe: &Probe, diagnosis: Diagnosis) {
        let mut state = self.state.lock();
        state.probing.remove(&probe.first);
        if !probe.connections.is_empty() {
            state.table.keep_in_use(&probe.first, now());
        }
        state.table.record(&probe.first, &probe.paths, diagnosis, now());
        for (socket, path, before) in &probe.connections {
            let Some(socket) = socket.upgrade() else { continue };
            let advice = state.table.review(&probe.first, path, &mut SystemResolver, now());
            // On a link that is merely full, probes fail by chance while the connections still move data.
            let is_stalled = advice == Advice::Close
                && socket.traffic().received_bytes == before.received_bytes
                && socket.traffic().acknowledged_bytes == before.acknowledged_bytes;
            let is_broken = is_stalled || has_lost_its_address(&socket);
            // Only a connection to a master is closed, because a master executes a repeated request once. A chunkserver
            // does not, and a writer assumes that a closed connection delivers nothing more. A connection to a
            // chunkserver must therefore time out, which makes the writer fence it. It is only marked as superseded, so
            // that its owner reconnects once nothing is in flight.
            if is_broken && probe.role == Role::Master {
                if socket.shutdown(Shutdown::Both).is_ok() {
                    tracing::info!(server = probe.first, path = %path.socket, "closed a connection on a broken path");
                }
            } else if is_broken || advice == Advice::Replace {
                socket.supersede();
            }
        }
        self.changed.notify_all();
    }

    /// Makes later connections use what a check has found, in a process without a prober.
    pub(crate) fn record_check(&self, first: &str, role: Role, paths: &[Path], diagnosis: Diagnosis) {
        let is_server = self.state.lock().table.own.is_some();
        if !is_server {
            // The table records results only for a server that it has dialled, and `choose` counts as that.
            self.choose(first, role);
            self.state.lock().table.record(first, paths, diagnosis, now());
        }
    }
}

impl State {
    fn begin_probe(&mut self) -> Option<Probe> {
        if self.probing.len() >= PROBES_MAX {
            return None;
        }
        let (first, role) = self.table.begin_probe(&self.probing, now())?;
        self.probing.insert(first.clone());
        let paths = self.table.preferred(&first, &mut SystemResolver, now()).paths;
        let mut former: Vec<Path> = Vec::new();
        let mut connections = Vec::new();
        for (tracked, open) in self.open.get(&first).into_iter().flatten() {
            let Some(socket) = tracked.upgrade() else { continue };
            connections.push((Weak::clone(tracked), open.clone(), socket.traffic()));
            if paths.iter().chain(&former).all(|path| path.socket != open.socket) {
                former.push(open.clone());
            }
        }
        Some(Probe { first, role, paths, former, connections })
    }
}

/// Whether this machine no longer has a connection's source address. The kernel keeps such a connection open.
fn has_lost_its_address(socket: &Socket) -> bool {
    let Ok(mut own) = socket.local_address() else { return false };
    own.set_port(0);
    // Binding a socket to the address, on any port, fails in this way only if no interface has it.
    UdpSocket::bind(own).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}
