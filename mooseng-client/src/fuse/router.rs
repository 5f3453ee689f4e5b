//! Passes each request to the cell of its inode. The cells share the threads, the table of requests and the kernel's
//! connection; each has its own client, handles and invalidation threads.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fuser::{Errno, FileHandle, KernelConfig, OpenFlags};
use mooseng_types::{CellId, Consistency, InodeId, Squash};

use super::caches::Kernel;
use super::caches::threads::{attach, start_locks};
use super::cells::junctions::Junctions;
use super::features::Features;
use super::requests::handles::Handles;
use super::requests::timeouts::SHORT_TTL;
use super::serving::caller;
use super::serving::calls::{Call, Calls, Kind, Request, Ticket};
use super::serving::dispatch::polling::Polling;
use super::serving::dispatch::{self, Dispatcher};
use super::serving::inspections::{Inspections, Subject};
use super::serving::pacing::Cost;
use super::serving::reply::Reply;
use super::succession::{Protocol, Succession};
use super::{FuseFs, Root, Router, Unreported};
use crate::Namespace;
use crate::library::posix::{Cells, Outage};
use crate::runtime::meta_cache::kernel_leases::KernelCache as _;
use crate::runtime::recording::Trace;

/// What is decided when a file system is mounted, and holds for all its processes. See the fields of [`Router`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mounted {
    pub(crate) root: Root,
    pub(crate) junction_of_root: Option<u32>,
    pub(crate) kernel_checks: bool,
}

impl Mounted {
    pub(crate) fn new(namespace: &Namespace, root: Root) -> Self {
        let kernel_checks = namespace.export().is_none_or(|export| export.squash != Squash::All);
        Self { root, junction_of_root: root.junction_to_follow(&namespace.map()), kernel_checks }
    }
}

impl Router {
    pub(crate) fn new(namespace: Arc<Namespace>, mounted: Mounted) -> Arc<Self> {
        let Mounted { root, junction_of_root, kernel_checks } = mounted;
        let options = namespace.options();
        let clock = namespace.clock();
        let config = &options.config;
        namespace.resources().identity.throttle.attach_front_end();
        let attr_timeout = Duration::from_millis(config.attr_timeout_ms);
        let is_cached = matches!(options.consistency, Consistency::Bounded | Consistency::Eventual);
        let follower_ttl = Duration::from_millis(if is_cached { options.max_staleness_ms } else { 0 });
        let longest_ttl = attr_timeout.max(SHORT_TTL).max(follower_ttl);
        let polling = Polling::new(Duration::from_micros(config.poll_us.into()));
        Arc::new(Self {
            root,
            cell_of_root: AtomicU16::new(root.0.cell().raw()),
            junction_of_root,
            junctions: Arc::new(Junctions::new(Arc::clone(&namespace), root)),
            kernel_checks,
            succession: Arc::new(Succession::new(namespace.ledger().clone(), config.exclusive)),
            offer: OnceLock::new(),
            outage: Outage::default(),
            dirs: Arc::new(Handles::new(|_| Ok(()))),
            kernel: Arc::new(Kernel::new(root, longest_ttl, Arc::clone(clock))),
            dispatcher: Dispatcher::new(polling, dispatch::STUCK),
            calls: Calls::new(config.threads, Arc::clone(clock)),
            trace: Trace::new(Arc::clone(clock)),
            unreported: Arc::default(),
            features: OnceLock::new(),
            cells: Cells::new(Arc::clone(&namespace)),
            namespace: Arc::clone(&namespace),
        })
    }

    /// The requests in progress.
    pub(crate) fn calls(&self) -> Arc<Calls> {
        Arc::clone(&self.calls)
    }

    /// The errors that no program has received.
    pub(crate) fn unreported(&self) -> Arc<Unreported> {
        Arc::clone(&self.unreported)
    }

    /// Sets the FUSE device, and connects all present and future clients to the kernel's cache. Called once, before
    /// requests are read from `source`, which may be a clone of the device. Notifications go to `device` instead,
    /// because one that waits in the kernel would keep the clone open after the death of this process.
    pub(crate) fn connect(
        self: &Arc<Self>,
        device: BorrowedFd<'_>,
        source: BorrowedFd<'_>,
    ) -> io::Result<()> {
        self.join_switches();
        self.kernel.connect(device)?;
        self.dispatcher.connect(source)?;
        let kernel = Arc::clone(&self.kernel);
        let calls = Arc::clone(&self.calls);
        let succession = Arc::clone(&self.succession);
        self.namespace.on_open(Box::new(move |client| {
            if !succession.is_restoring(client.cell()) {
                start_locks(client, &kernel)?;
            }
            attach(client, &kernel, &calls)
        }))
    }

    /// Records an interrupt from the kernel. Returns `false` if that request is not recorded yet.
    pub(crate) fn interrupt(&self, id: u64) -> bool {
        self.cells.all().iter().any(|fs| fs.killable.interrupt(id) || fs.client.locks.interrupt(id))
            || self.calls.interrupt(id)
    }

    /// Cancels interrupted requests and runs the timers, until the mount has stopped.
    pub(crate) fn monitor(&self) {
        let inspections = Inspections::new();
        self.calls.monitor(self.namespace.options().intr, &inspections, || {
            self.calls
                .set_locked_out(self.namespace.resources().identity.credentials.lockout.check().is_err());
            let allowance = self.cells.all().iter().map(|fs| fs.client.chunks.link_allowance()).max();
            self.calls.set_link_allowance(allowance.unwrap_or_default());
            self.junctions.follow_map();
            self.follow_root();
            self.trace.expire();
            self.record_errors();
            self.record_masters();
            self.cells.tick(|fs| self.invalidate_removed(fs), |fs| fs.lock_users.tick(&inspections));
            for fs in self.cells.all() {
                end_killed_lock_calls(&fs, &inspections);
                self.expire_mirror(&fs);
                fs.follow_lengths();
            }
        });
    }

    /// Drops what is known of the pages of an object that the kernel has evicted.
    pub(crate) fn forget(&self, inode: InodeId) {
        if let Some(fs) = self.cells.get(inode.cell()) {
            fs.client.inodes.forget_pages(inode);
        }
    }

    /// Ends the invalidation threads, after the kernel has closed the connection.
    pub(crate) fn stop(&self) {
        for client in self.namespace.clients() {
            client.stale_pages.stop();
            client.meta_cache.close();
        }
    }

    pub(crate) fn negotiate(&self, config: &mut KernelConfig) {
        self.offer.get_or_init(|| Protocol::offered(config));
        self.features
            .get_or_init(|| Features::negotiate(self.namespace.options(), self.kernel_checks, config));
    }

    pub(crate) fn features(&self) -> Features {
        self.features.get().copied().unwrap_or_default()
    }

    /// Returns each feature that depends on the kernel, and whether it is on.
    pub(crate) fn kernel_features(&self) -> Vec<(&'static str, bool)> {
        self.features().list().into()
    }

    /// Invalidates the attributes in a removed cell, so that any access asks and gets `ESTALE`.
    fn invalidate_removed(&self, fs: &FuseFs) {
        let mut cache = fs.client.meta_cache.enter();
        cache.new_epoch();
        let ended = cache.take_ended();
        drop(cache);
        for ended in ended {
            self.kernel.invalidate_attributes(ended.inode);
        }
    }

    /// Runs `handler` in the request's cell.
    pub(crate) fn serve<R: Reply, const N: usize>(
        self: &Arc<Self>,
        request: Request,
        reply: R,
        arguments: [&[u8]; N],
        handler: impl FnOnce(&FuseFs, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
    ) {
        self.serve_costing(self.cost_of(&request), request, reply, arguments, handler);
    }

    /// Like [`Router::serve`], for a request that moves data.
    pub(crate) fn serve_costing<R: Reply, const N: usize>(
        self: &Arc<Self>,
        cost: Cost,
        request: Request,
        reply: R,
        arguments: [&[u8]; N],
        handler: impl FnOnce(&FuseFs, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
    ) {
        self.dispatch(request, reply, arguments, move |router, request, call, arguments| {
            match router.pace(request, cost, call) {
                Ok(()) => router.in_cell_confirmed(request, call, |fs| handler(fs, call, arguments)),
                Err(error) => call.fail(error),
            }
        });
    }

    /// Runs `handler` on this thread, or on a worker with a copy of `arguments`.
    pub(crate) fn dispatch<R: Reply, const N: usize>(
        self: &Arc<Self>,
        request: Request,
        reply: R,
        arguments: [&[u8]; N],
        handler: impl FnOnce(&Self, &Request, &Call<'_, R>, [&[u8]; N]) + Send + 'static,
    ) {
        let _guard = self.dispatcher.begin_request();
        let handler =
            |router: &Self, request: &Request, call: &Call<'_, R>, arguments: [&[u8]; N]| match router
                .succession
                .gate
                .pass(&request.kind)
            {
                Ok(_passing) => handler(router, request, call, arguments),
                Err(error) => call.fail(error),
            };
        let bytes = arguments.iter().map(|argument| argument.len()).sum();
        let traced = self.trace.begin(
            request.operation,
            (request.thread, request.uid),
            request.objects[0],
            &arguments,
        );
        let end = move |error: Option<Errno>| {
            if let Some(call) = traced {
                call.end(error.map_or(0, Errno::code));
            }
        };
        let Some(ticket) = self.calls.admit(request.clone(), reply.into_any(), bytes) else { return };
        if !ticket.needs_worker {
            return end(self.calls.run(&ticket, |call| handler(self, &request, call, arguments)));
        }
        let router = Arc::clone(self);
        let copies = arguments.map(<[u8]>::to_vec);
        self.calls.offload(ticket, request.cell(), move |ticket: &Ticket| {
            let arguments = copies.each_ref().map(Vec::as_slice);
            end(router.calls.run(ticket, |call| handler(&router, &request, call, arguments)));
        });
    }

    /// Like [`Router::in_cell`], for a request that a permission check may have preceded.
    pub(crate) fn in_cell_confirmed<R: Reply>(
        &self,
        request: &Request,
        call: &Call<'_, R>,
        handler: impl FnOnce(&FuseFs),
    ) {
        self.in_cell(request, call, |fs| match fs.confirm_permissions(request) {
            Ok(()) => handler(fs),
            Err(error) => call.fail(error),
        });
    }

    /// Runs `handler` with the state of the request's cell, which is opened if necessary. A query first waits for a
    /// lagging mirror, and a change is refused if its program has lost a lock.
    pub(crate) fn in_cell<R: Reply>(
        &self,
        request: &Request,
        call: &Call<'_, R>,
        handler: impl FnOnce(&FuseFs),
    ) {
        if let Err(error) = self.await_cell_of(request) {
            return call.fail(error);
        }
        let opened;
        let fs = match self.cells.root() {
            Some(fs) if request.cell() == CellId::ROOT => fs,
            _ => match self.cells.enter(request.cell(), |client| FuseFs::new(client, self)) {
                Ok(fs) => {
                    opened = fs;
                    &opened
                }
                Err(error) => return call.fail(error),
            },
        };
        // The kernel repeats an open that an earlier process made but never answered, so that handle is closed first.
        if let Some(handle) = self.succession.undelivered_handle(request.id) {
            fs.undo_open(handle.inode, FileHandle(handle.number), OpenFlags(handle.flags));
        }
        if request.kind == Kind::Query && request.cell() != CellId::ROOT {
            if let Err(error) = self.cells.await_mirror(fs) {
                return call.fail(error);
            }
            handler(fs);
            return fs.has_answered.store(true, Ordering::Release);
        }
        if request.kind != Kind::Change {
            return handler(fs);
        }
        match self.check_locks(request) {
            Ok(()) => fs.change(request, call, handler),
            Err(error) => call.fail(error),
        }
    }
}

fn end_killed_lock_calls(fs: &FuseFs, inspections: &Inspections) {
    for (id, thread) in fs.killable.interrupted() {
        let locks = Arc::clone(&fs.client.locks);
        inspections.start(Subject::Lock(id), move || {
            if caller::is_killed(thread) {
                locks.interrupt(id);
            }
        });
    }
}
