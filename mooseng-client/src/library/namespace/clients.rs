//! The clients of a namespace's cells: opens them on first use and retires those of removed cells.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use mooseng_env::Condvar;
use mooseng_types::CellId;
use parking_lot::{Mutex, RwLock};

use super::{Namespace, OpenHook};
use crate::common::error::no_thread;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::library::operations::{Client, START_TIMEOUT};
use crate::pure::cell_map::{Cell, CellMap};
use crate::runtime::cell_link::CellLink;
use crate::{ClientError, Result};

/// A call that waits this long also tries the configured addresses. An election takes less.
const ALIASES_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Clients {
    /// Also in `open`. The root cell is never removed, so its client needs no lock.
    root: OnceLock<Arc<Client>>,
    /// Changed only while `state` is locked.
    open: RwLock<BTreeMap<CellId, Arc<Client>>>,
    /// Never held while waiting for a server.
    state: Mutex<State>,
    changed: Condvar,
    is_closing: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The cells that a thread is opening.
    opening: BTreeMap<CellId, Arc<CellLink>>,
    /// When each call that waits for a cell to open began.
    waiting_since: Vec<Duration>,
    /// How many sessions of removed cells had timed out, and how many were lost.
    retired_failures: (u64, u64),
    hook: Option<OpenHook>,
    /// Why data of a removed cell was lost, until a sync reports it.
    loss: Option<ClientError>,
}

impl fmt::Debug for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clients").finish_non_exhaustive()
    }
}

impl Clients {
    fn get(&self, cell: CellId) -> Option<Arc<Client>> {
        if cell == CellId::ROOT {
            return self.root.get().cloned();
        }
        self.open.read().get(&cell).cloned()
    }

    fn all(&self) -> Vec<Arc<Client>> {
        self.open.read().values().cloned().collect()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    /// Refuses to open more cells, and returns the clients to close. A second call returns none.
    pub(super) fn begin_closing(&self) -> Vec<Arc<Client>> {
        let state = self.state.lock();
        if self.is_closing.swap(true, Ordering::AcqRel) {
            return Vec::new();
        }
        for link in state.opening.values() {
            link.mark_removed();
        }
        self.changed.notify_all();
        self.all()
    }

    pub(super) fn take_loss(&self) -> Result<()> {
        self.state.lock().loss.take().map_or(Ok(()), Err)
    }

    /// Ends an attempt to open a cell, and makes its client available.
    fn publish(&self, cell: CellId, started: Result<Arc<Client>>) -> Result<Arc<Client>> {
        let mut state = self.state.lock();
        state.opening.remove(&cell);
        self.changed.notify_all();
        let client = started?;
        let prepared = if self.is_closing() {
            Err(ClientError::Closed)
        } else {
            state.hook.as_ref().map_or(Ok(()), |hook| hook(&client)).map_err(no_thread)
        };
        if let Err(error) = prepared {
            // No caller has used this client, so an error of its close can report no loss.
            drop(state);
            client.stale_pages.stop();
            drop(client.close());
            return Err(error);
        }
        self.open.write().insert(cell, Arc::clone(&client));
        if cell == CellId::ROOT {
            self.root.get_or_init(|| Arc::clone(&client));
        }
        Ok(client)
    }
}

fn add_failures((lapses, lost): (u64, u64), client: &Arc<Client>) -> (u64, u64) {
    (lapses + client.masters.lapses(), lost + client.masters.sessions_lost())
}

/// Whether the map lists this address among the cell's masters.
fn lists(cell: &Cell, address: &str) -> bool {
    cell.masters.iter().any(|master| master.address == address)
}

/// Whether a cell's listed addresses may not lead to its leader, so that the aliases (the configured addresses that the
/// map lacks) should be tried too. Otherwise they would only double the connections.
fn needs_aliases(client: &Client, cell: &Cell) -> bool {
    let masters = &client.masters;
    let (leader, _) = masters.leader();
    !lists(cell, &leader)
        || masters.longest_wait() >= ALIASES_AFTER
        || masters.leader_silence() > masters.session().timeout / 2
}

impl Namespace {
    /// Returns the client of a cell. The first call opens a session, and waits for the cell's leader as long as any
    /// operation does. Fails with `ESTALE` if the cell does not exist.
    pub fn client(&self, cell: CellId) -> Result<Arc<Client>> {
        self.clients
            .get(cell)
            .map_or_else(|| self.open(cell, Duration::from_millis(self.config().retry_ms)), Ok)
    }

    /// Returns the client of a cell if it is open. Never waits.
    #[must_use]
    pub fn open_client(&self, cell: CellId) -> Option<Arc<Client>> {
        self.clients.get(cell)
    }

    /// Returns the clients of all open cells.
    #[must_use]
    pub fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.all()
    }

    /// Runs `hook` for every open client, and for each later one before any caller can use it.
    pub(crate) fn on_open(&self, hook: OpenHook) -> io::Result<()> {
        let mut state = self.clients.state.lock();
        self.clients().iter().try_for_each(&hook)?;
        state.hook = Some(hook);
        Ok(())
    }

    /// Waits until another thread has opened a cell.
    pub(super) fn await_open(&self, cell: CellId) -> Result<()> {
        let mut state = self.clients.state.lock();
        while self.clients.get(cell).is_none() {
            self.resources.failure.check()?;
            interrupt::check()?;
            self.clients.changed.wait_for(&mut state, POLL_INTERVAL);
        }
        Ok(())
    }

    /// Opens a cell, or waits for the thread that does. If that thread is interrupted, a waiting one takes over.
    pub(super) fn open(&self, cell: CellId, time_limit: Duration) -> Result<Arc<Client>> {
        let begun = self.clock().monotonic();
        self.clients.state.lock().waiting_since.push(begun);
        let opened = self.open_since(cell, begun, time_limit);
        let waiting = &mut self.clients.state.lock().waiting_since;
        if let Some(at) = waiting.iter().position(|since| *since == begun) {
            waiting.swap_remove(at);
        }
        opened
    }

    /// Returns how long the oldest call has waited for a cell to open.
    pub(crate) fn longest_opening(&self) -> Duration {
        let oldest = self.clients.state.lock().waiting_since.iter().min().copied();
        oldest.map_or(Duration::ZERO, |since| self.clock().monotonic().saturating_sub(since))
    }

    /// Returns how many sessions have timed out and how many were lost, in all cells so far.
    pub(crate) fn session_failures(&self) -> (u64, u64) {
        let state = self.clients.state.lock();
        self.clients().iter().fold(state.retired_failures, add_failures)
    }

    fn open_since(&self, cell: CellId, begun: Duration, time_limit: Duration) -> Result<Arc<Client>> {
        loop {
            // The root cell is opened through the configured masters, so it needs no description from the map.
            let described =
                if cell == CellId::ROOT { None } else { Some(self.find(|map| map.cell(cell).cloned())?) };
            let mut state = self.clients.state.lock();
            if let Some(client) = self.clients.get(cell) {
                return Ok(client);
            }
            if self.clients.is_closing() {
                return Err(ClientError::Closed);
            }
            let waited = self.clock().monotonic().saturating_sub(begun);
            let remaining = time_limit.saturating_sub(waited);
            let is_opening = |state: &mut State| state.opening.contains_key(&cell);
            if is_opening(&mut state) {
                if remaining.is_zero() {
                    let after_ms = waited.as_millis() as u64;
                    let last = format!("{cell} has no leader");
                    return Err(ClientError::GaveUp { what: "open a session", after_ms, last });
                }
                self.clients.changed.wait_while_for(&mut state, is_opening, POLL_INTERVAL);
            } else {
                let link = self.new_link(cell);
                link.set_local(
                    described.as_ref().is_some_and(|cell| cell.is_local_to(&self.options().region)),
                );
                state.opening.insert(cell, Arc::clone(&link));
                drop(state);
                // Each attempt is short, so that the next one uses the masters of a newer map.
                let masters = self.masters_of(described.as_ref(), true);
                let started = Client::start(&self.resources, link, &masters, remaining.min(START_TIMEOUT));
                if let Ok(client) = &started {
                    client.report_extra_attributes();
                }
                match self.clients.publish(cell, started) {
                    Err(ClientError::GaveUp { .. }) if remaining > START_TIMEOUT => {}
                    Err(_) if self.clients.is_closing() => return Err(ClientError::Closed),
                    opened => return opened,
                }
            }
            self.resources.failure.check()?;
            interrupt::check()?;
        }
    }

    /// Returns a cell's masters, or else the configured ones, which redirect to them. `with_aliases` appends the
    /// configured addresses that the map lacks: this host may reach a master only at one of those.
    fn masters_of(&self, cell: Option<&Cell>, with_aliases: bool) -> Vec<String> {
        let configured = &self.config().masters;
        let map = self.map();
        let Some(cell) = cell.filter(|cell| !cell.masters.is_empty()) else { return configured.clone() };
        let is_listed = |address: &str| {
            lists(cell, address) || map.cell(CellId::ROOT).is_some_and(|root| lists(root, address))
        };
        let aliases = configured.iter().filter(|address| with_aliases && !is_listed(address));
        cell.masters.iter().map(|master| &master.address).chain(aliases).cloned().collect()
    }

    /// Passes the newest roles on to the clients, also to those that are being opened.
    pub(super) fn update_links(&self) {
        let state = self.clients.state.lock();
        let map = self.map();
        for link in state.opening.values() {
            self.update_link(&map, link);
        }
        for client in &self.clients() {
            self.update_link(&map, client.masters.cell());
        }
    }

    /// Passes the newest map on to the clients, and returns those whose cell has been removed.
    pub(super) fn apply_map(&self) -> Vec<Arc<Client>> {
        let mut state = self.clients.state.lock();
        // Read under the lock, so that the map is no older than the one with which any of these cells was opened.
        let map: Arc<CellMap> = self.map();
        let is_removed = |cell: CellId| cell != CellId::ROOT && map.cell(cell).is_none();
        for link in state.opening.values().filter(|link| is_removed(link.id)) {
            link.mark_removed();
        }
        let mut removed = Vec::new();
        for client in self.clients().into_iter().filter(|client| client.cell() != CellId::ROOT) {
            if let Some(cell) = map.cell(client.cell()) {
                client.masters.cell().set_local(cell.is_local_to(&self.options().region));
                client
                    .masters
                    .watch()
                    .set_configured(&self.masters_of(Some(cell), needs_aliases(&client, cell)));
                continue;
            }
            client.masters.cell().mark_removed();
            // A namespace that is closing has taken all its clients already, and closes this one itself.
            if !self.clients.is_closing() {
                self.clients.open.write().remove(&client.cell());
                state.retired_failures = add_failures(state.retired_failures, &client);
                removed.push(client);
            }
        }
        removed
    }

    /// Closes the client of a removed cell.
    pub(super) fn retire(&self, client: &Arc<Client>) {
        tracing::warn!(
            cell = client.cell().raw(),
            "the cell has been removed; its files now fail with ESTALE"
        );
        let has_unsaved = client.inodes.has_unsaved_changes();
        if let Err(error) = client.close()
            && has_unsaved
        {
            self.clients.state.lock().loss = Some(error);
        }
        client.stale_pages.stop();
    }
}
