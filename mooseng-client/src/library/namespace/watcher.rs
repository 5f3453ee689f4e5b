//! The background threads of a namespace: one reads the cell map periodically, and others open cells.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mooseng_types::{CellId, FsError};
use parking_lot::{Condvar, Mutex};

use super::Namespace;
use crate::common::interrupt;
use crate::pure::cell_map::CellMap;
use crate::{Client, ClientError, Result};

/// How often the map is read in a cluster with cells.
const MAP_INTERVAL: Duration = Duration::from_secs(1);
/// Every so many times all masters are asked, because the nearest may be cut off from the others.
const SURVEY_EVERY: u64 = 30;
/// The same while a primary is silent: only another master may know of a promotion.
const SURVEY_IN_OUTAGE_EVERY: u64 = 3;
/// The longest wait for masters that do not answer. A later answer counts in the next round.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// The shortest time between two readings of the map, and between two attempts to open a cell.
const PAUSE: Duration = Duration::from_millis(250);

/// Wakes and stops the threads.
#[derive(Debug, Default)]
pub(super) struct Watcher {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The cells that have a thread to open them.
    opening: BTreeSet<CellId>,
    is_due: bool,
    is_stopped: bool,
}

impl Watcher {
    /// Asks for the map to be read soon.
    pub(super) fn wake(&self) {
        self.state.lock().is_due = true;
        self.changed.notify_all();
    }

    pub(super) fn stop(&self) {
        self.state.lock().is_stopped = true;
        self.changed.notify_all();
    }

    /// Sleeps for [`PAUSE`]. Returns `false` once stopped.
    fn pause(&self) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.is_stopped, PAUSE);
        !state.is_stopped
    }

    /// Waits for a wake-up or for the interval. Returns whether it was woken, or `None` once stopped.
    fn await_due(&self) -> Option<bool> {
        let is_idle = |state: &mut State| !state.is_due && !state.is_stopped;
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, is_idle, MAP_INTERVAL);
        let is_due = std::mem::take(&mut state.is_due);
        (!state.is_stopped).then_some(is_due)
    }
}

impl Namespace {
    /// `home` is the cell of the namespace's root.
    pub(super) fn start_threads(self: &Arc<Self>, home: CellId) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        let watcher = Arc::clone(&self.watcher);
        self.threads.spawn("cells", move || follow_map(&weak, &watcher))?;
        // Even if no program uses that cell, its session lists the mount in the cluster, and replaces the session
        // of a daemon that has crashed.
        self.open_soon(home, keep_opening);
        Ok(())
    }

    /// Waits for another thread's attempt to open a cell, which may fail. A caller that gave up its own attempt
    /// halfway could leave a session behind.
    pub(crate) fn await_open_in_background(self: &Arc<Self>, cell: CellId) -> Result<()> {
        if self.open_client(cell).is_some() {
            return Ok(());
        }
        // The attempt's error is dropped, so the cell may still be closed when this returns `Ok`.
        self.open_soon(cell, |namespace, _, cell| {
            drop(namespace.upgrade().map(|namespace| namespace.client(cell)))
        });
        mooseng_env::waits::begin();
        let mut state = self.watcher.state.lock();
        while state.opening.contains(&cell) {
            self.resources.failure.check()?;
            interrupt::check()?;
            self.watcher.changed.wait_for(&mut state, interrupt::POLL_INTERVAL);
        }
        Ok(())
    }

    /// Opens a cell in the background, unless it is open.
    fn open_soon(self: &Arc<Self>, cell: CellId, attempt: fn(&Weak<Self>, &Watcher, CellId)) {
        if self.open_client(cell).is_some() || self.clients.is_closing() {
            return;
        }
        let has_thread = !self.watcher.state.lock().opening.insert(cell);
        if has_thread {
            return;
        }
        let weak = Arc::downgrade(self);
        let watcher = Arc::clone(&self.watcher);
        let open = move || {
            attempt(&weak, &watcher, cell);
            watcher.state.lock().opening.remove(&cell);
            watcher.changed.notify_all();
        };
        if let Err(error) = self.threads.spawn("open-cell", open) {
            tracing::warn!(%cell, %error, "failed to start a thread; the cell will be opened on first use");
            self.watcher.state.lock().opening.remove(&cell);
        }
    }
}

fn follow_map(namespace: &Weak<Namespace>, watcher: &Watcher) {
    let mut round = 0;
    while watcher.pause()
        && let Some(is_due) = watcher.await_due()
    {
        let Some(namespace) =
            namespace.upgrade().filter(|namespace| !namespace.resources.failure.has_occurred())
        else {
            return;
        };
        if namespace.resources.identity.throttle.is_limited() {
            // The root cell's leader divides a rate limit among the clients of all cells, so it needs a session.
            namespace.open_soon(CellId::ROOT, keep_opening);
        }
        // Without cells, the map is read only on request, or while the root cell does not answer: the first cell may
        // have been created while this client was idle, and be usable without the root cell.
        let is_stalled = |root: Arc<Client>| root.masters.longest_wait() >= MAP_INTERVAL;
        let must_read = is_due
            || namespace.map().has_cells()
            || namespace.open_client(CellId::ROOT).is_some_and(is_stalled);
        if !must_read {
            continue;
        }
        let is_outage = namespace.map().has_silent_primary(namespace.clock().monotonic());
        let every = if is_outage { SURVEY_IN_OUTAGE_EVERY } else { SURVEY_EVERY };
        // In a survey no answer suffices, so all masters are asked. If none answers, the known map stays in use.
        let is_survey = round % every == 0;
        let suffices = |map: &CellMap| map.has_cells() && !is_survey;
        drop(interrupt::within(ANSWER_WAIT, || namespace.reader.refresh(suffices)));
        round += 1;
        namespace.update_links();
        namespace.start_flushes();
        for client in namespace.apply_map() {
            let for_thread = Arc::clone(&namespace);
            let retired = Arc::clone(&client);
            if namespace.threads.spawn("close-cell", move || for_thread.retire(&retired)).is_err() {
                namespace.retire(&client);
            }
        }
    }
}

/// Tries to open a cell until it is open or removed, or the namespace fails or closes.
fn keep_opening(namespace: &Weak<Namespace>, watcher: &Watcher, cell: CellId) {
    while let Some(namespace) = namespace.upgrade().filter(|namespace| !namespace.clients.is_closing()) {
        let Err(error) = namespace.open(cell, Duration::MAX) else { return };
        tracing::debug!(%cell, %error, "failed to open a cell");
        drop(namespace);
        if error.is(FsError::Stale) || matches!(error, ClientError::Failed { .. }) || !watcher.pause() {
            return;
        }
    }
}
