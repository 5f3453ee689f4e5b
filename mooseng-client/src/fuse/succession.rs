//! The succession of a mount's processes: what one records about the kernel's handles and requests, and what the next
//! makes of it (docs/design/surviving-mount.md).
//!
//! A mount survives a crash or an upgrade of its serving process. The records are in the *ledger*, shared memory that
//! outlives each process. The kernel resends its unanswered requests to the next one.

mod authors;
mod caches;
mod closer;
mod connection;
mod gate;
mod pause;
mod restore;
mod stand_in;
mod upgrades;
mod waiting;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fuser::FileHandle;
use mooseng_env::{Clock as _, Condvar, SystemClock};
use mooseng_types::{CellId, InodeId};
use parking_lot::Mutex;

use self::authors::Authors;
use self::caches::Renewed;
pub(crate) use self::caches::invalidate_inherited;
pub(crate) use self::connection::{Negotiator, Protocol};
use self::gate::Gate;
pub(crate) use self::stand_in::{InterimServer, fail_requests_while};
use self::upgrades::Upgrades;
pub(crate) use self::waiting::StartupServer;
use super::Router;
use super::serving::failed_writes::FailedWrites;
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::common::ledger::{Handle, Ledger, Log, Record, Records, Slot, Topic};
use crate::fuse::serving::calls::{Kind, Request};
use crate::{ClientError, Loss, Result};

/// The bit that the kernel adds to the id of a request when it resends it.
const RESENT: u64 = 1 << 63;

/// A process's place in the succession.
#[derive(Debug)]
pub(crate) struct Succession {
    ledger: Ledger,
    pub(super) gate: Gate,
    pub(crate) upgrades: Upgrades,
    pub(super) failed_writes: Arc<FailedWrites>,
    next_handle: AtomicU64,
    renewed: Renewed,
    authors: Authors,
    handles: Mutex<HashMap<u64, (Handle, Slot)>>,
    /// The errors that no file in use holds.
    errors: Mutex<Records>,
    /// The masters' addresses as last recorded, and the log that holds them in the ledger.
    masters: Mutex<Option<(Vec<Arc<str>>, Log)>>,
    /// The request ids of the changes that earlier processes had begun and not answered. They may have been applied.
    in_doubt: BTreeSet<u64>,
    /// The handles of earlier processes, by the requests that opened them.
    opened_by: HashMap<u64, Handle>,
    /// The files whose locks were used under earlier processes.
    locked: BTreeSet<InodeId>,
    /// The cells whose handles and locks are not restored yet.
    restoring: Mutex<BTreeSet<CellId>>,
    /// Whether `restoring` is empty, so that a request need not lock it.
    is_restored: AtomicBool,
    restored: Condvar,
}

/// Returns the files whose locks were used under earlier processes. Their closes must not be skipped.
fn locked_files(ledger: &Ledger) -> BTreeSet<InodeId> {
    let file = |record| if let Record::LockUse(used) = record { Some(used.inode) } else { None };
    ledger.inherited(None).into_iter().filter_map(file).collect()
}

impl Succession {
    pub(super) fn new(ledger: Ledger, is_exclusive: bool) -> Self {
        let mut in_doubt = BTreeSet::new();
        let mut restoring = BTreeSet::new();
        let mut opened_by = HashMap::new();
        for record in ledger.inherited(None) {
            restoring.extend(record.cell());
            match record {
                Record::Begun(request) => drop(in_doubt.insert(request)),
                Record::Handle(handle) => drop(opened_by.insert(handle.request | RESENT, handle)),
                _ => {}
            }
        }
        Self {
            gate: Gate::default(),
            authors: Authors::new(&ledger.inherited(None)),
            renewed: Renewed::new(&ledger, is_exclusive),
            upgrades: Upgrades::default(),
            failed_writes: Arc::default(),
            next_handle: AtomicU64::new(ledger.first_number() + 1),
            handles: Mutex::default(),
            errors: Mutex::default(),
            masters: Mutex::default(),
            in_doubt,
            opened_by,
            locked: locked_files(&ledger),
            is_restored: AtomicBool::new(restoring.is_empty()),
            restoring: Mutex::new(restoring),
            restored: Condvar::default(),
            ledger,
        }
    }

    /// Returns a number that no process of the mount has used.
    pub(super) fn new_handle(&self) -> FileHandle {
        FileHandle(self.next_handle.fetch_add(1, Ordering::Relaxed))
    }

    pub(super) fn record_handle(&self, handle: Handle) {
        self.handles.lock().insert(handle.number, (handle, self.ledger.keep(Record::Handle(handle))));
    }

    pub(super) fn forget_handle(&self, handle: FileHandle) {
        self.handles.lock().remove(&handle.0);
        self.failed_writes.take(handle);
    }

    /// Returns the handle that an earlier process opened for this request, without a reply.
    pub(super) fn undelivered_handle(&self, request: u64) -> Option<Handle> {
        if request & RESENT == 0 { None } else { self.opened_by.get(&request).copied() }
    }

    /// Records a change until it is answered. Fails if an earlier process may have applied it, or lost another of the caller's.
    pub(super) fn begin_change(&self, request: u64, caller: Option<u32>, now: Duration) -> Result<Slot> {
        let has_lost = caller.is_some_and(|program| self.authors.take_loss(program, now));
        match has_lost || self.in_doubt.contains(&(request & !RESENT)) {
            true => Err(Loss::Restarted.into()),
            false => Ok(self.ledger.keep(Record::Begun(request & !RESENT))),
        }
    }

    pub(super) fn is_restoring(&self, cell: CellId) -> bool {
        !self.is_restored.load(Ordering::Acquire) && self.restoring.lock().contains(&cell)
    }

    pub(super) fn handles_to_restore(&self) -> u64 {
        self.opened_by.values().filter(|handle| self.is_restoring(handle.inode.cell())).count() as u64
    }

    /// Waits until a cell is restored, or all are.
    fn await_restored(&self, cell: Option<CellId>, limit: Duration) -> Result<()> {
        if self.is_restored.load(Ordering::Acquire) {
            return Ok(());
        }
        let clock = SystemClock::default();
        let mut restoring = self.restoring.lock();
        while cell.map_or(!restoring.is_empty(), |cell| restoring.contains(&cell)) {
            interrupt::check()?;
            if clock.monotonic() >= limit {
                let after_ms = limit.as_millis() as u64;
                let last = "the cell does not answer".into();
                return Err(ClientError::GaveUp { what: "restore open files", after_ms, last });
            }
            self.restored.wait_for(&mut restoring, POLL_INTERVAL);
        }
        Ok(())
    }

    fn end_restoring(&self, cell: CellId) {
        self.ledger.drop_inherited(|record| record.cell() == Some(cell));
        let mut restoring = self.restoring.lock();
        restoring.remove(&cell);
        self.is_restored.store(restoring.is_empty(), Ordering::Release);
        self.restored.notify_all();
    }
}

impl Router {
    /// Waits until a cell is restored, or all are, as long as the mount waits for any server.
    pub(super) fn await_restored(&self, cell: Option<CellId>) -> Result<()> {
        self.succession.await_restored(cell, Duration::from_millis(self.namespace.config().retry_ms))
    }

    /// The same for a request. One whose failure would lose data or leak a lock never gives up.
    pub(super) fn await_cell_of(&self, request: &Request) -> Result<()> {
        let unlocks = request.kind == Kind::Flush && self.succession.locked.contains(&request.objects[0]);
        match unlocks || matches!(request.kind, Kind::Release | Kind::WriteBack) {
            true => self.succession.await_restored(Some(request.cell()), Duration::MAX),
            false => self.await_restored(Some(request.cell())),
        }
    }

    /// Records the errors that wait for a sync.
    pub(super) fn record_errors(&self) {
        let mut errors = self.succession.errors.lock();
        let mut records = self.unreported.records(self.current_root().0);
        for client in self.namespace.clients() {
            records.extend(client.inodes.kept_losses().records());
            records.extend(
                client
                    .masters
                    .op_queue()
                    .with_rejections(|rejections| rejections.records(client.cell().root())),
            );
        }
        errors.set(&self.succession.ledger, records);
    }

    /// Records the masters, which may all have been replaced since the settings were read.
    pub(super) fn record_masters(&self) {
        let clients = self.namespace.clients();
        let Some(client) = clients.first() else { return };
        // A successor tries the last address first. That is the leader's, so that a master that is down does not
        // prolong the pause. The log below has the list in reverse.
        let masters = [client.masters.watch().masters(), vec![client.masters.leader().0]].concat();
        let mut recorded = self.succession.masters.lock();
        let ledger = &self.succession.ledger;
        if recorded.as_ref().is_none_or(|(known, _)| *known != masters) {
            let mut log = ledger.log(Topic::Masters);
            for (rank, address) in (0..).zip(masters.iter().rev()) {
                log.push(rank, address.as_bytes());
            }
            *recorded = Some((masters, log));
            ledger.drop_inherited_entries(Topic::Masters);
        }
    }
}
