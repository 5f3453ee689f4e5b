//! What the views of a file system share: the namespace, its cells, and the threads for locks and limited calls.
//!
//! A *view* is a `FileSystem` value, with its own credentials and limits. A *limited* call has a deadline or can be
//! cancelled.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use mooseng_env::Threads;
use mooseng_types::InodeId;

use super::changes::Changes;
use super::error;
use super::process::Process;
use crate::common::config::{ClientOptions, discovery};
use crate::common::interrupt::{self, POLL_INTERVAL};
use crate::common::program::Program;
use crate::library::posix::{CellFs, Cells, EnabledChecks, FrontEnd, Name, Outage, Scope, Unreported};
use crate::runtime::throttle::Throttle;
use crate::runtime::workers::Workers;
use crate::{ClientError, Namespace, Result};

/// Calls with a limit that can run at once, including abandoned ones. As many again can wait.
const LIMITED_CALLS_MAX: usize = 1024;

#[derive(Debug)]
struct NoCaches;

impl FrontEnd for NoCaches {}

pub(super) struct Connection {
    pub(super) namespace: Arc<Namespace>,
    pub(super) outage: Outage,
    pub(super) changes: Changes,
    pub(super) unreported: Unreported,
    pub(super) workers: Workers,
    cells: Arc<Cells<CellFs>>,
    threads: Arc<Threads>,
    stop_timers: SyncSender<()>,
    is_closing: AtomicBool,
    closed: OnceLock<Result<()>>,
    pub(super) process: Process,
}

impl Connection {
    pub(super) fn open(mut options: ClientOptions) -> io::Result<Arc<Self>> {
        let process = Process::connecting()?;
        if options.config.name.is_empty() {
            options.config.name = discovery::default_name(format_args!("pid-{}", std::process::id()));
        }
        discovery::anchor_certificate(&mut options);
        let key = options.read_optional_key().map_err(error::of_config)?;
        let namespace = Namespace::connect_as(options, key)?;
        namespace.resources().identity.throttle.attach_front_end();
        let (stop_timers, stopped) = sync_channel(1);
        let connection = Arc::new(Self {
            outage: Outage::default(),
            changes: Changes::default(),
            unreported: Unreported::default(),
            workers: Workers::new(
                "call",
                LIMITED_CALLS_MAX,
                LIMITED_CALLS_MAX,
                &namespace.resources().failure,
            ),
            cells: Arc::new(Cells::new(Arc::clone(&namespace))),
            threads: Arc::new(namespace.resources().failure.threads()),
            stop_timers,
            is_closing: AtomicBool::new(false),
            closed: OnceLock::new(),
            process,
            namespace,
        });
        let threads = Arc::clone(&connection.threads);
        let cells = Arc::clone(&connection.cells);
        // No kernel caches pages here, so no invalidation of them is ever deferred.
        connection.namespace.on_open(Box::new(move |client| {
            threads.spawn("revocations", client.lock_caches.start_locks(Box::new(|_| false)))
        }))?;
        connection.threads.spawn("lock-timers", move || {
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                cells.tick(|_| (), |cell| cell.client.locks.tick());
            }
        })?;
        Ok(connection)
    }

    /// Runs a call, whose result counts only if no thread of the connection has panicked by its end.
    pub(super) fn guarded<T>(&self, call: impl FnOnce() -> T) -> Result<T> {
        self.namespace.resources().failure.call(|| Ok(call()))
    }

    pub(super) fn throttle(&self) -> &Throttle {
        &self.namespace.resources().identity.throttle
    }

    pub(super) fn check_open(&self) -> Result<()> {
        self.namespace.resources().failure.check()?;
        if self.is_closing.load(Ordering::Acquire) { Err(ClientError::Closed) } else { Ok(()) }
    }

    /// Returns an object's cell, once the object may be read.
    pub(super) fn cell(&self, object: InodeId) -> Result<Arc<CellFs>> {
        self.check_open()?;
        let checks = EnabledChecks {
            has_acls: self.namespace.options().acl,
            drops_privileges: true,
            kernel_checks: false,
        };
        let cell = self.cells.enter(object.cell(), |client| CellFs::new(client, checks, NoCaches))?;
        self.cells.await_mirror(&cell)?;
        self.changes.await_abandoned(|changed| changed == object)?;
        Ok(cell)
    }

    /// Runs `change` in the cell of the inode `at`, unless the program has lost a lock or the call is abandoned.
    ///
    /// Meanwhile no other change runs on `objects`, or on the objects that the `removed` names refer to. `change` gets
    /// the latter as its second argument, without an entry for a name that does not exist.
    pub(super) fn change<T>(
        &self,
        program: Program,
        at: InodeId,
        objects: &[InodeId],
        removed: &[Name<'_>],
        change: impl FnOnce(&Arc<CellFs>, &[InodeId]) -> Result<T>,
    ) -> Result<T> {
        let cell = self.cell(at)?;
        if self.namespace.map().has_cells() {
            for other in self.cells.all_even_retired() {
                let holds_lock = || other.client.locks.inspect(|locks| locks.is_holder(program));
                other.check_cell_role(&self.namespace, || program, holds_lock)?;
            }
        }
        let mut running = self.changes.lock(objects)?;
        loop {
            let found = removed.iter().filter_map(|name| cell.target(*name).transpose());
            let named = found.map(|attr| Ok(attr?.inode)).collect::<Result<Vec<_>>>()?;
            if named.is_empty() || running.try_extend(&named) {
                interrupt::check()?;
                return self.guarded(|| cell.under_fence(program, || change(&cell, &named))?)?;
            }
            // Another change has one of those objects, and waiting for it with the first lock held could deadlock. The
            // names may change until all are locked together, so the loop looks them up again.
            drop(running);
            running = self.changes.lock(&[objects, &named].concat())?;
        }
    }

    /// Returns the result of a sync that its caller has waited for. The client reports a loss only once, perhaps to a
    /// call that has timed out. Every sync therefore leaves its error in `unreported`, and only this removes it.
    pub(super) fn deliver(&self, scope: Scope, synced: Result<()>) -> io::Result<()> {
        self.unreported.take(scope)?;
        Ok(synced?)
    }

    pub(super) fn sync(&self) -> Result<()> {
        self.changes.await_abandoned(|_| true)?;
        let _running = self.changes.begin_sync(Changes::NO_OBJECT)?;
        self.namespace.sync_all().inspect_err(|error| self.unreported.keep(Scope::Mount, error.clone()))
    }

    /// Refuses further calls. Returns whether the connection was open.
    pub(super) fn begin_closing(&self) -> bool {
        !self.is_closing.swap(true, Ordering::AcqRel)
    }

    /// Saves everything and ends the sessions. Every caller waits for that, and gets the same result.
    pub(super) fn close(&self) -> Result<()> {
        let close = || {
            self.begin_closing();
            let awaited = self.changes.await_abandoned(|_| true);
            let closed = self.namespace.close();
            self.stop_timers.try_send(()).ok();
            self.threads.join();
            self.unreported.take(Scope::Mount)?;
            awaited?;
            closed
        };
        self.closed.get_or_init(|| interrupt::detached(close)).clone()
    }

    fn close_or_log(&self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, "failed to save everything; call `FileSystem::close` to receive such errors");
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("masters", &self.namespace.config().masters)
            .finish_non_exhaustive()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.closed.get().is_none() {
            self.close_or_log();
        }
        self.workers.close();
    }
}

/// Closes the connection with the program's last view. An abandoned call may outlast that view, but not the process.
#[derive(Debug)]
pub(super) struct Owner(pub(super) Arc<Connection>);

impl Drop for Owner {
    fn drop(&mut self) {
        if self.0.process.check().is_err() {
            // This is a forked child, where any destructor could write to the parent's sockets, or wait for its
            // threads. The leaked reference keeps the connection from being dropped.
            std::mem::forget(Arc::clone(&self.0));
        } else if self.0.begin_closing() {
            self.0.close_or_log();
        }
    }
}
